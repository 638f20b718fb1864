"""Locks that are lent to this node, so that its threads can share them without messages to the home.

This module tracks the holder of each cached lock, and the threads of this node that are waiting for it.  The
home lends a lock in the same reply that grants it to a thread (`dsm.protocol.sync.lock`).  While the lock is
lent, the home knows only which node has the lock.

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

from collections.abc import Iterable, Iterator

import msgspec

from dsm.errors import InternalError, Status
from dsm.protocol.sync.queue import Departure, Owner, Waiter, WaitQueue
from dsm.protocol.sync.state import Reply
from dsm.protocol.wire.calls import Returned, returned_word


class ReturnedLock(msgspec.Struct, frozen=True, gc=False):
    """A lock on its way back to its home."""

    object: int
    #: The thread that holds it; (0, 0) if it is free.
    owner: Owner
    #: Operand b of the RETURN message (`dsm.protocol.wire.calls.returned_word`).
    word: int
    #: Threads of this node that are waiting for the lock, and must now request it from the home.
    waiting: tuple[Waiter, ...]


class _CachedLock:
    """State of one cached lock."""

    __slots__ = ("cause", "died", "is_returning", "needs_release", "owner", "since", "waiting")

    def __init__(self, owner: Owner | None, since: int) -> None:
        #: None while the lock is free.  No thread is waiting then, unless the lock is being returned.
        self.owner = owner
        self.since = since
        self.waiting: WaitQueue[Waiter] = WaitQueue()
        #: True if a memory release was deferred.
        self.needs_release = False
        #: True while the deferred memory release is in progress, after which the lock is returned.
        self.is_returning = False
        #: True if the next holder must get OWNER_DIED with `cause`.
        self.died = False
        self.cause = 0


class CachedLocks:
    """The locks that are lent to one node.

    Parameters
    ----------
    node
        Number of this node.
    """

    def __init__(self, node: int) -> None:
        self._node = node
        self._locks: dict[int, _CachedLock] = {}

    def __contains__(self, number: int) -> bool:
        return number in self._locks

    def __iter__(self) -> Iterator[int]:
        """Iterate over the numbers of the locks.  Locks may be removed during the iteration."""
        return iter(list(self._locks))

    def add(self, number: int, owner: Owner | None, waiting: Iterable[Waiter], now: int) -> None:
        """Add a newly cached lock that `owner` holds; `owner` is None if the granted call was withdrawn.

        `waiting` lists this node's other calls for the lock.  The home has dropped them from its queue.
        """
        if number in self._locks:
            raise InternalError(f"lock {number} was lent twice")
        self._locks[number] = lock = _CachedLock(owner, now)
        for waiter in waiting:
            lock.waiting.add(waiter)

    def owner(self, number: int) -> Owner | None:
        """Return the thread that holds a cached lock."""
        return self._locks[number].owner

    def needs_release(self, number: int) -> bool:
        """Whether this node must perform a memory release before it returns the lock."""
        return self._locks[number].needs_release

    def acquire(self, number: int, ticket: int, owner: Owner, now: int) -> list[Reply]:
        """Handle LOCK_ACQUIRE as the home would."""
        lock = self._locks[number]
        if lock.owner == owner:
            return [self._reply(number, ticket, Status.USAGE)]
        lock.waiting.add(Waiter(self._node, ticket, owner, now))
        return [] if lock.owner is not None else self._pass_on(number, lock, now)

    def release(self, number: int, ticket: int, owner: Owner, inconsistent: bool, now: int) -> list[Reply]:
        """Handle LOCK_RELEASE as the home would, and defer the memory release."""
        lock = self._locks[number]
        if lock.owner != owner:
            return [self._reply(number, ticket, Status.NOT_OWNER)]
        lock.died = inconsistent
        lock.needs_release = True
        return [*self._pass_on(number, lock, now), self._reply(number, ticket)]

    def cancel(self, number: int, ticket: int) -> bool:
        """Remove a call that is waiting for a cached lock; return False if it is not waiting here."""
        lock = self._locks.get(number)
        return lock is not None and lock.waiting.remove(self._node, ticket) is not None

    def remove_waiters(self, worker: int) -> None:
        """Remove the waiting calls of a worker that departed."""
        departure = Departure(self._node, worker, True, 0, 0)
        for lock in self._locks.values():
            lock.waiting.remove_departed(departure)

    def remove_worker(self, worker: int, cause: int, now: int) -> list[Reply]:
        """Remove a worker that departed, and pass on its locks.  Its writes are in this node's frames."""
        self.remove_waiters(worker)
        replies: list[Reply] = []
        for number, lock in self._locks.items():
            if lock.owner is not None and lock.owner[0] == worker:
                lock.died, lock.cause = True, cause
                lock.needs_release = True
                replies += self._pass_on(number, lock, now)
        return replies

    def recall(self, number: int) -> bool:
        """Prepare to hand a lock back; return False if it is not lent here or is already on its way back.

        The caller must then call `remove`: after a memory release if `needs_release` is true, and otherwise
        immediately.
        """
        lock = self._locks.get(number)
        if lock is None or lock.is_returning:
            return False
        # If a thread holds the lock, it will release it at the home, which includes a memory release.
        lock.needs_release = lock.needs_release and lock.owner is None
        lock.is_returning = lock.needs_release
        return True

    def remove(self, number: int) -> ReturnedLock | None:
        """Remove a lock and return the state to send to its home; None if the home has died."""
        lock = self._locks.pop(number, None)
        if lock is None:
            return None
        what = (Returned.HELD if lock.owner is not None else 0) | (Returned.DIED if lock.died else 0)
        return ReturnedLock(
            number, lock.owner or (0, 0), returned_word(what, lock.cause), tuple(lock.waiting)
        )

    def state(self, number: int) -> tuple[Owner | None, int, tuple[Waiter, ...], bool]:
        """Return a lock's owner, when it got the lock, the waiters, and whether an owner died."""
        lock = self._locks[number]
        return lock.owner, lock.since, tuple(lock.waiting), lock.died

    def is_plain(self, number: int) -> bool:
        """Whether a lock is staying here and has no death to report."""
        lock = self._locks[number]
        return not (lock.died or lock.is_returning)

    def resume(self, number: int, owner: Owner | None, since: int) -> None:
        """Continue after workers have passed a lock on by themselves, deferring their memory releases."""
        lock = self._locks[number]
        lock.owner, lock.since, lock.needs_release = owner, since, True

    def _pass_on(self, number: int, lock: _CachedLock, now: int) -> list[Reply]:
        """Grant a lock to the next waiter, or leave it free."""
        if not lock.waiting or lock.is_returning:
            lock.owner = None
            return []
        waiter = lock.waiting.pop()
        lock.owner, lock.since = waiter.owner, now
        if lock.died:
            lock.died = False
            return [self._reply(number, waiter.ticket, Status.OWNER_DIED, lock.cause)]
        return [self._reply(number, waiter.ticket)]

    def _reply(self, number: int, ticket: int, status: int = 0, result: int = 0) -> Reply:
        return Reply(self._node, ticket, status, result, number)
