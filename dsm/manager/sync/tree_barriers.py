"""Tree barriers: threads combine in their node's shared memory, and nodes combine in a tree.

When the same workers keep arriving at a barrier, its home lends it by sending each of their nodes a branch
(`dsm.protocol.sync.barrier_tree`).  A tree barrier can only complete rounds.  For anything else, a node
closes its local barrier and *resubmits* the waiting threads as ordinary calls.  Any call makes the home
recall the loan, so `dsm.protocol.sync.barrier` alone decides when a barrier breaks or recovers.

The home is the root of the tree, so it knows which round was the last to complete.  A recall therefore takes
effect without waiting for other nodes, which may be stopped.
"""

import time
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import NamedTuple

import msgspec

from dsm.base.limits import BARRIER_FANOUT, MAX_WORKERS_PER_NODE
from dsm.base.types import SyncObject
from dsm.errors import WireError
from dsm.manager.pages.waiters import SLOT_BITS
from dsm.manager.sync.calls import SlotCall
from dsm.manager.sync.local_barriers import LOCAL_BARRIERS, LocalBarrier, LocalBarriers
from dsm.manager.sync.ordering import Ordering, encode_time
from dsm.protocol.sync.barrier import BarrierState
from dsm.protocol.sync.barrier_tree import Branch, add_routes, make_branches
from dsm.protocol.sync.queue import NO_NODE, Party
from dsm.protocol.sync.state import Description
from dsm.protocol.vector_time import Time, join
from dsm.protocol.wire.calls import Op, SyncKind, arrival_of, arrival_word
from dsm.protocol.wire.header import Fields
from dsm.system.loop import CallLater

#: Seconds for which a reset waits for nodes to resubmit their threads.
_RESET_DELAY_S = 1.0
#: The same for a cancellation.  It must be answered before its node withdraws the call.
_CANCEL_DELAY_S = 0.1

_decode_branch = msgspec.msgpack.Decoder(Branch).decode


class _Received(NamedTuple):
    """An ARRIVE or a PROCEED from another node."""

    sender: int
    fields: Fields
    payload: bytes

    @property
    def loan(self) -> int:
        return self.fields.page


@dataclass(eq=False, repr=False)
class TreeBarriers:
    """The barriers that one node has lent or borrowed.

    Parameters
    ----------
    node, peers
        Number of this node, and of the nodes to which it has links.  In a large cluster, these are not all
        members, but they include the coordinator and every reachable node that it has sent a message to.
    states, objects
        The barriers whose home is this node, and the objects that its workers have opened.
    ordering
        Performs memory releases and acquires.
    send
        Sends a message: ``send(node, kind, number, count, ticket, a, b, payload, flags=0)``.
    wake
        Wakes the thread that is waiting at a slot: ``wake(waiter, status, result)``.
    call_later
        Timer: ``call_later(seconds, callback)``.
    resubmit
        Sends a call to its home: ``resubmit(call, is_released)``.
    """

    _node: int
    _peers: Collection[int]
    _states: Mapping[int, BarrierState]
    _objects: Mapping[int, SyncObject]
    _ordering: Ordering
    _send: Callable[..., None]
    _wake: Callable[[int, int, int], None]
    _call_later: CallLater
    _resubmit: Callable[[SlotCall, bool], None]

    def __post_init__(self) -> None:
        #: While this is None, the node neither lends nor borrows barriers.
        self.local_barriers: LocalBarriers | None = None
        self._open: dict[int, LocalBarrier] = {}
        #: The number of each barrier's latest known loan, and the messages that overtook the next branch.
        self._loans: dict[int, int] = {}
        self._early: dict[int, list[_Received]] = {}
        #: At the home: the branches of each tree barrier, and the nodes that have yet to confirm a recall.
        self._lent: dict[int, dict[int, Branch]] = {}
        self._unconfirmed: dict[int, set[int]] = {}
        #: The barrier whose rounds this node last counted as its home, and the loans with such rounds.
        self._counting: int | None = None
        self._counted: set[int] = set()
        #: Resets and cancellations that are waiting for these confirmations.
        self._resets: dict[int, list[Callable[[], None]]] = {}
        self._cancels: dict[int, list[Callable[[], None]]] = {}
        self.handlers: dict[int, Callable[[int, Fields, memoryview], None]] = {
            SyncKind.BRANCH: self._receive_branch,
            SyncKind.ARRIVE: self._receive_round,
            SyncKind.PROCEED: self._receive_round,
            SyncKind.BRANCH_CLOSED: self._receive_closing,
            SyncKind.BRANCH_ENDED: self._receive_confirmation,
        }

    @property
    def _needs_fence(self) -> bool:
        return self._ordering.is_needed and bool(self._peers)

    # -- the home ------------------------------------------------------------------------------------------

    def admit(self, op: int, number: int, b: int, execute: Callable[[], None]) -> None:
        """Recall a barrier if it is lent, then execute a call.  A reset must find all waiting threads."""
        _, waited, _, _ = arrival_of(b)
        if not waited:  # a new call may come from a thread whose cancellation is still waiting
            self._run_cancels(number)
        self.recall(number)
        if op == Op.BARRIER_RESET and self._is_recalling(number):
            resets = self._resets.setdefault(number, [])
            resets.append(execute)
            self._call_later(_RESET_DELAY_S, lambda: self._run_delayed(number) if execute in resets else None)
        else:
            execute()

    def admit_cancel(self, number: int, execute: Callable[[], None]) -> None:
        """Cancel a call after a recall has brought in the waiting threads, which may complete its round."""
        if not self._is_recalling(number):
            execute()
            return
        cancels = self._cancels.setdefault(number, [])
        cancels.append(execute)
        self._call_later(_CANCEL_DELAY_S, lambda: self._run_cancels(number) if execute in cancels else None)

    def _run_cancels(self, number: int) -> None:
        while cancels := self._cancels.get(number):
            cancels.pop(0)()

    def _run_delayed(self, number: int) -> None:
        self._run_cancels(number)
        while resets := self._resets.get(number):
            self.recall(number)
            resets.pop(0)()

    def offer(self, number: int) -> None:
        """Lend a barrier if its regular parties have just completed a round.  Call this before replying."""
        state = self._states.get(number)
        if state is None or self.local_barriers is None or not (parties := state.regular_parties()):
            return
        if self._is_recalling(number) or self._is_taken(number):
            return
        loan = self._loans[number] = self._loans.get(number, 0) + 1
        branches = self._lent[number] = make_branches(self._node, parties, self._needs_fence)
        if len(branches) > 1 and self._begin_counting(state.info):
            add_routes(branches)
        for node, branch in branches.items():
            if node == self._node:
                self._open[number] = LocalBarrier(self.local_barriers, node, state.info, loan, branch)
            else:
                self._send(node, SyncKind.BRANCH, number, 0, 0, loan, 0, msgspec.msgpack.encode(branch))

    def _begin_counting(self, info: SyncObject) -> bool:
        """Let a lasting barrier of node 0 replace the acknowledgements of updates, if no other does."""
        updates, former = self._ordering.updates, self._counting
        if not updates or self._node != 0 or info.is_transient or self._needs_fence:
            return False
        if (
            former is not None
            and (former in self._lent or self._is_recalling(former))
            and former != info.object
        ):
            return False
        self._counting = info.object
        self._counted.add(info.object)
        updates.begin_counting()
        return True

    def _is_recalling(self, number: int) -> bool:
        return any(node in self._peers or node == self._node for node in self._unconfirmed.get(number, ()))

    def recall(self, number: int) -> None:
        """End the loan of a barrier whose home is this node, if there is one (ordering rule 50)."""
        branches = self._lent.pop(number, None)
        if branches is None:
            return
        root = self._open.get(number)
        indices = iter(root.indices() if root else ())
        last = {node: tuple(islice(indices, branch.quota)) for node, branch in branches.items()}
        is_outdated = any(branch.is_fenced != self._needs_fence for branch in branches.values())
        rounds, values = (root.rounds, root.completed_values()) if root else (0, b"")
        self._states[number].end_loan(rounds, last, values, keeps_streak=is_outdated)
        self._unconfirmed[number] = set(branches)
        for node in branches.keys() - {self._node}:
            self._send(node, SyncKind.BRANCH, number, 0, 0, self._loans[number], 0, b"")
        self.close(number)
        if root:
            self._after_loan(number, partial(self._confirm, number, self._node))

    def _after_loan(self, number: int, then: Callable[[], None]) -> None:
        """Call `then` once the threads are resubmitted, and no update relies on the loan's rounds."""
        then = partial(self._ordering.after_calls, range(MAX_WORKERS_PER_NODE), then)
        if self._ordering.updates and number in self._counted:
            self._counted.remove(number)
            self._ordering.updates.end_counting(then)
        else:
            then()

    def _receive_closing(self, node: int, fields: Fields, payload: memoryview) -> None:
        if self._loans.get(fields.region) == fields.page:
            self.recall(fields.region)

    def _receive_confirmation(self, node: int, fields: Fields, payload: memoryview) -> None:
        number = fields.region
        if number in self._states and node not in self._unconfirmed.get(number, ()):
            raise WireError(f"node {node} confirmed a recall of barrier {number} that was never sent")
        self._confirm(number, node)

    def _confirm(self, number: int, node: int) -> None:
        self._unconfirmed.get(number, set()).discard(node)
        if not self._is_recalling(number):
            self._run_delayed(number)

    # -- opening and closing local barriers ----------------------------------------------------------------

    def _receive_branch(self, node: int, fields: Fields, payload: memoryview) -> None:
        number, loan = fields.region, fields.page
        info = self._objects.get(number)
        if info is not None and (info.kind != "barrier" or info.home != node):
            raise WireError(f"node {node} cannot lend barrier {number}: it is not the barrier's home")
        self.close(number)
        if not len(payload):
            self._after_loan(
                number, partial(self._send, node, SyncKind.BRANCH_ENDED, number, 0, 0, loan, 0, b"")
            )
            return
        if info is None:  # this node has closed the barrier
            return
        try:
            branch = _decode_branch(payload)
        except msgspec.DecodeError as error:
            raise WireError(f"malformed branch for barrier {number}: {error}") from None
        if not 0 < branch.quota <= branch.total <= info.value or NO_NODE in branch.children:
            raise WireError(f"malformed branch for barrier {number} of {info.value} parties: {branch}")
        self._loans[number] = loan
        if branch.routes:
            self._counted.add(number)
        # If this node declines the branch, its next call ends the loan.
        if self.local_barriers and branch.is_fenced == self._needs_fence and not self._is_taken(number):
            self._open[number] = LocalBarrier(self.local_barriers, self._node, info, loan, branch)
        for received in self._early.pop(number, ()):
            if not self._take(number, received):  # an error here would blame the home
                self.close(number)

    def _is_taken(self, number: int) -> bool:
        """Return whether another barrier has this one's place; if so, free it for the next attempt."""
        rivals = [other for other in self._open if (other - number) % LOCAL_BARRIERS == 0]
        for other in rivals:
            self.close(other)
        return bool(rivals)

    def close(self, number: int) -> None:
        """Close a barrier's local barrier, if it has one, and resubmit the waiting threads."""
        self.recall(number)
        local_barrier = self._open.pop(number, None)
        if local_barrier is None:
            return
        updates, home = self._ordering.updates, local_barrier.info.home
        if local_barrier.branch.routes and updates and updates.status.is_in_round and home != self._node:
            # The resubmissions may have to wait for the recall (ordering rule 70).
            self._send(home, SyncKind.BRANCH_CLOSED, number, 0, 0, local_barrier.loan, 0, b"")
        threads, round = local_barrier.close(), local_barrier.released_round
        for position, (worker, slot, token, since, value) in enumerate(threads):
            kind = local_barrier.branch.workers.get(worker, 0)
            b = arrival_word(kind, time.monotonic_ns() - since, round, position)
            call = SlotCall(
                worker << SLOT_BITS | slot, number, worker, Op.BARRIER_WAIT, token, b, 0, value=value
            )
            self._resubmit(call, round is not None and not local_barrier.branch.routes)  # ordering rule 70

    def remove_object(self, number: int) -> None:
        """Forget a barrier that was closed or dropped, if this node has no further part in it."""
        if not self._is_known(number):
            for table in (self._loans, self._early, self._unconfirmed, self._resets, self._cancels):
                table.pop(number, None)

    def _is_known(self, number: int) -> bool:
        return number in self._objects or number in self._states

    def close_all(self) -> None:
        """End all loans in which this node takes part.  Call this before handling a departure."""
        for number in [*self._cancels, *self._resets]:
            self._run_delayed(number)
        for number in [*self._lent, *self._open]:
            self.close(number)

    def start(self, local_barriers: LocalBarriers) -> None:
        """Start lending and borrowing barriers."""
        self.local_barriers = local_barriers

    def stop(self) -> None:
        """End all loans permanently, because backups must see every round."""
        self.local_barriers = None
        self.close_all()

    def review(self) -> None:
        """Close the local barriers whose branches no longer fit, after a change of regions or nodes."""
        for number, local_barrier in list(self._open.items()):
            if local_barrier.branch.is_fenced != self._needs_fence:
                self.close(number)

    # -- rounds that the fast path has left to Python (ordering rule 49) ----------------------------------

    def gathered(self, op: int, number: int, a: int, b: int, c: int, waiter: int, worker: int) -> None:
        """Handle a thread's report that it has filled a local barrier."""
        local_barrier = self._open.get(number)
        if local_barrier is None or not local_barrier.gather():
            return
        self._ordering.after_calls(local_barrier.branch.workers, partial(self._release, local_barrier))

    def _release(self, local_barrier: LocalBarrier) -> None:
        ordering, then = self._ordering, partial(self._released, local_barrier)
        if ordering.updates and not ordering.is_needed:
            ordering.updates.when_released(local_barrier.begin_release(ordering.updates), then)
        else:
            ordering.release_now(then)

    def _released(self, local_barrier: LocalBarrier) -> None:
        if self._open.get(local_barrier.info.object) is local_barrier:
            local_barrier.set_released()
            self._advance(local_barrier, self._ordering.time)

    def _receive_round(self, node: int, fields: Fields, payload: memoryview) -> None:
        if not self._take(fields.region, _Received(node, fields, bytes(payload))):
            name = SyncKind(fields.kind).name
            raise WireError(
                f"malformed or unexpected {name} for round {fields.value} of barrier {fields.region}"
            )

    def _take(self, number: int, received: _Received) -> bool:
        """Apply a message, keep it until its branch arrives, or drop it if it is stale; False if invalid."""
        if received.loan > self._loans.get(number, 0) and self._is_known(number):
            # After a node has opened a barrier again, stale messages also look early.
            early = [*self._early.get(number, ()), received]
            latest = max(it.loan for it in early)
            early = self._early[number] = [it for it in early if it.loan == latest]
            return len(early) <= BARRIER_FANOUT
        local_barrier = self._open.get(number)
        if local_barrier is None or local_barrier.loan != received.loan:
            return True
        if (arrived := local_barrier.receive(*received)) is not None:
            self._advance(local_barrier, arrived)
        return arrived is not None

    def _advance(self, local_barrier: LocalBarrier, arrived: Time) -> None:
        branch, number = local_barrier.branch, local_barrier.info.object
        upto = local_barrier.time = join(local_barrier.time, arrived)
        is_complete = local_barrier.advance()
        if is_complete and branch.parent == NO_NODE:
            self._ordering.times.join(number, upto)
            upto = self._ordering.times.of(number)
        for node, it, payload in local_barrier.messages():
            payload += encode_time(upto) if branch.is_fenced else b""
            self._send(node, it.kind, number, it.count, it.request, it.page, it.value, payload, it.flags)
        if is_complete:
            self._proceed(local_barrier, upto)

    def _proceed(self, local_barrier: LocalBarrier, target: Time) -> None:
        if target and local_barrier.branch.is_fenced and local_barrier.branch.quota:
            self._ordering.acquire(target, partial(self._acquired, local_barrier))
        else:
            self._acquired(local_barrier)

    def _acquired(self, local_barrier: LocalBarrier) -> None:
        if self._open.get(local_barrier.info.object) is local_barrier:
            for worker, slot, index in local_barrier.restart():
                self._wake(worker << SLOT_BITS | slot, 0, index)

    # -- status --------------------------------------------------------------------------------------------

    def describe(self) -> Iterator[Description]:
        """Describe the local barriers with their waiting threads, which the homes do not know about."""
        for number, local_barrier in self._open.items():
            if local_barrier.branch.quota:
                seated = (
                    local_barrier.seated()
                    if local_barrier.released_round in (None, local_barrier.rounds)
                    else []
                )
                waiting = tuple(Party(self._node, it.worker, it.token, it.since) for it in seated)
                yield Description(
                    number, "barrier", local_barrier.info.name, None, waiting, local_barrier.info.value
                )

    def waiting_for_memory(self) -> set[int]:
        """Return the slots whose threads are waiting for this node's memory release or acquire."""
        fenced = (local_barrier for local_barrier in self._open.values() if local_barrier.waits_for_memory)
        return {it.worker << SLOT_BITS | it.slot for local_barrier in fenced for it in local_barrier.seated()}
