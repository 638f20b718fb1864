"""Manages the locks that are lent to this node.  Until a lock's home recalls it, this manager serves local
threads' calls for that lock.

This module receives a lock when the home lends it, returns it on recall, and handles calls that were sent
while the lock was in transit.  `dsm.protocol.sync.cached_lock` keeps the holder and the waiters of each
cached lock.
"""

import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial

from msgspec.structs import replace

from dsm.base.types import SyncObject
from dsm.errors import Status
from dsm.manager.sync.calls import NO_TICKET, PendingCalls, Stage
from dsm.manager.sync.ordering import Ordering
from dsm.protocol.sync.cached_lock import CachedLocks
from dsm.protocol.sync.queue import Waiter
from dsm.protocol.sync.state import Description, Reply
from dsm.protocol.wire.calls import Op, SyncKind

_ACQUIRE, _RELEASE, _CANCEL = int(Op.LOCK_ACQUIRE), int(Op.LOCK_RELEASE), int(Op.CANCEL)
_RETURN = int(SyncKind.RETURN)


@dataclass(eq=False, repr=False)
class Lending:
    """Locks that are lent to one node."""

    #: Number of this node.
    _node: int
    #: Pending calls from this node's threads.
    _calls: PendingCalls
    #: Performs memory releases.
    _ordering: Ordering
    #: Sends an operation to the home of its lock: ``request(op, number, ticket, worker, a, b)``.
    _request: Callable[[int, int, int, int, int, int], None]
    #: Ends a call from this node: ``finish(ticket, status, result)``.
    _finish: Callable[[int, int, int], None]

    def __post_init__(self) -> None:
        self.locks = CachedLocks(self._node)

    def __contains__(self, number: int) -> bool:
        return number in self.locks

    def defers_release(self, op: int, number: int) -> bool:
        """Whether an operation can postpone its memory release, because its lock is lent to this node."""
        return op == _RELEASE and number in self.locks

    # -- calls of this node's threads ----------------------------------------------------------------------

    def serve(self, op: int, number: int, ticket: int, worker: int, a: int, b: int) -> bool:
        """Serve a call for a lock that is lent to this node; return False if its home must serve it."""
        lock, caller = self.locks[number], Waiter(self._node, ticket, (worker, a), time.monotonic_ns())
        if op == _ACQUIRE:
            self._deliver(lock.acquire(caller))
        elif op == _RELEASE:
            self._deliver(lock.release(caller, a, b))
        elif op == _CANCEL:
            pass  # too late: the thread got the lock
        elif lock.is_owner(caller):  # an operation on a condition
            self._return(number)
            return False
        else:
            self._finish(ticket, Status.NOT_OWNER, 0)
        return True

    def _deliver(self, replies: Iterable[Reply]) -> None:
        for reply in replies:
            if reply.ticket != NO_TICKET:
                self._finish(reply.ticket, reply.status, reply.result)

    # -- loans ---------------------------------------------------------------------------------------------

    def receive(self, number: int, ticket: int) -> None:
        """Accept a lock that its home lent to this node when it granted the call `ticket`."""
        calls, now = self._calls, time.monotonic_ns()
        call = calls.waiting.get(ticket)
        dropped, cancelled = calls.dropped_by_loan(number, ticket)
        waiting = [
            Waiter(self._node, each, (calls.waiting[each].worker, calls.waiting[each].a), now)
            for each in dropped
        ]
        self.locks.add(number, (call.worker, call.a) if call is not None else None, waiting, now)
        if call is None:  # withdrawn
            self._return(number)
        for each in cancelled:
            self._finish(each, Status.CANCELLED, 0)

    def recall(self, number: int) -> None:
        """Return a lock to its home, after the memory release that its holders deferred."""
        if not self.locks.recall(number):
            return
        if self.locks[number].needs_release:
            self._ordering.release_now(partial(self._return, number))
        else:
            self._return(number)

    def _return(self, number: int) -> None:
        """Send a lock to its home, followed by the calls that are waiting for it."""
        lock = self.locks.pop(number, None)
        if lock is None:  # its home died
            return
        worker, token = lock.owner or (0, 0)
        self._calls.set_stage([waiter.ticket for waiter in lock.waiting], Stage.UNSENT)
        self._request(_RETURN, number, NO_TICKET, worker, token, lock.returned_word())
        for waiter in lock.waiting:
            self._calls.set_stage([waiter.ticket], Stage.SENT)
            self._request(_ACQUIRE, number, waiter.ticket, *waiter.owner, 0)

    def remove_worker(self, worker: int, cause: int) -> None:
        """Pass a departed worker's locks to the next waiters.  The caller must do a memory release first."""
        self._deliver(self.locks.remove_worker(worker, cause, time.monotonic_ns()))

    def return_free(self) -> None:
        """Return every lock that no thread holds.

        This node may exit once its last worker has left.  If it still had a lock then, the home would assume
        that the lock's owner had died.
        """
        for number in [number for number, lock in self.locks.items() if lock.owner is None]:
            self.recall(number)

    def return_all(self) -> None:
        """Return every lock, because no lock stays lent in a cluster with replicas."""
        for number in list(self.locks):
            self.recall(number)

    def describe(self, known: Mapping[int, SyncObject]) -> Iterator[Description]:
        """Describe the locks that are lent to this node, because their homes do not know who holds them."""
        for number, lock in self.locks.items():
            yield replace(lock.describe(), name=known[number].name, lent=self._node)
