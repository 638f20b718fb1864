"""Handles workers' calls that act on page ranges: prefetch, pin, unpin, and moving homes to this node.

This module records the pins that each worker holds, so that they can be removed when the worker exits.
"""

from __future__ import annotations

import time

from dsm.errors import Status
from dsm.manager.pages import PageDriver
from dsm.wire.calls import Op

#: Region, first page, number of pages, and whether they are pinned for writing.
Pin = tuple[int, int, int, bool]


class RangeCalls:
    """Handles workers' calls that act on page ranges.

    Parameters
    ----------
    pages
        Fetches the pages.
    """

    def __init__(self, pages: PageDriver) -> None:
        self._pages = pages
        #: The pins of each worker, each with the monotonic time in nanoseconds at which it was granted.
        self.held: dict[int, list[tuple[Pin, int]]] = {}
        pages.calls.update(
            {
                Op.PREFETCH: self._prefetch,
                Op.PIN: self._pin,
                Op.UNPIN: self._unpin,
                Op.REHOME: self._rehome,
            }
        )

    def _refuse(self, region: int, page: int, count: int, waiter: int) -> bool:
        """Fail the call and return True if its range contains pages that do not exist."""
        frames = self._pages.frames.get(region)
        if frames is not None and 1 <= count <= frames.region.pages - page:
            return False
        self._pages.wake(waiter, Status.CLOSED if frames is None else Status.USAGE)
        return True

    def _prefetch(
        self, op: int, region: int, page: int, count: int, write: int, waiter: int, worker: int
    ) -> None:
        if not self._refuse(region, page, count, waiter):
            self._pages.engine.prefetch(region, page, count, bool(write), waiter, time.monotonic_ns())
            self._pages.perform()

    def _pin(self, op: int, region: int, page: int, count: int, write: int, waiter: int, worker: int) -> None:
        if self._refuse(region, page, count, waiter):
            return
        pin = (region, page, count, bool(write))

        def granted() -> None:
            self.held.setdefault(worker, []).append((pin, time.monotonic_ns()))

        self._pages.on_success[waiter] = granted
        self._pages.engine.pin(*pin, waiter, time.monotonic_ns())
        self._pages.perform()

    def _unpin(
        self, op: int, region: int, page: int, count: int, write: int, waiter: int, worker: int
    ) -> None:
        held = self.held.get(worker, [])
        pin = (region, page, count, bool(write))
        at = next((i for i, (other, _) in enumerate(held) if other == pin), -1)
        if at >= 0:
            self._end(held.pop(at)[0])
        self._pages.wake(waiter, Status.OK)

    def _end(self, pin: Pin) -> None:
        if pin[0] in self._pages.frames:
            self._pages.engine.unpin(*pin, time.monotonic_ns())
            self._pages.perform()

    def remove_worker(self, worker: int) -> None:
        """Remove the pins of a worker that has exited."""
        for pin, _ in self.held.pop(worker, ()):
            self._end(pin)

    def _rehome(self, op: int, region: int, page: int, count: int, c: int, waiter: int, worker: int) -> None:
        """Move the homes of pages to this node."""
        if self._refuse(region, page, count, waiter):
            return
        has_homes = self._pages.engine.rehome(region, page, count, waiter, time.monotonic_ns())
        self._pages.perform()
        if not has_homes:
            self._pages.wake(waiter, Status.USAGE)
