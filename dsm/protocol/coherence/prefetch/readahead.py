"""Read-ahead: recognizes patterns in page faults and proposes the pages to fetch next.

A fault continues one of its worker's walks (see `strides`) or the latest scan of another worker, or reveals a
new walk together with earlier faults, or counts towards the `density` of its block.  Reads and writes are
tracked separately.  The requester decides which of the proposed pages to request.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Callable

from dsm.base.limits import (
    READ_AHEAD_MAX_BYTES,
    READ_AHEAD_MIN_BYTES,
    SCAN_STEP_MAX_BYTES,
    WRITE_AHEAD_MAX_BYTES,
)
from dsm.protocol.coherence.prefetch.density import Density
from dsm.protocol.coherence.prefetch.moving_runs import MovingRun
from dsm.protocol.coherence.prefetch.strides import Proposal, Scan, Stride

#: Maximum number of walks of each kind (read or write) for one worker in one region.
_WALKS = 8
#: Number of equal steps that reveal a stride.
_STEPS = 4
#: Number of faults to remember: enough to find the strides of walks that take turns.
_HISTORY = _WALKS * _STEPS + 1
#: During random access, only one in this many faults pays for the search for strides.
_SEARCH_EVERY = 8
#: Fractional strides that together hit this share of the pages form a scan.
_SCAN_SHARE = 0.6
#: The step of that scan, which crosses narrow gaps.
_MERGED_STEP = 3


class _Trail:
    """The read faults or the write faults of one worker."""

    __slots__ = ("calls", "changed_at", "misses", "pages", "walks")

    def __init__(self) -> None:
        #: Most recently used first.
        self.walks: list[Scan | Stride] = []
        #: The latest faults that continued no walk, oldest first.
        self.pages: list[int] = []
        #: Number of such faults since a walk was last found.
        self.misses = 0
        #: How often the worker had synchronized at its latest fault, if that is known.
        self.calls = 0
        #: The value of `calls` when it last needed a page that read-ahead had fetched in vain before.
        self.changed_at = -1


class ReadAhead:
    """The access patterns of one node's workers in one region.

    Parameters
    ----------
    page_size
        Size of a page in bytes.
    has_one_writer
        True if write access takes a page away from other nodes.  Writes then get smaller windows, and neither
        dense blocks nor the pages between their steps, unless some steps are one page long.
    is_frugal
        Returns whether the node is short of memory for the region.
    has_replicas
        True if speculative grants are read-only, because backup batches must learn of every written page.
    """

    __slots__ = (
        "_densities",
        "_is_frugal",
        "_largest",
        "_largest_fresh",
        "_latest",
        "_scan_step",
        "_smallest",
        "_trails",
        "has_long_windows",
        "moving_run",
    )

    def __init__(
        self, page_size: int, has_one_writer: bool, is_frugal: Callable[[], bool], has_replicas: bool = False
    ) -> None:
        self._smallest, read, write, step = (
            max(1, size // page_size)
            for size in (
                READ_AHEAD_MIN_BYTES,
                READ_AHEAD_MAX_BYTES,
                WRITE_AHEAD_MAX_BYTES,
                SCAN_STEP_MAX_BYTES,
            )
        )
        self._is_frugal = is_frugal
        #: The fast path passes read faults to this before the walks see them.
        self.moving_run = MovingRun()
        self._largest_fresh = 0 if has_replicas else read
        #: False if new scans must not take untouched pages in longer windows.
        self.has_long_windows = True
        # Each of these pairs is (for reads, for writes).
        self._largest = read, write if has_one_writer else read
        self._scan_step = step, 1 if has_one_writer else step
        self._densities = Density(page_size), None if has_one_writer else Density(page_size)
        self._trails: tuple[dict[int, _Trail], dict[int, _Trail]] = (
            defaultdict(_Trail),
            defaultdict(_Trail),
        )
        #: The walk that any worker used last.  Other workers may join it if it is a scan.
        self._latest: list[Scan | Stride | None] = [None, None]

    def fault(self, page: int, worker: int, write: bool, is_requested: bool = False) -> Proposal:
        """Record a fault, and return the runs to fetch.  `is_requested`: the page was already in flight."""
        trail = self._trails[write][worker]
        walks = trail.walks
        for walk in walks:
            if walk.low <= page <= walk.high and (runs := walk.fault(page, is_requested)) is not None:
                walks.remove(walk)
                walks.insert(0, walk)
                self._latest[write] = walk
                if runs:
                    return runs
                break
        else:
            joined = self._join(trail, page, write, is_requested)
            found = joined or self._find_walk(trail, page, worker, write)
            if found is not None:
                trail.misses = 0
                self._latest[write] = found
                walks[:] = found, *walks[: _WALKS - 1]
                return found.fault(page, is_requested) or ()
        density = self._densities[write]
        return () if density is None or is_requested else density.fault(page)

    def forget_ended(self, page: int, worker: int, write: bool, calls: int) -> None:
        """At a worker's first fault after a synchronization, drop the long scans that have passed `page`.

        Their last windows usually reach into the part of another worker, and prefetch plans cover their
        next passes.  `calls` counts the worker's synchronizations.
        """
        trail = self._trails[write][worker]
        if trail.calls != calls:
            trail.calls = calls
            self._drop_scans(trail, write, lambda scan: scan.has_ended(page))

    def note_change(self, page: int, worker: int, write: bool, calls: int) -> None:
        """Record a fault on a page that went unused before.  The scan that skipped it starts again."""
        trail = self._trails[write][worker]
        if trail.changed_at != calls:
            trail.changed_at = calls
            self._drop_scans(trail, write, lambda scan: scan.low <= page <= scan.high)

    def has_changed(self, worker: int, write: bool, calls: int) -> bool:
        """Return whether the worker has faulted on an unused page in this step."""
        return self._trails[write][worker].changed_at == calls

    def is_reading(self, page: int, worker: int, calls: int) -> bool:
        """Return whether a read scan covers `page`, and the worker has had a read fault in this step."""
        return any(it.low <= page <= it.high for it in self._read_scans(worker, calls))

    def touched(self, page: int, worker: int) -> Proposal:
        """Record the first use of a marked page, and return the next window."""
        for walk in *self._trails[False][worker].walks, self._latest[False]:
            if isinstance(walk, Scan) and (runs := walk.touched(page)):
                return runs
        return ()

    def declined(self, page: int) -> None:
        """Start again with a small window, because other nodes are using `page`."""
        for trails in self._trails:
            for trail in trails.values():
                for walk in trail.walks:
                    if isinstance(walk, Scan):
                        walk.declined(page)

    def end_writes(self, worker: int) -> None:
        """Drop the walk of a worker's latest write fault."""
        del self._trails[True][worker].walks[:1]
        self._latest[True] = None

    def forget(self, worker: int) -> None:
        """Drop the walks of a worker that has left."""
        for trails in self._trails:
            trails.pop(worker, None)
        self.moving_run = MovingRun()  # the other workers may have made fewer calls

    def _read_scans(self, worker: int, calls: int) -> list[Scan]:
        """Return a worker's scans for reading, unless it has had no read fault in this step."""
        trail = self._trails[False][worker]
        return [it for it in trail.walks if isinstance(it, Scan)] if trail.calls == calls else []

    def _drop_scans(self, trail: _Trail, write: bool, is_obsolete: Callable[[Scan], bool]) -> None:
        """Drop the scans that meet a condition, and keep the worker from joining one of them again."""
        trail.walks[:] = [it for it in trail.walks if not (isinstance(it, Scan) and is_obsolete(it))]
        self._latest[write] = None

    def _join(self, trail: _Trail, page: int, write: bool, is_requested: bool) -> Scan | None:
        """Return the latest scan if it is another worker's, and this fault continues it.

        Workers that scan the same pages take turns at faulting, so none of them would see a pattern alone.
        """
        scan = self._latest[write]
        if not isinstance(scan, Scan) or not scan.low <= page <= scan.high or scan in trail.walks:
            return None
        return scan if is_requested or scan.is_before(page) else None

    def _find_walk(self, trail: _Trail, page: int, worker: int, write: bool) -> Scan | Stride | None:
        """Add a fault to the trail, and return the walk that it reveals."""
        pages = trail.pages
        is_adjacent = page - 1 in pages[-4:]
        pages.append(page)
        if len(pages) > _HISTORY:
            del pages[0]
        if is_adjacent:
            return self._scan(page, 1, worker, write)
        trail.misses += 1
        if trail.misses > 2 * _HISTORY and trail.misses % _SEARCH_EVERY:
            return None
        # If n walks take turns, every nth fault belongs to the same one.
        for turn in range(1, (len(pages) - 1) // _STEPS + 1):
            if -1 <= page - 2 * pages[-1 - turn] + pages[-1 - 2 * turn] <= 1:
                hit = pages[-1 - _STEPS * turn :: turn]
                steps = [after - before for before, after in itertools.pairwise(hit)]
                if all(steps) and max(steps) - min(steps) <= 1:
                    step = max(steps, key=abs)
                    if abs(step) <= self._scan_step[write] or min(map(abs, steps)) == 1:
                        return self._scan(page, step, worker, write)
                    return self._merge(trail, Stride(hit, self._largest[write]), page, worker, write)
        return None

    def _merge(self, trail: _Trail, stride: Stride, page: int, worker: int, write: bool) -> Scan | Stride:
        """Replace a new stride and the others around `page` with a scan, if together they hit most pages."""
        reach = abs(stride.step)
        others = [
            it for it in trail.walks if isinstance(it, Stride) and it.low - reach <= page <= it.high + reach
        ]
        share = sum(1 / it.step for it in (stride, *others))
        if abs(share) < _SCAN_SHARE or not any(it.is_fractional for it in (stride, *others)):
            return stride
        trail.walks[:] = [it for it in trail.walks if it not in others]
        return self._scan(page, _MERGED_STEP if share > 0 else -_MERGED_STEP, worker, write)

    def _scan(self, page: int, step: int, worker: int, write: bool) -> Scan:
        """Begin a scan.  Writes may use the windows of reads on untouched pages, or after a long read."""
        largest = self._largest[write]
        if write and self._follows_long_read(page, worker):
            largest = self._largest[False]
        scan = Scan(page, step, self._smallest, largest, write, self._largest_fresh * self.has_long_windows)
        scan.is_frugal = self._is_frugal()
        return scan

    def _follows_long_read(self, page: int, worker: int) -> bool:
        """Return whether a long read scan has fetched `page`, and the worker has read in this step."""
        calls = self._trails[True][worker].calls  # 0 before the first synchronization, or without plans
        if not calls or self._is_frugal():  # while the engine reads ahead, `calls` stops counting
            return False
        return any(it.has_swept(page) for it in self._read_scans(worker, calls))
