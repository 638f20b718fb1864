"""Locks that are lent to this node, so that its threads can share them without messages to the home.

The home lends a lock in the same reply that grants it to a thread (`dsm.protocol.sync.lock`).  While the lock
is lent, the home knows only which node has it.  That node passes it among its own threads with the home's
steps.

*Deferred releases.*  Before a thread releases a lock at its home, its node performs a memory release: it
sends its writes to other nodes and waits for the acknowledgements.  A thread that releases a cached lock
skips this step, because the next holder on this node sees the same frames.  Instead, the node performs the
memory release just before it returns the lock.

*Return.* The home recalls the lock when a thread on another node wants it.  The node returns the lock
immediately, even if a thread holds it.  It tells the home which thread that is, and both nodes continue as
if the lock had never been lent.  (That thread's memory release covers the deferred ones.)  The node also
returns a lock without a recall if the home must know the holder (for a condition) or if a worker departs.
Threads of this node that are still waiting then request the lock from the home, where they queue behind the
thread on the other node.

*Messages that cross.*  All messages between two nodes travel in order over one link.

* If the node sent an acquire before the grant arrived, that acquire reaches the home after the home has lent
  the lock to this node.  The home drops it, just as it dropped the node's waiters when it lent the lock.  The
  node knows which of its calls are still unanswered and queues them itself (`add`).
* If the node sent a cancel before the grant arrived, the home finds no such call and replies TOO_LATE.  By
  then, the node has ended the call itself, and it ignores the reply.
* A recall that arrives after the node has returned the lock, or while it is returning it, is ignored.  It
  cannot be mistaken for a recall of the next loan, because the next grant follows it on the link.
* If a thread releases the lock before the recall arrives, the lock is free when it is returned.  If the
  thread releases it after the recall, the node sends the release to the home after returning the lock.
* If the lock arrives with a grant for a withdrawn call, the node returns it immediately.

*Death.* As at the home, the next holder gets OWNER_DIED when the owner dies.  If no thread of this node is
waiting, the node reports the death to the home when it returns the lock.  If this node dies, its deferred
releases are lost, so the home treats this as the death of the owner.
"""

from collections.abc import Iterable

from dsm.base.types import SyncObject
from dsm.errors import InternalError
from dsm.protocol.sync.lock import LockState
from dsm.protocol.sync.queue import Departure, Owner, Waiter
from dsm.protocol.sync.state import Reply
from dsm.protocol.wire.calls import Returned, returned_word


class CachedLock(LockState):
    """One lock that is lent to `node`.  While it is free, threads wait only if it is being returned."""

    def __init__(self, number: int, node: int) -> None:
        super().__init__(SyncObject(number, "lock", "", node))
        self.operations = {}  # unused, and its bound methods would keep a returned lock alive
        self._node = node
        #: True if this node must perform a deferred memory release before it returns the lock.
        self.needs_release = False
        #: True while that memory release is in progress.
        self.is_returning = False

    @property
    def owner(self) -> Owner | None:
        """The thread that holds the lock."""
        holder = self.holders.first
        return holder.owner if holder else None

    def acquire(self, caller: Waiter, a: int = 0, b: int = 0) -> list[Reply]:
        """Grant the lock, or queue the thread."""
        if self.is_returning:
            self.waiting.add(caller)
            return []
        return super().acquire(caller)

    def release(self, caller: Waiter, a: int = 0, b: int = 0) -> list[Reply]:
        """Pass the lock on, and defer the memory release."""
        self.needs_release |= self.is_owner(caller)
        return super().release(caller, a, b)

    def is_plain(self) -> bool:
        """Whether the lock is staying here and has no death to report."""
        return not (self.record.has_died or self.is_returning)

    def resume(self, owner: Owner | None, since: int) -> None:
        """Continue after workers have passed the lock on by themselves, deferring their memory releases."""
        self.needs_release = True
        self.holders.discard()
        if owner is not None:
            self.holders.add(Waiter(self._node, 0, owner, since))

    def returned_word(self) -> int:
        """Return operand b of the RETURN message."""
        what = (Returned.HELD if self.holders else 0) | (Returned.DIED if self.record.has_died else 0)
        return returned_word(what, self.record.value)


class CachedLocks(dict[int, CachedLock]):
    """The locks that are lent to `node`, by number."""

    def __init__(self, node: int) -> None:
        self._node = node

    def add(self, number: int, owner: Owner | None, waiting: Iterable[Waiter], now: int) -> None:
        """Add a newly cached lock that `owner` holds; `owner` is None if the granted call was withdrawn.

        `waiting` lists this node's other calls for the lock.  The home has dropped them from its queue.
        """
        if number in self:
            raise InternalError(f"lock {number} was lent twice")
        self[number] = lock = CachedLock(number, self._node)
        if owner is not None:
            lock.holders.add(Waiter(self._node, 0, owner, now))
        for waiter in waiting:
            lock.waiting.add(waiter)

    def cancel(self, number: int, ticket: int) -> bool:
        """Remove a call that is waiting for a cached lock; return False if it is not waiting here."""
        return number in self and self[number].waiting.remove(self._node, ticket) is not None

    def remove_waiters(self, worker: int) -> None:
        """Remove the waiting calls of a worker that departed."""
        for lock in self.values():
            lock.waiting.remove_departed(Departure(self._node, worker, True, 0, 0))

    def remove_worker(self, worker: int, cause: int, now: int) -> list[Reply]:
        """Remove a worker that departed, and pass on its locks.  Its writes are in this node's frames."""
        replies = []
        for lock in self.values():
            lock.needs_release |= lock.owner is not None and lock.owner[0] == worker
            replies += lock.depart(Departure(self._node, worker, True, cause, now))
        return replies

    def recall(self, number: int) -> bool:
        """Prepare to hand a lock back; return False if it is not lent here or is already on its way back.

        The caller must then remove it: after a memory release if `needs_release` is true, and otherwise
        immediately.
        """
        lock = self.get(number)
        if lock is None or lock.is_returning:
            return False
        # If a thread holds the lock, it will release it at the home, which includes a memory release.
        lock.is_returning = lock.needs_release = lock.needs_release and not lock.holders
        return True
