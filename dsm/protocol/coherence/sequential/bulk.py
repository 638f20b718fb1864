"""Prefetch and pin: calls that fetch many pages.

`BulkRequests` keeps track of the calls in progress in one region.  A call fetches its pages in ascending
order, so that two pins cannot deadlock.  It requests only a window of pages at a time, so that other threads
get their turn.
"""

from __future__ import annotations

from collections.abc import Callable

from dsm.errors import Status
from dsm.protocol.coherence.base import RegionBase
from dsm.protocol.coherence.messages import Wake
from dsm.protocol.coherence.page_table.states import State

_INVALID, _SHARED = int(State.INVALID), int(State.SHARED)
_OK = int(Status.OK)


class BulkRequest:
    """One prefetch or pin."""

    __slots__ = ("age", "cursor", "end", "page", "pin", "requested", "since", "waiter", "write")

    def __init__(
        self, page: int, count: int, write: bool, waiter: int, pin: bool, age: int, since: int
    ) -> None:
        self.page = page
        self.end = page + count
        self.write = write
        self.waiter = waiter
        self.pin = pin
        #: Every page before this one has arrived at least once (prefetch), or is present and held (pin).
        self.cursor = page
        #: Every page before this one has been requested.
        self.requested = page
        #: `EngineBase.ages` when the call began or last made progress.
        self.age = age
        #: The engine's time when the call began, for `dsm status`.
        self.since = since

    def holds(self, page: int, end: int, takes_all: bool) -> bool:
        """Return whether this unfinished pin blocks an invalidation or downgrade of a range.

        The pin does not block the revocation if the range contains the page that the pin is waiting for.
        That page can arrive only after this revocation, because the directory handles the range as a whole.
        The pin then fetches the range again.
        """
        if not self.pin or page <= self.cursor < end:
            return False
        return max(self.page, page) < min(self.cursor, end) and (takes_all or self.write)


class BulkRequests:
    """The prefetches and pins of one node in one region.

    Parameters
    ----------
    region
        The region.
    ask
        `Requester.ask`, which requests missing pages.
    """

    __slots__ = ("_ask", "_due", "_is_requesting", "active", "region")

    def __init__(self, region: RegionBase, ask: Callable[[int, int, bool], None]) -> None:
        self.region = region
        self._ask = ask
        self.active: list[BulkRequest] = []
        #: The calls that may have to request more pages, oldest first.
        self._due: list[BulkRequest] = []
        #: True during `_request_due`, which also serves the calls that become due meanwhile.
        self._is_requesting = False

    def begin(self, page: int, count: int, write: bool, waiter: int, pin: bool) -> None:
        """Fetch pages, then wake `waiter` once each page has arrived or, for a pin, once all are held."""
        engine = self.region.engine
        engine.hold.applied(waiter, engine.now)
        write = write or (pin and self.region.pins_for_writing)
        bulk = BulkRequest(page, count, write, waiter, pin, engine.ages, engine.now)
        self.active.append(bulk)
        self._request_window(bulk)
        self._advance(bulk)

    def pages_changed(self, page: int, count: int) -> None:
        """Resume the prefetches and pins that are waiting for one of these pages."""
        for bulk in list(self.active):
            if page < bulk.end and page + count > bulk.cursor:
                self._advance(bulk)

    def skip(self, page: int, count: int) -> None:
        """Count pages as prefetched for reading, although their copies had expired when they arrived."""
        for bulk in list(self.active):
            if not (bulk.pin or bulk.write) and page <= bulk.cursor < page + count:
                bulk.cursor = min(page + count, bulk.end)
                bulk.age = self.region.engine.ages
                self._advance(bulk)

    def rewind(self, page: int, count: int) -> None:
        """Make unfinished pins fetch these pages again, because this node is losing them."""
        for bulk in self.active:
            if bulk.pin and bulk.page < page + count and page < bulk.cursor:
                bulk.cursor = max(bulk.page, page)

    def cancel(self, waiter: int) -> bool:
        """End the call of `waiter` with `CANCELLED`; return False if there is no such call."""
        return self._end([bulk for bulk in self.active if bulk.waiter == waiter], Status.CANCELLED)

    def forget(self, owns: Callable[[int], bool]) -> None:
        """Drop the prefetches and pins of a worker that has left."""
        self.active = [bulk for bulk in self.active if not owns(bulk.waiter)]

    def end_all(self, status: Status) -> None:
        """End every prefetch and pin with `status`, because the region is being destroyed."""
        self._wake(self.active, status)
        self.active = []

    def lose(self, page: int, count: int, peer: int) -> None:
        """Fail the prefetches and pins that still need these pages, which were lost with node `peer`."""

        def needs(bulk: BulkRequest) -> bool:
            low, high = max(page, bulk.cursor), min(page + count, bulk.end)
            return low < high and self.region.table.present_end(low, high, bulk.write) < high

        self._end([bulk for bulk in self.active if needs(bulk)], Status.PAGE_LOST, peer)

    def expire(self, age: int) -> None:
        """Time out the prefetches and pins that have made no progress since `age`."""
        for bulk in [bulk for bulk in self.active if bulk.age <= age]:
            self._end([bulk], Status.PAGE_TIMEOUT, self.region.culprit(bulk.cursor))

    def _end(self, ended: list[BulkRequest], status: Status, peer: int = -1) -> bool:
        if not ended:
            return False
        self.active = [bulk for bulk in self.active if bulk not in ended]
        self._wake(ended, status, peer)
        self.region.engine.resume_later(self.region)  # revocations may have been waiting for a pin
        return True

    def _wake(self, ended: list[BulkRequest], status: Status, peer: int = -1) -> None:
        region = self.region
        for bulk in ended:
            region.hold.ended(bulk.waiter, region.engine.now)
            region.effects.append(Wake(bulk.waiter, int(status), peer))

    def _request_window(self, bulk: BulkRequest) -> None:
        """Request the missing pages of the next window, once the window has moved by a whole chunk."""
        region = self.region
        limit = min(bulk.end, bulk.cursor + region.bulk_pages)
        if limit - bulk.requested < region.placement.chunk_pages and limit < bulk.end:
            return
        runs = region.table.missing_runs(bulk.requested, limit, bulk.write)
        bulk.requested = limit
        for page, count in runs:
            self._ask(page, count, bulk.write)

    def _complete(self, bulk: BulkRequest) -> None:
        self.active.remove(bulk)
        if bulk.pin:
            self.region.pins.append((bulk.page, bulk.end, bulk.write))
        self.region.effects.append(Wake(bulk.waiter, _OK))

    def _advance(self, bulk: BulkRequest) -> None:
        if bulk not in self.active:
            return
        region = self.region
        before = bulk.cursor
        bulk.cursor = region.table.present_end(bulk.cursor, bulk.end, bulk.write)
        if bulk.cursor == bulk.end:
            self._complete(bulk)
            return
        if bulk.cursor > before:
            bulk.age = region.engine.ages
            if bulk.pin:
                # The next page that the pin needs may be in a range whose revocation the pin has delayed.
                region.engine.resume_later(region)
        if bulk not in self._due:
            self._due.append(bulk)
        if not self._is_requesting:
            self._request_due()

    def _request_due(self) -> None:
        """Request pages in a loop.  Local pages arrive immediately, so recursion would nest once per run."""
        self._is_requesting = True
        try:
            while self._due:
                if (bulk := self._due.pop(0)) in self.active:
                    self._request(bulk)
        finally:
            self._is_requesting = False

    def _request(self, bulk: BulkRequest) -> None:
        if self.region.withholds_requests:  # each event would otherwise search the whole window in vain
            return
        self._request_window(bulk)
        if bulk not in self.active:  # it has finished, or the pages that it requested are lost
            return
        table = self.region.table
        state = table.state[bulk.cursor]
        if state == _INVALID or (bulk.write and state == _SHARED):
            # The page was revoked again before the cursor reached it.
            for page, count in table.missing_runs(bulk.cursor, bulk.requested, bulk.write):
                self._ask(page, count, bulk.write)
