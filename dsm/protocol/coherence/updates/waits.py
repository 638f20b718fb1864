"""The faults, prefetches, pins and rehomings that wait in Python for pages of the update protocol.

Each one only asks C again for the access that it lacks.  So a request that is declined, or whose owner dies,
needs no record here.
"""

from collections.abc import Callable, Iterator
from typing import Any

from dsm._native import ffi, lib
from dsm.errors import Status
from dsm.protocol.coherence.base import RegionBase
from dsm.protocol.coherence.messages import Runs
from dsm.protocol.coherence.page_table.states import PENDING, State
from dsm.protocol.coherence.updates.node import Updates
from dsm.protocol.coherence.waits import Wait, Waits

_IN_FLIGHT = PENDING | {State.INVALIDATING}


class UpdateWaits(Waits):
    """The waits of one `release` region.  A fault waits like a prefetch of one page.

    Parameters
    ----------
    region, native, updates
        The region, its `struct dsm_update_region`, and the node's state.
    mark_pins
        ``mark_pins(page, end)`` tells C which pages of a range are pinned now.
    """

    def __init__(
        self, region: RegionBase, native: Any, updates: Updates, mark_pins: Callable[[int, int], None]
    ) -> None:
        super().__init__(region)
        self._native = native
        self._updates = updates
        self._mark_pins = mark_pins

    def asked_nodes(self, low: int, high: int) -> set[int]:
        """Return the directory nodes of the pages in [low, high) that calls are waiting for."""
        pages = (it.cursor for it in self.active if low <= it.cursor < min(high, it.end))
        state, placement = self._region.table.state, self._region.placement
        return {placement.directory(page) for page in pages if state[page] in _IN_FLIGHT}

    def fault(self, page: int, write: bool, waiter: int, worker: int, instruction: int) -> None:
        """Get access for a faulting thread."""
        lib.dsm_obtain_around(
            self._updates.native, self._native, page * self._region.page_size, write, ffi.NULL
        )
        self.begin(page, 1, write, waiter, False)

    def ask_runs(self, runs: Runs, write: bool) -> None:
        """Request the missing access to some runs, without waiting for it."""
        for page, count in runs.tolist():
            lib.dsm_obtain(self._updates.native, self._native, page, page + count, write)
        lib.dsm_updates_advance(self._updates.native)  # this node may be their directory

    def begin(
        self, page: int, count: int, write: bool, waiter: int, pin: bool,
        sequel: Iterator[int | None] | None = None,
    ) -> None:  # fmt: skip
        """Get access to pages, run `sequel`, and wake `waiter`."""
        wait = self._add(page, count, write, waiter, pin)
        wait.sequel = sequel
        if pin:
            self._mark_pins(page, wait.end)
        self._continue(wait)
        if wait in self.active:
            self._updates.watch(self._region.number)

    def poll(self) -> None:
        """End the calls that have their pages, and request more for the others."""
        for wait in self.all():
            self._continue(wait)

    def _continue(self, wait: Wait) -> None:
        region = self._region
        while wait.cursor < wait.end:
            limit = min(wait.end, wait.cursor + region.bulk_pages)
            cursor = lib.dsm_obtain(self._updates.native, self._native, wait.cursor, limit, wait.write)
            if cursor > wait.cursor:
                wait.cursor, wait.age = cursor, region.engine.ages
            if cursor < limit:
                if (dead := lib.dsm_lost_with(self._native, cursor, wait.write)) >= 0:
                    self.end(wait, Status.PAGE_LOST, dead)
                return
        result = next(wait.sequel) if wait.sequel else 0
        if result is not None:
            self.end(wait, Status.OK, result - 1)

    def _forget(self, wait: Wait) -> None:
        self.active.remove(wait)
        if wait.pin:
            self._mark_pins(wait.page, wait.end)
