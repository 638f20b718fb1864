"""Operations that threads request from their manager, and that managers request from each other.

This module defines `Op`, and how each operation affects the order of memory accesses.  A thread requests an
operation through a slot in its worker's control block, with the number of a region or object and the operands
a, b and c.  The reply is a `dsm.errors.Status` and a 64-bit result.  All words are unsigned 64-bit integers.
Values of atomics are sent in two's complement.

============================  ======================  ===============================  ==================
operation                     object                  a, b, c                          result
============================  ======================  ===============================  ==================
PREFETCH, PIN, UNPIN          region                  page, count, write               0
REHOME                        region                  page, count                      pages now owned here
LOCK_ACQUIRE                  lock                    a = token; b = 1: tight loop     1: back off
LOCK_RELEASE                  lock                    a = token; b = 1: inconsistent   0
RW_READ, RW_WRITE             rwlock                  a = token of the thread          0
RW_RELEASE                    rwlock                  a = token; b = 1: inconsistent   0
BARRIER_WAIT                  barrier                 a = token; b = `Parties`;        index of arrival, list
                                                      c = `WITH_VALUE` or 0
BARRIER_ABSENT                barrier                 a = list; b = first rank         a bit for 64 ranks
BARRIER_JOIN                  barrier of a group      a, b = rank in group and job     0
BARRIER_RESET, BARRIER_ABORT  barrier                 —                                0
SEMAPHORE_ACQUIRE, _RELEASE   semaphore               a = token; b = units             0
EVENT_SET, EVENT_CLEAR        event                   —                                0
EVENT_IS_SET                  event                   —                                1 if it is set
EVENT_WAIT                    event                   a = token                        0
CONDITION_WAIT                lock of the condition   a = token; b = condition         0
CONDITION_NOTIFY              lock of the condition   a = token; b = `notify_word`     threads notified
ATOMIC_LOAD                   atomic                  c = 1: relaxed                   the value
ATOMIC_STORE                  atomic                  a = new; c = 1: relaxed          0
ATOMIC_ADD, ATOMIC_EXCHANGE   atomic                  a = addend, new; c = 1: relaxed  the old value
ATOMIC_COMPARE_EXCHANGE       atomic                  a = expected, b = new;           the old value
                                                      c = 1: relaxed
CANCEL                        object of the call      a = slot (ticket) of the call    0
============================  ======================  ===============================  ==================

After a lock is released as inconsistent, its next owner gets OWNER_DIED again.  A job-wide barrier stays
broken while a rank of the job has no process.

A condition is part of its lock.  Its operations name the lock as their object, so that one vector time covers
everything that threads write under the lock.  CONDITION_WAIT releases the lock and, like an acquire, ends
when the thread holds the lock again.  After CANCELLED, the thread does not hold the lock.  Without replicas,
CONDITION_NOTIFY does not wait for a home on another node, and its result is then 0.

*Memory order.*  An operation in `RELEASING` is performed only after the writes of its node have reached all
subscribers and backups.  After the reply to an operation in `ACQUIRING` (even if the status is OWNER_DIED or
BROKEN), the node sees everything that was written before earlier `RELEASING` operations on the same object.
A relaxed operation on an atomic neither releases nor acquires.  Operand c is used only by the thread's own
manager.

==========================================  =========  =========  ==========================================
operation                                   RELEASING  ACQUIRING  why
==========================================  =========  =========  ==========================================
LOCK_ACQUIRE, RW_READ, RW_WRITE             no         yes        sees what was written under the lock
LOCK_RELEASE, RW_RELEASE                    yes        no         a reader may have written elsewhere
BARRIER_WAIT                                yes        yes        all parties see each other's writes
BARRIER_RESET, BARRIER_ABORT                yes        no         threads that get BROKEN see earlier writes
SEMAPHORE_ACQUIRE                           no         yes        follows earlier releases of units
SEMAPHORE_RELEASE                           yes        no
EVENT_SET, EVENT_CLEAR                      yes        no         stores of a flag
EVENT_IS_SET, EVENT_WAIT                    no         yes        loads of a flag
CONDITION_WAIT                              yes        yes        releases the lock and acquires it again
CONDITION_NOTIFY                            no         no         notified threads get the lock, and with it
                                                                  all writes, after its later release
ATOMIC_LOAD                                 no         yes
ATOMIC_STORE                                yes        no
ATOMIC_ADD, _EXCHANGE, _COMPARE_EXCHANGE    yes        yes
==========================================  =========  =========  ==========================================

For OWNER_DIED and BROKEN, the result contains the cause (`Cause`).

Between nodes these calls are messages of the sync family: kind = operation, node, region = object, request =
ticket, count = worker, page = a, value = b.  The payload is a vector time
(`dsm.manager.sync.ordering`), or empty.  `SyncKind` lists the remaining messages of this family, such as a
home's reply.
"""

from enum import IntEnum, IntFlag

from dsm._native import lib
from dsm.base.limits import MAX_ROUND_BYTES
from dsm.errors import WireError

#: Signed 64-bit values are sent as ``value & WORD_MASK``.
WORD_MASK = 0xFFFF_FFFF_FFFF_FFFF
_SIGN = 1 << 63


class Op(IntEnum):
    """An operation.  Numbers start at 16 (DSM_OP_CALL in shared.h).  The shim's copies are in calls.h."""

    PREFETCH = 16
    PIN = 17
    UNPIN = 18
    REHOME = 19
    LOCK_ACQUIRE = 32
    LOCK_RELEASE = 33
    BARRIER_WAIT = 34
    ATOMIC_LOAD = 35
    ATOMIC_STORE = 36
    ATOMIC_ADD = 37
    ATOMIC_EXCHANGE = 38
    ATOMIC_COMPARE_EXCHANGE = 39
    BARRIER_RESET = 40
    BARRIER_ABORT = 41
    RW_READ = 42
    RW_WRITE = 43
    RW_RELEASE = 44
    SEMAPHORE_ACQUIRE = 45
    SEMAPHORE_RELEASE = 46
    BARRIER_ABSENT = 47
    CANCEL = 48
    EVENT_SET = 49
    EVENT_CLEAR = 50
    EVENT_IS_SET = 51
    EVENT_WAIT = 52
    CONDITION_WAIT = 53
    CONDITION_NOTIFY = 54
    BARRIER_JOIN = 55


#: The node performs a memory release before these operations.
RELEASING = frozenset(op for op in Op if lib.dsm_call_releases(op, 0))
#: The node performs a memory acquire after these operations.
ACQUIRING = frozenset(op for op in Op if lib.dsm_call_acquires(op, 0))
#: These operations wait for other threads, so the calling thread sets the timeout.
WAITING = frozenset(op for op in Op if lib.dsm_call_blocks(op))
#: After these operations, the thread holds a lock.
LOCKING = frozenset({Op.LOCK_ACQUIRE, Op.RW_READ, Op.RW_WRITE, Op.CONDITION_WAIT})
#: These operations are one-way calls, unless the cluster has replicas.
UNLOCKING = frozenset({Op.LOCK_RELEASE, Op.RW_RELEASE})


class Parties(IntEnum):
    """Operand b of BARRIER_WAIT: what the parties of the barrier are."""

    THREADS = 0
    #: The ranks of a launcher's job.
    RANKS = 1
    #: The caller is a rank, and the barrier has as many parties as the job has ranks.  This matters only with
    #: replicas, and only if no party passes THREADS.
    PRESUMED_RANKS = 2


#: Operand c of an operation on an atomic that neither releases nor acquires.
RELAXED = 1
#: The high bits of BARRIER_WAIT's result identify the round's list of absent ranks.  List 0 is empty.
ABSENCES_SHIFT = 32
#: Operand c of a BARRIER_WAIT that brings a value, and the bit in the result of a round with values.
WITH_VALUE, HAS_VALUES = 2, 1 << 31
#: Flag of a BARRIER_WAIT or REPLY whose payload ends with values and their length (u32).
CARRIES_VALUES = 2

#: Results that accompany PAGE_TIMEOUT.  RELEASE_TIMEOUT: the node's memory release did not finish, so the
#: call was never sent to the home.  ACQUIRE_TIMEOUT: the home has replied, but the node's memory acquire did
#: not finish.
RELEASE_TIMEOUT, ACQUIRE_TIMEOUT = 1, 2

#: Operand b of CONDITION_NOTIFY contains the condition in the low 32 bits, and the number of threads in the
#: high 32 bits.
CONDITION_BITS = 32
#: The thread count that notifies all waiting threads.
NOTIFY_ALL = 0xFFFF_FFFF


def notify_word(condition: int, count: int) -> int:
    """Return operand b of CONDITION_NOTIFY."""
    return min(count, NOTIFY_ALL) << CONDITION_BITS | condition


def arrival_word(kind: int, waited_ns: int, round: int | None, position: int) -> int:
    """Return operand b of BARRIER_WAIT for a thread that has been waiting at a tree barrier.

    `kind` is a value of `Parties`.  `round` is None unless the tree may have counted the thread.  `position`
    is the number of threads that arrived before it on its node.
    """
    waited_us = min(max(waited_ns // 1000, 1), WORD_MASK >> 20)
    return waited_us << 20 | position << 4 | (0 if round is None else 2 | round % 2) << 2 | kind


def arrival_of(word: int) -> tuple[int, int, int | None, int]:
    """Decode operand b of BARRIER_WAIT into the arguments of `arrival_word`; the round is modulo 2."""
    return word & 3, (word >> 20) * 1000, word >> 2 & 1 if word & 8 else None, word >> 4 & 0xFFFF


def append_values(payload: bytes, flags: int, values: bytes) -> tuple[bytes, int]:
    """Return the payload and the flags of a message that also carries a barrier's values, if any."""
    if not values:
        return payload, flags
    return payload + values + len(values).to_bytes(4, "little"), flags | CARRIES_VALUES


def split_values(payload: memoryview, flags: int) -> tuple[memoryview, bytes]:
    """Return the rest of a payload, and its values; raise `WireError` if it is malformed."""
    if not flags & CARRIES_VALUES:
        return payload, b""
    length = int.from_bytes(payload[-4:], "little")
    if length > min(len(payload) - 4, MAX_ROUND_BYTES):
        raise WireError(f"malformed values of a barrier: {length} bytes in a payload of {len(payload)}")
    return payload[: -4 - length], bytes(payload[-4 - length : -4])


def undo_steps(op: int, a: int, b: int, owner_died: bool) -> list[tuple[int, int, int]]:
    """Return the operations (op, a, b) needed to undo a withdrawn call that was granted anyway.

    Parameters
    ----------
    op, a, b
        The call.
    owner_died
        True if the call ended with OWNER_DIED, so that the next owner must get that status.
    """
    if op == Op.CONDITION_WAIT:  # another thread gets the notification
        return [(Op.CONDITION_NOTIFY, a, notify_word(b, 1)), (Op.LOCK_RELEASE, a, int(owner_died))]
    if op == Op.LOCK_ACQUIRE:
        return [(Op.LOCK_RELEASE, a, int(owner_died))]
    if op in (Op.RW_READ, Op.RW_WRITE):
        return [(Op.RW_RELEASE, a, int(owner_died))]
    if op == Op.SEMAPHORE_ACQUIRE:
        return [(Op.SEMAPHORE_RELEASE, a, b)]
    return []


class SyncKind(IntEnum):
    """Kinds of messages in the sync family that are not an `Op`."""

    #: Home to requester: region = object, request = ticket, count = status, value = result, page = 1: the
    #: lock is lent.
    REPLY = 1
    #: Node to every home: count = a worker that has departed, page = its rank, value = 1 if it died.
    REMOVE_WORKER = 2
    #: Home to the node that a lock is lent to: return the lock.
    RECALL = 3
    #: Borrowing node to home: count = the holder's worker, page = its token, value = `returned_word`.
    RETURN = 4
    #: With replicas, node to home before its first call: create the `SyncObject` in the payload if it is new.
    CREATE = 5
    #: Home to every node when replication starts, and the answer.  No unnumbered message follows them.
    FLUSH = 6
    FLUSHED = 7
    #: Node to home, answered by REPLY: see `dsm.protocol.sync.forgetting`.  Its values are the objects (u32).
    FORGET = 8
    #: Node to home, page = loan: the node has closed its local barrier during a counted round, so recall it.
    BRANCH_CLOSED = 11
    #: Home to node: page = number of a barrier's loan.  The payload is a `Branch`, or empty (recall).
    BRANCH = 12
    #: Child to parent, and parent to child: page = loan, value = round, count = parties of the child's
    #: subtree.  The payload starts with a u64 for each: how many ns it has waited, or its arrival index.
    #: Values follow; request = their length.
    ARRIVE = 13
    PROCEED = 14
    #: Node to home, after a recall: the node has resubmitted its waiting threads.
    BRANCH_ENDED = 15


class Returned(IntFlag):
    """State of a lock that is being returned to its home."""

    #: A thread on the node holds the lock.
    HELD = 1
    #: An owner died, and the next one must get OWNER_DIED.
    DIED = 2


assert max(SyncKind) < min(Op)


class Cause(IntEnum):
    """Why a barrier broke, or how the owner of a lock died.  It is sent with a node and a number."""

    UNKNOWN = 0
    #: A worker died: node, rank.
    DIED = 1
    #: A worker left while it was waiting or held the lock: node, rank.
    LEFT = 2
    #: A node died with all its workers.
    NODE_DIED = 3
    #: A rank of the job has no process: the node on which it ran, rank.
    RANK_MISSING = 4
    #: A thread stopped waiting: node, worker.
    STOPPED_WAITING = 5
    #: A thread reset the barrier: node, worker.
    RESET = 6
    #: A thread aborted the barrier: node, worker.
    ABORTED = 7
    #: The home of the object died: node.
    HOME_DIED = 8


_RETURNED_SHIFT = 48
#: The rank that is sent for a worker without a rank.
NO_RANK = 0xFFFF_FFFF


def cause_word(cause: Cause, node: int = 0, number: int = 0) -> int:
    """Encode a cause as the result of a call: cause (bits 56–63), node (32–47) and number (0–31)."""
    return cause << 56 | (node & 0xFFFF) << 32 | number & 0xFFFF_FFFF


def returned_word(state: int, cause: int) -> int:
    """Return operand b of RETURN: how the last owner died, with the `Returned` flags in unused bits."""
    return cause | state << _RETURNED_SHIFT


def returned_of(word: int) -> tuple[Returned, int]:
    """Decode operand b of RETURN into the lock's state and the cause."""
    state = Returned(word >> _RETURNED_SHIFT & 3)
    return state, word & ~(0xFF << _RETURNED_SHIFT)


def cause_of(word: int) -> tuple[Cause, int, int]:
    """Decode a result into cause, node and number.  The cause is UNKNOWN if the word is malformed."""
    value = word >> 56
    cause = Cause(value) if value in set(Cause) else Cause.UNKNOWN
    return cause, word >> 32 & 0xFFFF, word & 0xFFFF_FFFF


def to_signed(word: int) -> int:
    """Return the signed value of a 64-bit word."""
    return word - (1 << 64) if word & _SIGN else word
