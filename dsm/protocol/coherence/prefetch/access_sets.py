"""Sets of reads and writes of pages, with the operations that the planner needs."""

import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from dsm._native import lib
from dsm.protocol.coherence.runs import key_of

#: Reads and relayed runs include gaps of up to this many pages: one long run costs less than two short ones.
GAP_PAGES = 4
#: Such a gap is at most this many times as long as the next run, which limits the wasted bytes.
_GAP_RATIO = 1.5
#: A *span* is a series of writes with gaps of up to this many pages.
_SPAN_GAP_PAGES: int = lib.DSM_SPAN_GAP
#: Added to the key of a page for a read.  Writes come first, because a writable page is also readable.
_READ = 1 << 96
#: The distance between the keys of two regions.
_REGION = key_of(1, 0)


class Access(NamedTuple):
    """A run of pages that is read or written."""

    region: int
    page: int
    pages: int
    write: bool


def _key(region: int, page: int, write: bool) -> int:
    return region * _REGION + page + (0 if write else _READ)


def _bridge(edges: list[int], longest_gap: int, ratio: float = math.inf) -> list[int]:
    """Remove the edges of short gaps that are at most `ratio` times as long as the next run."""
    kept: list[int] = []
    for start, end in zip(edges[::2], edges[1::2], strict=True):
        if kept and start - kept[-1] <= min(longest_gap, ratio * (end - start)):
            kept[-1] = end
        else:
            kept += start, end
    return kept


def _intersect(ours: list[int], theirs: list[int]) -> list[int]:
    """Return the edges of the common runs.  Two runs overlap where a start comes before the previous end."""
    starts, ends = sorted(ours[::2] + theirs[::2]), sorted(ours[1::2] + theirs[1::2])
    return [edge for run in zip(starts[1:], ends, strict=False) if run[0] < run[1] for edge in run]


def _invert(edges: list[int]) -> list[int]:
    return [-1, *edges, 2 * _READ]


class AccessSet:
    """An immutable set of accesses to pages, stored as the ascending edges of its runs."""

    __slots__ = ("_edges",)

    def __init__(self, edges: Iterable[int] = ()) -> None:
        self._edges = list(edges)

    @classmethod
    def of(cls, accesses: Iterable[tuple[int, int, int, bool]]) -> AccessSet:
        """Return the set of these runs, which may overlap."""
        edges: list[int] = []
        runs = [(_key(region, page, write), pages) for region, page, pages, write in accesses]
        for start, pages in sorted(runs):
            if edges and start <= edges[-1]:
                edges[-1] = max(edges[-1], start + pages)
            else:
                edges += start, start + pages
        return cls(edges)

    @classmethod
    def of_region(cls, region: int) -> AccessSet:
        """Return all reads and writes of a region."""
        return cls.of([Access(region, 0, _REGION - 1, True)]).with_reads()

    def __iter__(self) -> Iterator[Access]:
        return map(Access._make, self.rows())

    def __eq__(self, other: object) -> bool:
        return isinstance(other, AccessSet) and self._edges == other._edges

    def __contains__(self, access: Access) -> bool:
        """Return whether the set has the first page of a run."""
        return bisect_right(self._edges, _key(access.region, access.page, access.write)) % 2 == 1

    def __bool__(self) -> bool:
        return bool(self._edges)

    def __len__(self) -> int:
        """Return the number of pages."""
        return sum(self._edges[1::2]) - sum(self._edges[::2])

    def __and__(self, other: AccessSet) -> AccessSet:
        return AccessSet(_intersect(self._edges, other._edges)) if self._edges and other._edges else NOTHING

    def __or__(self, other: AccessSet) -> AccessSet:
        if not (self._edges and other._edges):
            return self or other
        return AccessSet(_intersect(_invert(self._edges), _invert(other._edges))[1:-1])

    def __sub__(self, other: AccessSet) -> AccessSet:
        if not (self._edges and other._edges):
            return self
        return AccessSet(_intersect(self._edges, _invert(other._edges)))

    def rows(self) -> list[tuple[int, int, int, bool]]:
        """Return the fields of each run's `Access`, which is faster than iterating."""
        runs = zip(self._edges[::2], self._edges[1::2], strict=True)
        return [
            (start % _READ // _REGION, start % _REGION, end - start, start < _READ) for start, end in runs
        ]

    def with_lengths(self, least: int, most: int = _REGION) -> AccessSet:
        """Return the runs that have `least` to `most` pages."""
        runs = zip(self._edges[::2], self._edges[1::2], strict=True)
        return AccessSet([edge for run in runs if least <= run[1] - run[0] <= most for edge in run])

    def bridged(self) -> AccessSet:
        """Add the short gaps between reads."""
        if len(self._edges) <= 2:
            return self
        first_read = bisect_left(self._edges, _READ)
        writes, reads = self._edges[:first_read], self._edges[first_read:]
        return AccessSet(writes + _bridge(reads, GAP_PAGES, _GAP_RATIO))

    def write_spans(self, longest_gap: int = _SPAN_GAP_PAGES) -> AccessSet:
        """Return the writes, with the short gaps between them."""
        return AccessSet(_bridge(self._edges[: bisect_left(self._edges, _READ)], longest_gap))

    def spans_touching(self, other: AccessSet) -> AccessSet:
        """Return the writes of the spans that have a page in `other`."""
        return self & self.write_spans().runs_touching(other)

    def spans_with(self, least: int) -> AccessSet:
        """Return the spans, including their gaps, that have at least this many writes."""
        return AccessSet.of(it for it in self.write_spans().with_lengths(least) if self.count_in(it) >= least)

    def runs_touching(self, other: AccessSet) -> AccessSet:
        """Return the whole runs that have a page in `other`."""
        ends = {bisect_right(self._edges, start) for start in (self & other)._edges[::2]}
        return AccessSet(edge for end in sorted(ends) for edge in self._edges[end - 1 : end + 1])

    def count_in(self, span: Access) -> int:
        """Return how many pages the set has in a span.  No run may cross the span's ends."""
        start = _key(span.region, span.page, span.write)
        first, end = bisect_left(self._edges, start), bisect_right(self._edges, start + span.pages)
        return len(AccessSet(self._edges[first:end]))

    def of_kinds(self, reads: bool, writes: bool) -> AccessSet:
        """Return the reads, the writes, or both."""
        first_read = bisect_left(self._edges, _READ)
        return AccessSet(self._edges[0 if writes else first_read : None if reads else first_read])

    def with_reads(self) -> AccessSet:
        """Add a read for each write."""
        return self | self._implied_reads()

    def without_implied_reads(self) -> AccessSet:
        """Remove the reads of pages that are also written."""
        return self - self._implied_reads()

    def _implied_reads(self) -> AccessSet:
        writes = self._edges[: bisect_left(self._edges, _READ)]
        return AccessSet(map(_READ.__add__, writes)) if writes else NOTHING


NOTHING = AccessSet()
