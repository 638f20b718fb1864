"""Intervals and write notices: the log of which pages were written in which interval.

An *interval* of a node is the period between two of its releases.  Its *write notices* are the pages that it
changed (lazy release consistency: Keleher, Cox and Zwaenepoel, 1992).  A vector time contains, for each node,
the number of its intervals whose writes are visible.

Each node keeps the notices for the latest intervals of every node, without gaps.  The log is bounded
(ordering rule 14), so it forgets the oldest intervals.  A node that needs notices which have been forgotten
invalidates all its copies instead.
"""

from __future__ import annotations

import heapq
import struct
from collections import deque
from collections.abc import Iterable

import msgspec
import numpy as np

from dsm.base.limits import LOG_INTERVALS, LOG_RUNS, MAX_NODES
from dsm.errors import WireError
from dsm.protocol.coherence.messages import Runs
from dsm.protocol.vector_time import Time, at

_HEAD = struct.Struct("<HHQ")  # node, regions, number
_PART = struct.Struct("<II")  # region, runs
_ROW_BYTES = 8  # page u32, count u32
#: If more nodes than this write, they share the room that this many would have in the log.
_FEW_WRITERS = 64


class Interval(msgspec.Struct, frozen=True, gc=False):
    """The write notices of one interval."""

    node: int
    #: Number of the interval on its node, from 1.
    number: int
    #: Region -> changed pages.
    pages: dict[int, Runs]

    @property
    def size(self) -> int:
        """Number of runs.  The log limits the total over all intervals."""
        return sum(map(len, self.pages.values()))


class Log:
    """The write notices for the latest intervals of every node.

    Parameters
    ----------
    max_intervals
        Maximum number of intervals to keep per node.
    max_runs
        Maximum number of runs of pages to keep for all nodes together.  The latest interval of a node is kept
        even if it has more runs.
    """

    def __init__(self, max_intervals: int = LOG_INTERVALS, max_runs: int = LOG_RUNS) -> None:
        self._max_intervals = max_intervals
        self._max_runs = max_runs
        #: Node -> its intervals after `_floor`, up to `known`, in order.
        self._kept: dict[int, deque[Interval]] = {}
        #: Node -> its latest interval whose notices have been forgotten or never arrived.
        self._floor: dict[int, int] = {}
        self.runs = 0

    def known(self, node: int) -> int:
        """Return the number of a node's latest known interval."""
        kept = self._kept.get(node)
        return kept[-1].number if kept else self._floor.get(node, 0)

    def learn(self, intervals: Iterable[Interval]) -> None:
        """Add new intervals; those of one node must be in ascending order."""
        for interval in intervals:
            node, known = interval.node, self.known(interval.node)
            if interval.number <= known:
                continue
            kept = self._kept.setdefault(node, deque())
            if interval.number != known + 1:  # the sender has forgotten the ones in between
                self._forget(node, len(kept))
                self._floor[node] = interval.number - 1
            kept.append(interval)
            self.runs += interval.size
            self._trim(node)
        self._trim_runs()

    def skip(self, time: Time) -> None:
        """Forget the notices up to `time`, because every copy that they could name has been invalidated."""
        for node, number in enumerate(time):
            if number > self.known(node):
                self._forget(node, len(self._kept.get(node, ())))
                self._floor[node] = number

    def since(self, have: Time, upto: Time) -> list[Interval]:
        """Return the known intervals after `have`, up to `upto`."""
        found: list[Interval] = []
        for node, last in enumerate(upto):
            first = at(have, node)
            if last > first and (kept := self._kept.get(node)):
                oldest = kept[0].number
                found += [
                    kept[n - oldest] for n in range(max(first + 1, oldest), min(last, kept[-1].number) + 1)
                ]
        return found

    def is_complete(self, have: Time, upto: Time) -> bool:
        """Return whether all intervals after `have`, up to `upto`, are known."""
        for node, last in enumerate(upto):
            first = at(have, node)
            if last > first and (first < self._floor.get(node, 0) or last > self.known(node)):
                return False
        return True

    def _trim(self, node: int) -> None:
        kept = self._kept[node]
        writers = len(self._kept)
        most = self._max_intervals
        if writers > _FEW_WRITERS:
            most = max(1, most * _FEW_WRITERS // writers)
        if len(kept) > most:
            self._forget(node, len(kept) - most)
        if self.runs > self._max_runs and writers <= _FEW_WRITERS:  # otherwise, once for each message
            self._trim_runs()

    def _trim_runs(self) -> None:
        """Forget the oldest intervals of the nodes that have the most, until the runs fit."""
        if self.runs <= self._max_runs:
            return
        longest = sorted((-len(kept), -node) for node, kept in self._kept.items())
        while self.runs > self._max_runs and len(self._kept[node := -longest[0][1]]) > 1:
            self._forget(node, 1)
            heapq.heapreplace(longest, (-len(self._kept[node]), -node))

    def _forget(self, node: int, count: int) -> None:
        kept = self._kept.get(node)
        for _ in range(count):
            assert kept is not None
            interval = kept.popleft()
            self.runs -= interval.size
            self._floor[node] = interval.number


def encode(intervals: list[Interval]) -> bytes:
    """Encode intervals as little-endian bytes.  Notices are pairs of page and count, 32 bits each."""
    parts: list[bytes] = []
    for interval in intervals:
        parts.append(_HEAD.pack(interval.node, len(interval.pages), interval.number))
        for region, runs in interval.pages.items():
            parts.append(_PART.pack(region, len(runs)))
            parts.append(runs.astype("<u4").tobytes())
    return b"".join(parts)


def decode(data: memoryview) -> list[Interval]:
    """Decode the output of `encode`.

    Raises
    ------
    WireError
        A length or value is invalid.
    """
    intervals: list[Interval] = []
    position = 0
    while position < len(data):
        if len(data) - position < _HEAD.size:
            raise WireError(f"malformed write notices: an interval's header is truncated at byte {position}")
        node, regions, number = _HEAD.unpack_from(data, position)
        position += _HEAD.size
        if node >= MAX_NODES or not number:
            raise WireError(f"malformed write notices: invalid interval {number} of node {node}")
        pages: dict[int, Runs] = {}
        for _ in range(regions):
            region, position, runs = _decode_part(data, position)
            pages[region] = runs
        intervals.append(Interval(node, number, pages))
    return intervals


def _decode_part(data: memoryview, position: int) -> tuple[int, int, Runs]:
    if len(data) - position < _PART.size:
        raise WireError(f"malformed write notices: a region's header is truncated at byte {position}")
    region, count = _PART.unpack_from(data, position)
    position += _PART.size
    if count * _ROW_BYTES > len(data) - position:
        raise WireError(f"malformed write notices: region {region} has fewer than the declared {count} runs")
    rows = np.frombuffer(data, "<u4", 2 * count, position).reshape(count, 2).astype(np.int64)
    if 0 in rows[:, 1].tolist() or (count > 1 and (rows[1:, 0] <= rows[:-1, 0] + rows[:-1, 1]).any()):
        raise WireError(f"malformed write notices: the runs of region {region} are not ascending")
    return region, position + count * _ROW_BYTES, rows
