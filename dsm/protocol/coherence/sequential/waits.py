"""The waits of a region with one writer.  C serves the faults; this module serves prefetches and pins.

Such a call fetches its pages in ascending order, so that two pins cannot deadlock.  It requests only a window
of pages at a time, so that other threads are not starved.
"""

from dsm._native import ffi, lib
from dsm.errors import Status
from dsm.protocol.coherence.base import Handlers
from dsm.protocol.coherence.messages import Message, Runs
from dsm.protocol.coherence.page_table.states import PENDING
from dsm.protocol.coherence.sequential.base import SingleWriterRegion
from dsm.protocol.coherence.steps import elements
from dsm.protocol.coherence.waits import Wait, Waits


class SequentialWaits(Waits):
    """The waits of one `sequential` or `bounded` region."""

    _region: SingleWriterRegion

    def handlers(self) -> Handlers:
        """Return the handlers of C's reports."""
        return {lib.DSM_PAGES_CHANGED: self._changed, lib.DSM_COPIES_LATE: self._skip}

    def all(self) -> list[Wait]:
        """Return every wait, including copies of C's faults."""
        region = self._region
        faults = (it for it in elements(region.steps.native.faults) if it.region == region.number)
        waits = [
            Wait(it.page, it.page + 1, bool(it.write), it.waiter, False, it.page, it.age) for it in faults
        ]
        return waits + self.active

    def asked_nodes(self, low: int, high: int) -> set[int]:
        """Return the directory nodes that have yet to answer requests for pages in [low, high)."""
        asked = (it.page for it in self._region.requests() if it.page < high and low < it.page + it.count)
        return set(map(self._region.placement.directory, asked))

    # -- beginning ---------------------------------------------------------------------------------------

    def fault(self, page: int, write: bool, waiter: int, worker: int, instruction: int) -> None:
        """Fetch a page or make it writable for a faulting thread."""
        region = self._region
        region.claim_around(page, 1)
        fault = {"region": region.number, "page": page, "write": write, "waiter": waiter, "worker": worker}
        lib.dsm_fault_page(
            region.steps.native, region.native, ffi.new("struct dsm_fault *", fault | {"ip": instruction})
        )

    def ask_runs(self, runs: Runs, write: bool) -> None:
        """Request the missing pages of some runs, without waiting for them or reading ahead."""
        region = self._region
        for page, count in runs.tolist():
            if region.native.is_claiming and 0 in region.table.state[page : page + count]:
                region.claim_around(page, count)
            region.ask(page, page + count, write)
            if write:
                region.allow_writes(page, page + count)

    def begin(self, page: int, count: int, write: bool, waiter: int, pin: bool) -> None:
        """Fetch pages, then wake `waiter` once each page has arrived or, for a pin, once all are held."""
        region = self._region
        region.claim_around(page, count)
        self.watch()
        self._advance(self._add(page, count, write or (pin and region.pins_for_writing), waiter, pin))

    # -- progress ----------------------------------------------------------------------------------------

    def watch(self) -> None:
        """Wake Python at the next change of pages, and at later ones for as long as calls are waiting."""
        self._region.native.is_watched = True

    def retry(self) -> None:
        """Continue all waits, because Python has changed pages or has ended a pause."""
        lib.dsm_serve_faults(self._region.steps.native, self._region.native)
        for wait in list(self.active):
            self._advance(wait)

    def _changed(self, pages: Message) -> None:
        region = self._region
        region.native.is_watched = bool(self.active)
        for wait in [it for it in self.active if pages.page < it.end and it.page < pages.page + pages.count]:
            if wait.pin and pages.page < wait.cursor:  # it must fetch the pages again that it is losing
                wait.cursor = region.present_end(max(wait.page, pages.page), wait.cursor, wait.write)
            self._advance(wait)

    def _skip(self, pages: Message) -> None:
        """Count pages as prefetched for reading, although their copies had expired when they arrived."""
        end = pages.page + pages.count
        for wait in self.active:
            if not (wait.pin or wait.write) and pages.page <= wait.cursor < end:
                wait.cursor, wait.age = min(end, wait.end), self._region.engine.ages

    def _advance(self, wait: Wait) -> None:
        region = self._region
        if not (wait.write and region.postpones_writes()):
            if (cursor := region.present_end(wait.cursor, wait.end, wait.write)) > wait.cursor:
                wait.cursor, wait.age = cursor, region.engine.ages
            if wait.cursor == wait.end:
                if wait.write:
                    region.allow_writes(wait.page, wait.end)
                self.end(wait, Status.OK)
                return
            if not region.withholds_requests:
                self._request(wait)
        if wait.pin:
            self.publish_pins()

    def _request(self, wait: Wait) -> None:
        """Request the next window once it has moved by a whole chunk, and pages that were revoked again."""
        region = self._region
        first = (
            max(wait.cursor, wait.requested) if region.table.state[wait.cursor] in PENDING else wait.cursor
        )
        limit = min(wait.end, wait.cursor + region.bulk_pages)
        if limit - wait.requested >= region.placement.chunk_pages or limit == wait.end:
            wait.requested = limit
        region.ask(first, wait.requested, wait.write)

    def publish_pins(self) -> None:
        """Tell C which pages are pinned now."""
        region = self._region
        pins = [(*pin, False) for pin in region.pins]
        pins += [(it.page, it.cursor, it.write, True) for it in self.active if it.pin]
        self._pins = ffi.new("struct dsm_pin[]", pins)
        region.native.pins, region.native.pin_count = self._pins, len(pins)

    # -- ending ------------------------------------------------------------------------------------------

    def lose(self, page: int, count: int, peer: int) -> None:
        """Fail the waits that still need these pages, which were lost with node `peer`."""

        def needs(wait: Wait) -> bool:
            low, high = max(page, wait.cursor), min(page + count, wait.end)
            return low < high and self._region.present_end(low, high, wait.write) < high

        self.end_if(needs, Status.PAGE_LOST, peer)

    def _forget(self, wait: Wait) -> None:
        if wait not in self.active:
            lib.dsm_forget_fault(self._region.steps.native, wait.waiter)
            return
        self.active.remove(wait)
        if wait.pin:
            self.publish_pins()
