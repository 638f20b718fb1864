"""The faults, prefetches, pins and rehomings that wait in Python for pages of the update protocol.

Each one only asks C again for the access that it lacks.  So a request that is declined, or whose owner dies,
needs no record here.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from dsm._native import ffi, lib
from dsm.errors import Status
from dsm.protocol.coherence.base import RegionBase
from dsm.protocol.coherence.messages import Runs, Wake
from dsm.protocol.coherence.page_table.states import PENDING, State
from dsm.protocol.coherence.sequential.bulk import BulkRequest
from dsm.protocol.coherence.updates.node import Updates

_IN_FLIGHT = PENDING | {State.INVALIDATING}


class UpdateWaits:
    """The waits of one region.  The engine uses it in place of a `Requester` and its `BulkRequests`.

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
        self._region = region
        self._native = native
        self._updates = updates
        self._mark_pins = mark_pins
        self.active: list[BulkRequest] = []
        #: The steps that follow the arrival of a call's pages.  They yield None to wait, and then the result.
        self._sequels: dict[BulkRequest, Iterator[int | None]] = {}

    @property
    def bulks(self) -> UpdateWaits:
        """This object, because a fault waits like a prefetch of one page."""
        return self

    @property
    def has_waits(self) -> bool:
        """True while a call is waiting."""
        return bool(self.active)

    def awaited_runs(self) -> list[tuple[int, int]]:
        """Return the ranges (page, count) that calls still need."""
        firsts = (it.page if it.pin or it in self._sequels else it.cursor for it in self.active)
        return [(first, it.end - first) for first, it in zip(firsts, self.active, strict=True)]

    def asked_nodes(self, low: int, high: int) -> set[int]:
        """Return the directory nodes of the pages in [low, high) that calls are waiting for."""
        pages = (it.cursor for it in self.active if low <= it.cursor < min(high, it.end))
        state, placement = self._region.table.state, self._region.placement
        return {placement.directory(page) for page in pages if state[page] in _IN_FLIGHT}

    # -- beginning ---------------------------------------------------------------------------------------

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
        engine = self._region.engine
        wait = BulkRequest(page, count, write, waiter, pin, engine.ages, engine.now)
        self.active.append(wait)
        if sequel:
            self._sequels[wait] = sequel
        if pin:
            self._mark_pins(page, wait.end)
        self._continue(wait)
        if wait in self.active:
            self._updates.watch(self._region.number)

    # -- progress ----------------------------------------------------------------------------------------

    def poll(self) -> None:
        """End the calls that have their pages, and request more for the others."""
        for wait in list(self.active):
            self._continue(wait)

    def _continue(self, wait: BulkRequest) -> None:
        region = self._region
        while wait.cursor < wait.end:
            limit = min(wait.end, wait.cursor + region.bulk_pages)
            cursor = lib.dsm_obtain(self._updates.native, self._native, wait.cursor, limit, wait.write)
            if cursor > wait.cursor:
                wait.cursor, wait.age = cursor, region.engine.ages
            if cursor < limit:
                if (dead := lib.dsm_lost_with(self._native, cursor, wait.write)) >= 0:
                    self._end([wait], Status.PAGE_LOST, dead)
                return
        result = next(self._sequels[wait]) if wait in self._sequels else 0
        if result is not None:
            if wait.pin:
                region.pins.append((wait.page, wait.end, wait.write))
            self._end([wait], Status.OK, result - 1)

    # -- ending ------------------------------------------------------------------------------------------

    def cancel(self, waiter: int) -> bool:
        """End the call of `waiter` with `CANCELLED`; return False if there is no such call."""
        return self._end([it for it in self.active if it.waiter == waiter], Status.CANCELLED)

    def worker_left(self, owns: Callable[[int], bool], worker: int) -> None:
        """Drop the calls of a worker that has left."""
        self._end([it for it in self.active if owns(it.waiter)], None)

    def overdue_pages(self, age: int) -> set[int]:
        """Return the pages whose waits `expire_waits` would end."""
        return {min(it.cursor, it.end - 1) for it in self.active if it.age <= age}

    def expire_waits(self, age: int) -> None:
        """Time out the calls that have made no progress since `age`."""
        for wait in [it for it in self.active if it.age <= age]:
            self._end([wait], Status.PAGE_TIMEOUT, self._region.culprit(min(wait.cursor, wait.end - 1)))

    def end_all(self, status: Status) -> None:
        """End every call, because the region is being destroyed."""
        self._end(list(self.active), status)

    def _end(self, ended: list[BulkRequest], status: Status | None, peer: int = -1) -> bool:
        for wait in ended:
            self.active.remove(wait)
            self._sequels.pop(wait, None)
            if wait.pin and status is not Status.OK:
                self._mark_pins(wait.page, wait.end)
            if status is not None:
                self._region.effects.append(Wake(wait.waiter, int(status), peer))
        return bool(ended)
