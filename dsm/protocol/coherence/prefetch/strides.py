"""Predicts the next pages of a *walk*: a worker moves through a region with a regular stride.

A `Scan` fetches every page on its way, because one long message costs less than several short ones.  A
`Stride` fetches only the pages that its steps will hit.  Both fetch a window at a time.  Windows grow with
the distance covered (as in Linux's on-demand readahead: Wu et al., OLS 2007), so the number of pages fetched
unnecessarily stays in proportion to the number of pages used.

Walks compute with *positions*: page numbers, negated if the walk descends.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import pairwise
from typing import TypeAlias

#: Runs to fetch, as (page, count, mark).  The first use of the page `mark` must be reported; -1 for none.
#: A run may extend beyond either end of the region.
Proposal: TypeAlias = Sequence[tuple[int, int, int]]
#: Replaces the mark of a run for writing that must take only the pages that no node has touched.
ONLY_FRESH = -2

#: In a long scan, a window may exceed its usual limit by this factor, once the scan has covered this many
#: such windows.
_LONG_SCAN_FACTOR = 4
#: After meeting owned pages, a scan asks for untouched ones again this many times its length further on.
_FRESH_BACKOFF = 4
#: A repeated scan for reading may pass its known end once it has covered this many pages.
_LONG_REPEAT = 16
#: Maximum number of steps in a window of a `Stride`.  Each step costs a request, and two windows should fit
#: into the other node's fast path (DSM_OPERATIONS).
_MAX_STEPS = 24
#: A `Stride` fetches the pages between fractional steps of less than this many pages.  Such rows share pages,
#: so nodes cannot write to alternate rows without contention anyway.
_SHORT_STEP = 3.5
#: A smaller fraction is probably a single shift, as from one tile to the next.
_LEAST_FRACTION = 1 / 32
#: The same once a stride has fetched whole runs.  Its faults are then rare, so its estimate is less exact.
_LEAST_KEPT_FRACTION = 1 / 64
#: A step that just missed its predicted page is assumed to be this far from the middle of the page it hit.
_NEAR_EDGE = 0.4
#: A gap of one or two pages is *narrow* if the gap and the two runs around it span this many pages.
_NARROW_SPANS = {1: range(6, 33), 2: range(8, 33)}
#: It takes this many runs to recognize rows.
_FEWEST_ROWS = 4


def close_narrow_gaps(edges: list[int]) -> list[int]:
    """Remove series of narrow gaps from the ascending edges of runs, unless they are evenly spaced.

    Uneven gaps indicate rows that are not whole pages, and therefore share pages with other nodes.  Skipping
    the gaps would avoid no contention, and cost a request for each row.
    """
    if len(edges) < 2 * _FEWEST_ROWS:
        return edges
    # Any other gap ends a series.
    cuts = [
        at
        for at in range(2, len(edges), 2)
        if edges[at + 1] - edges[at - 2] not in _NARROW_SPANS.get(edges[at] - edges[at - 1], ())
    ]
    kept: list[int] = []
    for low, high in pairwise([0, *cuts, len(edges)]):
        series = edges[low:high]
        is_uneven = len(series) >= 2 * _FEWEST_ROWS and len({b - a for a, b in pairwise(series[2::2])}) > 1
        kept += [series[0], series[-1]] if is_uneven else series
    return kept


def _run(sign: int, start: int, end: int, mark: int = -1) -> tuple[int, int, int]:
    """Convert the positions [start, end) to a run of pages."""
    return (start if sign > 0 else 1 - end), end - start, mark


class Scan:
    """A walk with short steps.

    Parameters
    ----------
    page
        The page of the fault that revealed the walk.  The caller passes it to `fault` next.
    step
        The longest step in pages; negative if the walk descends.
    smallest, largest
        Limits on the size of a window, in pages.
    write
        True for a walk of write faults.
    largest_fresh
        If this exceeds `largest`, it replaces that limit as long as the scan finds only untouched pages.
    """

    def __init__(
        self, page: int, step: int, smallest: int, largest: int, write: bool, largest_fresh: int
    ) -> None:
        self._sign = 1 if step > 0 else -1
        self._step = abs(step)
        self._smallest, self._largest = smallest * self._step, largest
        self._write = write
        self._largest_fresh = largest_fresh
        #: True if memory is scarce.  A window is then at most a fraction of the distance covered.
        self.is_frugal = False
        #: The last window is [start, end).  Its first use opens the next one.
        self._origin = self._start = self._end = page * self._sign
        self._window = 0
        #: True if the last window was for untouched pages only.
        self._is_fresh = False
        #: The earliest position for the next such window.  It moves ahead when one meets owned pages.
        self._fresh_from = self._origin
        #: The furthest position that the worker is known to have used.
        self._reached = self._start
        #: The positions that the worker has covered again since it last jumped back.
        self._repeated = range(0)
        #: The value of `_reached` when the worker last jumped back.
        self._known_end = self._reached
        #: Faults outside the pages [low, high] do not belong to this walk.
        self.low = self.high = page

    def fault(self, page: int, is_requested: bool) -> Proposal | None:
        """Follow a fault in [low, high]; return None if the worker is moving in the other direction.

        `is_requested` is True if the page was already in flight.
        """
        at = page * self._sign
        if len(self._repeated) == 1 and 0 < self._repeated.start - at <= self._step:
            self._repeated = range(at, at + 1)
            return None
        is_first_pass = at > self._reached and not self._repeated
        self._reached = max(self._reached, at)
        if self._is_fresh and at < self._end:
            if is_requested:
                return ()
            self._fresh_from = at + _FRESH_BACKOFF * (at - self._origin)
            if at > self._start:  # the untouched pages have ended, probably where another worker began
                self._window = 0
            if is_first_pass:
                return self._advance(at + 1)
        if self._write and is_first_pass and not is_requested and at < self._end:
            # The window skipped these pages, because they were in flight for reading, as in `a += 1`.
            return (_run(self._sign, at + 1, self._end),)
        if at >= self._start:
            return self._advance(max(self._end, at + 1))
        return () if is_requested else self._repeat(at)

    def touched(self, page: int) -> Proposal:
        """Return the next window if `page` is the mark of the last one."""
        return (self.fault(page, True) or ()) if page * self._sign == self._start else ()

    def is_before(self, page: int) -> bool:
        """Return whether the last window ends before `page`."""
        return page * self._sign >= self._end

    def has_swept(self, page: int) -> bool:
        """Return whether this scan has proposed `page`, and its window exceeds the usual limit."""
        first = self._origin - self._smallest  # the faults that revealed the scan come before its origin
        return self._window > self._largest and first <= page * self._sign < self._end

    def has_ended(self, page: int) -> bool:
        """Return whether this is a long scan and `page` lies before the end of its last window."""
        return self._window >= _LONG_REPEAT and not self.is_before(page)

    def declined(self, page: int) -> None:
        """Start again with a small window if `page` is in the last one."""
        if self._start <= page * self._sign < self._end and not self._is_fresh:
            self._window = 0

    def _advance(self, start: int) -> Proposal:
        sign = self._sign
        earned = (start - self._origin) // _LONG_SCAN_FACTOR
        has_outgrown = self._largest_fresh > self._largest and self._window >= self._largest
        self._is_fresh = has_outgrown and start >= self._fresh_from
        usual = self._largest_fresh if self._is_fresh else self._largest
        largest = min(max(usual, earned), _LONG_SCAN_FACTOR * usual)
        if self.is_frugal:
            largest = min(largest, max(self._smallest, earned))
        window = self._window = min(max(self._smallest, 2 * self._window), largest)
        self._start, self._end = start, start + window
        self._repeated = range(0)
        # A long scan may skip a few pages: its rows are slightly longer than a step, or its loop is unrolled.
        furthest = self._end + self._step - 1 + window // 16
        self.low, self.high = sorted((sign * (start - window), sign * furthest))
        return (_run(sign, start, self._end, ONLY_FRESH if self._is_fresh else sign * start),)

    def _repeat(self, at: int) -> Proposal:
        """Fetch pages again that this node has lost since the last pass.

        Stop where that pass is known to have ended, because another node may be working on the pages beyond.
        A reader that goes further has probably lost its windows to a writer, so they start to grow again.
        """
        repeated = self._repeated
        if not repeated or not repeated.stop <= at <= repeated.stop + self._step:
            self._repeated, self._known_end = range(at, at + 1), self._reached
            return ()
        end = min(at + max(self._smallest, 2 * len(repeated)), self._reached) + 1
        if not self._write and len(repeated) >= _LONG_REPEAT:
            end = max(end, at + len(repeated) // 4)
        if not self._write and at > self._known_end + self._step:
            end = max(end, at + min(2 * (at - self._known_end), self._largest))
        self._repeated = range(repeated.start, end)
        return (_run(self._sign, at + 1, end),)


class Stride:
    """A walk with long steps, which need not be a whole number of pages.

    Faults reveal pages, not addresses.  So the walk assumes that it began in the middle of a page, and
    corrects the length of its steps by as little as possible whenever it has predicted the wrong page.

    Parameters
    ----------
    pages
        The pages of the faults that revealed the walk.  The caller passes the last one to `fault` next.
    largest
        Maximum number of steps in a window.
    """

    def __init__(self, pages: Sequence[int], largest: int) -> None:
        self._sign = 1 if pages[-1] > pages[0] else -1
        self._largest = min(largest, _MAX_STEPS)
        self._origin = pages[0] * self._sign + 0.5
        #: The estimated length of a step, in pages.
        self._length = abs(pages[-1] - pages[0]) / (len(pages) - 1)
        #: The last window is the steps [start, end).  A fault in or just after it opens the next one.
        self._start = self._end = len(pages) - 1
        #: The step of the latest fault.
        self._latest = 0
        self._has_fetched_runs = False
        #: Faults outside the pages [low, high] do not belong to this walk.
        self.low = self.high = pages[-1]

    @property
    def is_fractional(self) -> bool:
        """True if a step is not a whole number of pages."""
        least = _LEAST_KEPT_FRACTION if self._has_fetched_runs else _LEAST_FRACTION
        return abs(math.remainder(self._length, 1)) >= least

    @property
    def step(self) -> float:
        """The estimated step in pages; negative if the walk descends."""
        return self._sign * self._length

    def fault(self, page: int, is_requested: bool) -> Proposal | None:
        """Follow a fault in [low, high]; return None if it lies between the steps."""
        sign = self._sign
        at = page * sign
        step = round((at + 0.5 - self._origin) / self._length)
        error = at - self._position(step)
        if abs(error) > 1 or (error and step == self._latest):  # a second page of one step may begin a scan
            return None
        self._latest = step
        if error:
            self._length = (at + 0.5 - _NEAR_EDGE * error - self._origin) / step
        if is_requested and step < self._start:
            return ()
        self._start = max(self._end, step + 1) if is_requested else step + 1
        self._end = self._start + min(step, self._largest)
        # An earlier window may reach beyond this one, and the next fault then comes after its end.
        furthest = max(self._position(self._end) + 1, self.low * sign, self.high * sign)
        self.low, self.high = sorted((page + sign, furthest * sign))
        if self._length < _SHORT_STEP and self.is_fractional:
            self._has_fetched_runs = True
            return (_run(sign, at + 1, self._position(self._end)),)
        return [(self._position(each) * sign, 1, -1) for each in range(self._start, self._end)]

    def _position(self, step: int) -> int:
        return math.floor(self._origin + step * self._length)
