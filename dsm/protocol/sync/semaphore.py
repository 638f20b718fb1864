"""Counting semaphores, which grant units to threads in the order of their requests.

A thread that wants many units is not overtaken by one that wants few.

*Unbounded.* Units do not belong to threads, so any thread may add some, for example to signal that there is
work.  Units that a worker had taken when it died are lost, because the home cannot know whether the worker
had used them.

*Bounded.* The number of units is fixed.  Each unit in use belongs to the worker that took it, and only that
worker can return it.  The units of a worker that dies or leaves become free.
"""

from typing import ClassVar

import msgspec

from dsm.base.types import MAX_UNITS, SyncObject
from dsm.errors import Status
from dsm.protocol.sync.queue import Departure, Party, Waiter, WaitQueue
from dsm.protocol.sync.state import Description, Reply, SyncState
from dsm.protocol.wire.calls import Op


class UnitsWaiter(Waiter, frozen=True, gc=False):
    """A thread that is waiting for units."""

    units: int


class Share(msgspec.Struct, gc=False):
    """The units of a bounded semaphore that one worker holds."""

    units: int
    since: int


class SemaphoreState(SyncState):
    """One semaphore; `SyncObject.value` is its initial number of units."""

    SAVED: ClassVar = {"_free": int, "_shares": dict[tuple[int, int], Share]}
    WAITER = UnitsWaiter

    def __init__(self, info: SyncObject) -> None:
        self._waiting: WaitQueue[UnitsWaiter] = WaitQueue()
        super().__init__(
            info,
            {Op.SEMAPHORE_ACQUIRE: self._acquire, Op.SEMAPHORE_RELEASE: self._release},
            self._waiting,
        )
        #: Number of free units.  The first waiter, if there is one, needs more than this.
        self._free = info.value
        self._bounded = info.bounded
        self.max_units = info.value if info.bounded else MAX_UNITS
        #: Units of a bounded semaphore by (node, worker); these and the free units add up to the total.
        self._shares: dict[tuple[int, int], Share] = {}

    def _acquire(self, caller: Waiter, a: int, b: int) -> list[Reply]:
        """Take `b` units, or reply USAGE if there can never be that many."""
        if not 1 <= b <= self.max_units:
            return [self.reply(caller, Status.USAGE)]
        self._waiting.add(UnitsWaiter(caller.node, caller.ticket, caller.owner, caller.since, b))
        return self._serve(caller.since)

    def _release(self, caller: Waiter, a: int, b: int) -> list[Reply]:
        """Release `b` units.  If the worker holds fewer, reply NOT_OWNER with the number that it holds."""
        if b < 1 or (not self._bounded and self._free + b > MAX_UNITS):
            return [self.reply(caller, Status.USAGE)]
        if self._bounded:
            key = caller.node, caller.owner[0]
            share = self._shares.get(key)
            held = share.units if share is not None else 0
            if share is None or held < b:
                return [self.reply(caller, Status.NOT_OWNER, held)]
            share.units -= b
            if not share.units:
                del self._shares[key]
        self._free += b
        return [*self._serve(caller.since), self.reply(caller)]

    def _after_cancel(self, waiter: Waiter, now: int) -> list[Reply]:
        return self._serve(now)

    def depart(self, departure: Departure) -> list[Reply]:
        """Remove workers and free their units."""
        super().depart(departure)
        for key in [key for key in self._shares if departure.includes(*key)]:
            self._free += self._shares.pop(key).units
        return self._serve(departure.now)

    def plain(self) -> tuple[int, dict[tuple[int, int], Share], list[UnitsWaiter]]:
        """Return the free units, the shares and the waiters, for the fast path."""
        return self._free, self._shares, list(self._waiting)

    def resume(self, free: int, shares: dict[tuple[int, int], Share], waiting: list[UnitsWaiter]) -> None:
        """Continue from the state that the fast path has reached."""
        self._free, self._shares = free, shares
        self._waiting.restore(0, waiting)

    def describe(self) -> Description:
        """Describe the semaphore; its value is the number of free units."""
        holders = tuple(Party(*key, 0, share.since) for key, share in self._shares.items())
        return self._describe(value=self._free, holders=holders)

    def _serve(self, now: int) -> list[Reply]:
        """Serve the waiters in order until one wants more units than are free."""
        replies = []
        while (waiter := self._waiting.first) is not None and waiter.units <= self._free:
            self._waiting.pop()
            self._free -= waiter.units
            if self._bounded:
                key = waiter.node, waiter.owner[0]
                self._shares.setdefault(key, Share(0, now)).units += waiter.units
            replies.append(self.reply(waiter))
        return replies
