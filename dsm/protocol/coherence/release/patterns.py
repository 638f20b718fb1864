"""Access patterns: predicts from the last interval which pages will be used together in the next one.

* Reading: if an acquire invalidates a page that has been used since it last arrived, the node requests the
  page again immediately.  To find out whether such pages are still being used, it maps them in pieces of 4,
  4, 8, 16 … pages, so that the first page of each piece faults once.
* Writing: pages that changed in the last interval become writable together on the first write to one of them.
  If no worker writes to some of these pages, the next release finds them unchanged.  They then cause no write
  notice and leave the group.
* Writing for the first time: ascending write faults form a scan, whose window grows fourfold with each
  fault.  All workers of a node share the scans, because they may take turns faulting.  Other
  write faults are left to `dsm.protocol.coherence.prefetch.readahead`.

All predictions bridge short gaps.  A worker that writes some columns of a matrix skips pages in every row,
and a few extra pages cost much less than a message and an `mprotect` for each row.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator

import numpy as np

from dsm.base.limits import BULK_WINDOW_BYTES, READ_AHEAD_MAX_BYTES, READ_AHEAD_MIN_BYTES
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.page_table.states import State
from dsm.protocol.coherence.release.base import ReleaseBase
from dsm.protocol.coherence.release.runs import Pages, gaps_of, merged, runs_of

_INVALID = int(State.INVALID)
#: Size of the first pieces, in pages.
_PIECE = 4
#: The longest gap that is bridged.
_GAP_BYTES = 32 * 1024
#: In each step, read-ahead ignores this many faults on vacated pages, such as those of a pivot row.
_ISOLATED_FAULTS = 4
#: Maximum number of write scans in a region.
_SCANS = 32
#: Number of invalidations after which a write is forgotten.
_WRITE_MEMORY = 4
_COUNTED_DOWN = np.array([0, *range(_WRITE_MEMORY)], np.uint8)
#: Number of faults needed to start a scan with gaps.  Fewer would often be close together by chance.
_GAPPED_FAULTS = 4
#: A scan can cross pages that are already writable, up to this many of the largest read-ahead windows.
_CROSSED_GROUPS = 4
#: A window may exceed the largest one of read-ahead, up to the scan's length divided by this.
_WINDOW_SHARE = 4
#: A window is *scattered* after this many isolated faults, less one for each scattered window nearby.
_SCATTERED_FAULTS = 3


class _WriteScan:
    __slots__ = ("end", "faults", "origin", "start", "window")

    def __init__(self, page: int) -> None:
        #: The pages of the last window or, while `window` is 0, of the last fault.
        self.start, self.end = page, page + 1
        self.window = 0
        self.faults = 1
        self.origin = page


class AccessPatterns:
    """Keeps track of the pages of one region that this node uses repeatedly."""

    __slots__ = (
        "_first",
        "_last_fault",
        "_max_group",
        "_max_refetch",
        "_min_window",
        "_scans",
        "_scattered_faults",
        "_since_opened",
        "_timestamp",
        "_timestamps",
        "_vacated_faults",
        "gap",
        "region",
        "unused",
        "vacated",
        "written",
    )

    def __init__(self, region: ReleaseBase, page_size: int) -> None:
        self.region = region
        #: True for pages that were requested again and have not been used since.
        self.unused = sparse.zeros(region.table.pages, np.bool_)
        #: True for the first page of each piece in which the refetched pages are mapped.
        self._first = sparse.zeros(region.table.pages, np.bool_)
        #: Nonzero for pages that changed when they were last writable.  Each invalidation
        #: counts down, so that a node which has become a reader stops expecting writes.
        self.written = sparse.zeros(region.table.pages, np.uint8)
        #: The same for the time since each page became writable, which may span several comparisons.
        self._since_opened = sparse.zeros(region.table.pages, np.uint8)
        #: True for pages that this node has dropped because only another node kept changing them.
        self.vacated = sparse.zeros(region.table.pages, np.bool_)
        #: The engine's interval at the latest fault on such a page, and the number of such faults in it.
        self._vacated_faults = 0, 0
        #: The open interval, counted from 1 to 255, and the interval in which each page last became writable.
        self._timestamp = 1
        self._timestamps = sparse.zeros(region.table.pages, np.uint8)
        self._max_refetch = max(1, BULK_WINDOW_BYTES // page_size)
        self._max_group = max(1, READ_AHEAD_MAX_BYTES // page_size)
        self._min_window = max(1, READ_AHEAD_MIN_BYTES // page_size)
        #: The longest gap that is bridged, in pages.
        self.gap = _GAP_BYTES // page_size
        #: The write scans of the open interval, most recently used first.
        self._scans: list[_WriteScan] = []
        #: For reads and writes: window -> its isolated faults in the open interval.
        self._scattered_faults: defaultdict[bool, Counter[int]] = defaultdict(Counter)
        self._last_fault = 0

    def forget(self, pages: Pages) -> None:
        """Stop expecting accesses to evicted pages."""
        self.unused[pages] = False
        self.written[pages] = 0

    # -- reading -------------------------------------------------------------------------------------------

    def used(self, page: int) -> None:
        """Record that a worker has used a page, and therefore the piece to which the page belongs."""
        if not self.unused[page]:
            return
        low, end = max(0, page - self._max_group), page + self._max_group
        start = self._first[low : page + 1].tobytes().rfind(1)
        for flags, stop in ((self._first, 1), (self.unused, 0)):
            if (found := flags[page + 1 : end].tobytes().find(stop)) >= 0:
                end = page + 1 + found
        self.unused[low + start if start >= 0 else page : end] = False

    def note_vacated_fault(self, page: int) -> bool:
        """Record a read fault; return True if read-ahead would probably fetch vacated pages in vain."""
        if not self.vacated[page]:
            return False
        interval, faults = self._vacated_faults
        now = self.region.engine.interval[0]
        faults = faults + 1 if interval == now else 1
        self._vacated_faults = now, faults
        return faults <= _ISOLATED_FAULTS

    def refetch(self, pages: Pages) -> Iterator[tuple[int, int]]:
        """Yield the runs (page, count) to refetch among the newly invalidated `pages` (ascending)."""
        region = self.region
        again = pages[(region.table.states[pages] == _INVALID) & ~self.unused[pages]]
        if len(gaps := gaps_of(again, self.gap)):
            gaps = gaps[~(region.placement.mine(gaps) | self.vacated[gaps])]
            again = merged(again, gaps[region.table.states[gaps] == _INVALID])
        again = again[: self._max_refetch]
        self.unused[pages] = False
        self.written[pages] = _COUNTED_DOWN.take(self.written[pages])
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
        # A comparison with the twins will show whether written pages are still in use.
        is_written = any(self.written.data[page : page + self.gap + 1])
        piece, start = end - page if is_written else _PIECE, page
        while page < end:
            self._first[page] = True
            self.region.marks.add(page)
            page += piece
            piece = max(_PIECE, page - start)

    # -- writing -------------------------------------------------------------------------------------------

    def write_group(self, page: int, most: int = 0) -> tuple[int, int]:
        """Return the range (first, end) whose SHARED pages become writable together with `page`.

        The range extends at most `most` pages each way.  `most` is first raised to a window of read-ahead, or
        cut to a bulk window.
        """
        if not self.written[page]:
            return page, page + 1
        reach = max(self._max_group, min(most, self._max_refetch))
        first = max(0, page - reach)
        long_gap = bytes(self.gap + 1)
        before = self.written[first:page].tobytes().rpartition(long_gap)[2].lstrip(b"\0")
        behind = self.written[page : page + reach].tobytes().partition(long_gap)[0].rstrip(b"\0")
        return page - len(before), page + len(behind)

    def write_window(self, page: int, is_requested: bool) -> tuple[int, int] | None:
        """Record a write fault, and return the range (first, end) to make writable next.

        The range may be empty.  Returns None if the fault continues no scan.
        """
        scans = self._scans
        for scan in scans:
            # A page that was lost again after a scan had passed it starts a new scan.
            low = scan.start - scan.window if is_requested else scan.end
            if low <= page <= scan.end + self.gap:
                break
            if self._has_crossed(scan, page):
                scan.end = page
                break
        else:
            self._scans = [_WriteScan(page), *scans[: _SCANS - 1]]
            return None
        scans.remove(scan)
        scans.insert(0, scan)
        if page < (scan.start if scan.window else scan.end):
            return page, page
        first = scan.end
        scan.faults += 1
        if page > first and not scan.window and scan.faults < _GAPPED_FAULTS:
            scan.start, scan.end = page, page + 1
            return page, page
        wanted = max(self._min_window, 4 * scan.window, 4 * (page - first))
        scan.window = min(wanted, self._largest_window(page - scan.origin))
        scan.start = max(first, page + 1)
        scan.end = min(scan.start + scan.window, self.region.table.pages)
        return first, scan.end

    def scattered_window(self, page: int, write: bool) -> tuple[int, int] | None:
        """Record a fault; return its window (page, count) if it has had scattered ones in this interval."""
        size, faults = self._max_group, self._scattered_faults[write]
        last, self._last_fault = self._last_fault, page
        is_scan = (
            write and 0 < page - last <= 2 * size and self.region.table.present_end(last, page, True) == page
        )
        if is_scan or abs(page - last) <= _PIECE:
            return None
        window = page // size
        faults[window] += 1 + sum(
            faults[it] >= _SCATTERED_FAULTS for it in (window - 2, window - 1, window + 1)
        )
        if faults[window] < _SCATTERED_FAULTS:
            return None
        return window * size, min(size, self.region.table.pages - window * size)

    def _largest_window(self, length: int) -> int:
        """Return the limit for the next window of a scan that has passed `length` pages.

        The last window overshoots, so windows stay small with first-touch homes, replicas or a memory limit.
        """
        region = self.region
        if region.placement.is_first_touch or region.replica or region.engine.is_limited(region.number):
            return self._max_group
        return max(self._max_group, min(length // _WINDOW_SHARE, self._max_refetch // 2))

    def _has_crossed(self, scan: _WriteScan, page: int) -> bool:
        """Return whether a scan has probably reached `page` across pages that were writable already.

        A scan of private pages ends there, or it would claim the untouched part of another node.
        """
        table = self.region.table
        is_near = scan.window and scan.end < page <= scan.end + _CROSSED_GROUPS * self._max_group
        if not is_near or table.present_end(scan.end, page, True) < page:
            return False
        window = np.arange(scan.start, scan.end)
        return bool(table.copysets.words[window].any() or not self.region.placement.mine(window).all())

    def end_interval(self) -> None:
        """Start a new interval without write scans, because a release revokes access to their windows."""
        self._scans.clear()
        self._scattered_faults.clear()
        self._timestamp = self._timestamp % 255 + 1

    def opened(self, span: slice) -> None:
        """Record that pages have become writable."""
        self.region.is_active = True  # even private pages need `end_interval`
        self._since_opened[span] = 0
        self._timestamps[span] = self._timestamp

    def is_being_written(self, page: int, count: int) -> bool:
        """Return whether these pages have probably all become writable in the open interval."""
        return not bytes(self._timestamps.data[page : page + count]).strip(bytes([self._timestamp]))

    def compared(self, pages: Pages, changed: Pages) -> None:
        """Record which of the writable `pages` differed from their twins."""
        self._since_opened[changed] = _WRITE_MEMORY
        self.written[pages] = self._since_opened[pages]
        self.unused[changed] = False

    def assume_changed(self, pages: Pages) -> None:
        """Record pages that count as changed without a comparison."""
        self.written[pages] = _WRITE_MEMORY
