"""Handles workers' calls that act on page ranges: prefetch, pin, unpin, and `rehome`.

This module records the pins that each worker holds, so that they can be removed when the worker exits.
"""

import time

from dsm.errors import Status
from dsm.manager.eviction.residency import ResidencyDriver
from dsm.manager.pages.driver import PageDriver
from dsm.protocol.wire.calls import Op

#: Region, first page, number of pages, and whether they are pinned for writing.
Pin = tuple[int, int, int, bool]


class RangeCalls:
    """Handles workers' calls that act on page ranges.

    Parameters
    ----------
    pages
        Fetches the pages.
    residency
        Makes room for them.
    """

    def __init__(self, pages: PageDriver, residency: ResidencyDriver) -> None:
        self._pages = pages
        self._residency = residency
        #: The pins of each worker, each with the monotonic time in nanoseconds at which it was granted.
        self.held: dict[int, list[tuple[Pin, int]]] = {}
        pages.handle_calls(
            {
                Op.PREFETCH: self._fetch,
                Op.PIN: self._pin,
                Op.UNPIN: self._unpin,
                Op.REHOME: self._fetch,
            }
        )

    def _refuse(self, region: int, page: int, count: int, waiter: int) -> bool:
        """Fail the call and return True if its range contains pages that do not exist."""
        frames = self._pages.frames.get(region)
        if frames is not None and 1 <= count <= frames.region.pages - page:
            return False
        self._pages.waiters.wake(waiter, Status.CLOSED if frames is None else Status.USAGE)
        return True

    def _fetch(
        self,
        op: int,
        region: int,
        page: int,
        count: int,
        write: int,
        waiter: int,
        worker: int,
        moved: int = 0,
    ) -> None:
        """Prefetch pages or become their owner, in portions that fit into memory.

        `moved` is the sum of the results of earlier portions.
        """
        if self._refuse(region, page, count, waiter):
            return
        pages, part = self._pages, self._residency.portion(region, page, count)

        def fetched(status: int, result: int) -> None:
            if status != Status.OK:
                pages.waiters.wake(waiter, status, result)
            elif part == count:
                pages.waiters.wake(waiter, status, moved + result)
            else:
                self._fetch(op, region, page + part, count - part, write, waiter, worker, moved + result)

        def begin() -> None:
            if self._refuse(region, page, count, waiter):
                return
            if op == Op.PREFETCH:
                pages.engine.prefetch(region, page, part, bool(write), waiter, time.monotonic_ns())
            elif not pages.engine.rehome(region, page, part, waiter, time.monotonic_ns()):
                pages.waiters.wake(waiter, Status.USAGE)
                return
            pages.waiters.redirect(waiter, fetched)
            pages.perform()

        self._residency.admit(region, page, part, bool(write), waiter, begin)

    def _pin(self, op: int, region: int, page: int, count: int, write: int, waiter: int, worker: int) -> None:
        if self._refuse(region, page, count, waiter):
            return
        pin = (region, page, count, bool(write))

        def ended(status: int, result: int) -> None:
            if status == Status.OK:
                self.held.setdefault(worker, []).append((pin, time.monotonic_ns()))
            self._pages.waiters.wake(waiter, status, result)

        def begin() -> None:
            if not self._refuse(region, page, count, waiter):
                self._pages.waiters.redirect(waiter, ended)
                self._pages.engine.pin(*pin, waiter, time.monotonic_ns())
                self._pages.perform()

        self._residency.admit(*pin, waiter, begin)

    def _unpin(
        self, op: int, region: int, page: int, count: int, write: int, waiter: int, worker: int
    ) -> None:
        held = self.held.get(worker, [])
        pin = (region, page, count, bool(write))
        at = next((i for i, (other, _) in enumerate(held) if other == pin), -1)
        if at >= 0:
            self._end(held.pop(at)[0])
        self._pages.waiters.wake(waiter, Status.OK)

    def _end(self, pin: Pin) -> None:
        if pin[0] in self._pages.frames:
            self._pages.engine.unpin(*pin, time.monotonic_ns())
            self._pages.perform()

    def remove_worker(self, worker: int) -> None:
        """Remove the pins of a worker that has exited."""
        for pin, _ in self.held.pop(worker, ()):
            self._end(pin)
