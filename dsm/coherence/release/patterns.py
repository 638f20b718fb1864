"""Access patterns: predicts from the last interval which pages will be used together in the next one.

* Reading: if an acquire invalidates a page that has been used since it last arrived, the node requests the
  page again immediately.  To find out whether such pages are still being used, it maps them in pieces of 4,
  4, 8, 16 … pages, so that the first page of each piece faults once.
* Writing: pages that changed in the last interval become writable together on the first write to one of them.
  If no worker writes to some of these pages, the next release finds them unchanged.  They then cause no write
  notice and leave the group.

So a program that repeats its accesses takes a single fault where the first pass took one fault per page.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from dsm.coherence.release.base import ReleaseBase
from dsm.coherence.release.runs import Pages, run_around, runs_of
from dsm.coherence.states import State
from dsm.limits import BULK_WINDOW_BYTES, READ_AHEAD_MAX_BYTES

_INVALID, _SHARED = int(State.INVALID), int(State.SHARED)
#: Size of the first pieces, in pages.
_PIECE = 4


class AccessPatterns:
    """Keeps track of the pages of one region that this node uses repeatedly."""

    __slots__ = ("_first", "_max_group", "_max_refetch", "region", "unused", "written")

    def __init__(self, region: ReleaseBase, page_size: int) -> None:
        self.region = region
        #: True for pages that were requested again and have not been used since.
        self.unused = np.zeros(region.table.pages, np.bool_)
        #: True for the first page of each piece in which the refetched pages are mapped.
        self._first = np.zeros(region.table.pages, np.bool_)
        #: True for pages that changed in the last interval in which they were writable.
        self.written = np.zeros(region.table.pages, np.bool_)
        self._max_refetch = max(1, BULK_WINDOW_BYTES // page_size)
        self._max_group = max(1, READ_AHEAD_MAX_BYTES // page_size)

    # -- reading -------------------------------------------------------------------------------------------

    def used(self, page: int) -> None:
        """Record that a worker has used a page, and therefore the piece to which the page belongs."""
        if not self.unused[page]:
            return
        low = max(0, page - self._max_group)
        starts = np.flatnonzero(self._first[low : page + 1])
        ends = np.flatnonzero(
            self._first[page + 1 : page + self._max_group] | ~self.unused[page + 1 : page + self._max_group]
        )
        first = low + int(starts[-1]) if len(starts) else page
        end = page + 1 + int(ends[0]) if len(ends) else page + self._max_group
        self.unused[first:end] = False

    def refetch(self, pages: Pages) -> Iterator[tuple[int, int]]:
        """Yield the runs (page, count) to refetch among the newly invalidated `pages` (ascending)."""
        region = self.region
        again = pages[(region.table.states[pages] == _INVALID) & ~self.unused[pages]][: self._max_refetch]
        self.unused[pages] = False
        if region.replica:
            again = again[~region.placement.mine(again) & (not region.placement.phase)]
        for page, count in runs_of(again).tolist():
            for first, number in region.placement.requests(page, count):
                if region.placement.directory(first) not in region.engine.dead:
                    self._mark_pieces(first, first + number)
                    yield first, number

    def _mark_pieces(self, page: int, end: int) -> None:
        self.unused[page:end] = True
        self._first[page:end] = False
        piece, start = _PIECE, page
        while page < end:
            self._first[page] = True
            self.region.marks.add(page)
            page += piece
            piece = max(_PIECE, page - start)

    # -- writing -------------------------------------------------------------------------------------------

    def write_group(self, page: int) -> tuple[int, int]:
        """Return the range (first, count) of SHARED pages to make writable together with `page`."""
        if not self.written[page]:
            return page, 1
        region = self.region
        first, end = max(0, page - self._max_group), min(region.table.pages, page + self._max_group)
        fit = self.written[first:end] & (region.table.states[first:end] == _SHARED)
        low, high = run_around(fit, page - first)
        return first + low, high - low

    def compared(self, pages: Pages, changed: Pages) -> None:
        """Record which of the writable `pages` differed from their twins."""
        self.written[pages] = False
        self.written[changed] = True

    def assume_changed(self, pages: Pages) -> None:
        """Record pages that count as changed without a comparison."""
        self.written[pages] = True
