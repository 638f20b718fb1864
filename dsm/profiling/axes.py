"""Finds the axis along which ranks divide an array.

Faults map many pages on a guess, but the address of a fault is an element that the rank has really used.
So the sampled faults of a line are points in the array, each with a rank.  An axis is divided if it separates
the ranks' points.
"""

from __future__ import annotations

import math
import statistics
from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from dsm.profiling.costs import SiteCost
from dsm.protocol.wire.monitoring.profile import KEY_BITS, ArrayRecording

#: Fewer points may be apart by chance.
_MIN_POINTS, _MIN_RANK_POINTS = 16, 4
#: This share of the points may lie in another rank's part, as the borders of a stencil do.
_STRAY_SHARE = 0.15


class _Point(NamedTuple):
    rank: int
    node: int
    #: In the order of `memory_axes`.
    position: tuple[int, ...]


class Division(NamedTuple):
    """How the ranks of one line divide an array."""

    axis: int
    #: False for the axis that varies slowest in memory.
    is_inner: bool
    #: True if each rank has one range of indices.
    has_blocks: bool
    #: The node of each index that a rank has used.
    nodes: dict[int, int]


def memory_axes(array: ArrayRecording) -> list[int]:
    """Return the axes, from the one that varies slowest in memory to the fastest."""
    return sorted(range(len(array.shape or ())), reverse=array.order == "F")


def stride_of(array: ArrayRecording, axis: int) -> int:
    """Return the bytes between two indices of an axis.  With aligned rows, only the first one is right."""
    assert array.shape
    axes = memory_axes(array)
    return array.nbytes // max(1, math.prod(array.shape[it] for it in axes[: axes.index(axis) + 1]))


def written_division(cost: SiteCost, array: ArrayRecording) -> Division | None:
    """Return how the writes of a site divide an array."""
    return _divide(_points(cost, array, are_writes=True), array, None)


def read_division(cost: SiteCost, array: ArrayRecording, besides: int | None = None) -> Division | None:
    """Return how the reads of a site divide an array.

    A rank faults only on what other ranks have written, so reads may also seem to divide the writers' axis.
    """
    return _divide(_points(cost, array, are_writes=False), array, besides)


def _divide(points: Sequence[_Point], array: ArrayRecording, besides: int | None) -> Division | None:
    if not (array.shape and _suffice(points)):
        return None
    for depth, axis in enumerate(memory_axes(array)):
        has_blocks = _has_blocks(points, depth) and _spans(points, depth, array.shape[axis])
        # If ranks take rows in turn, their pages begin in different columns, but no row has two ranks.
        if axis != besides and (
            has_blocks or (depth and _has_owners(points, depth) and _shares_rows(points))
        ):
            return Division(axis, depth > 0, has_blocks, {it.position[depth]: it.node for it in points})
    return None


def _points(cost: SiteCost, array: ArrayRecording, are_writes: bool) -> list[_Point]:
    if not (array.is_array and array.shape and array.nbytes) or array.has_aligned_rows:
        return []
    steps = [(max(1, stride_of(array, axis)), array.shape[axis]) for axis in memory_axes(array)]
    points = []
    for recording, total in cost.parts:
        for page in total.pages:
            offset = page.key % (1 << KEY_BITS) * array.page_size
            offset += page.first_written if are_writes else page.first_read
            if (page.writes if are_writes else page.faults - page.writes) and offset < array.nbytes:
                position = tuple(offset // stride % size for stride, size in steps)
                points.append(_Point(total.rank, recording.node, position))
    return points


def _by_rank(points: Sequence[_Point], depth: int) -> dict[int, list[int]]:
    indices = defaultdict(list)
    for it in points:
        indices[it.rank].append(it.position[depth])
    return indices


def _by_index(points: Sequence[_Point], depth: int) -> list[list[int]]:
    """Return the ranks at each index that has several points."""
    ranks = defaultdict(list)
    for it in points:
        ranks[it.position[depth]].append(it.rank)
    return [it for it in ranks.values() if len(it) > 1]


def _suffice(points: Sequence[_Point]) -> bool:
    ranks = {rank for rank, it in _by_rank(points, 0).items() if len(it) >= _MIN_RANK_POINTS}
    return len(points) >= _MIN_POINTS and len({it.node for it in points if it.rank in ranks}) > 1


def _has_blocks(points: Sequence[_Point], depth: int) -> bool:
    """Return whether sorting the points by an index also sorts them by rank, in some order of the ranks."""
    order = {rank: (statistics.median(it), rank) for rank, it in _by_rank(points, depth).items()}
    ranks = sorted((it.rank for it in points), key=order.__getitem__)
    places = {rank: place for place, rank in enumerate(ranks)}
    by_index = sorted(points, key=lambda it: (it.position[depth], -places[it.rank]))  # a tie counts as stray
    strays = sum(it.rank != rank for it, rank in zip(by_index, ranks, strict=True))
    fewest = len(points) - max(map(len, _by_rank(points, depth).values()))  # if one rank has most points
    return strays <= 2 * _STRAY_SHARE * min(fewest, len(points) / 2)


def _spans(points: Sequence[_Point], depth: int, size: int) -> bool:
    """Return whether blocks reach far into an axis and, for an inner one, appear in many rows."""
    middles = [statistics.median(it) for it in _by_rank(points, depth).values()]
    rows = {(it.rank, it.position[:depth]) for it in points}
    return 4 * max(middles) >= size - 1 and (not depth or len(rows) >= 2 * len(middles))


def _has_owners(points: Sequence[_Point], depth: int) -> bool:
    """Return whether indices recur, but each with only one rank."""
    repeated = _by_index(points, depth)
    count = sum(map(len, repeated))
    return (
        count >= _MIN_POINTS and sum(len(it) for it in repeated if len(set(it)) > 1) <= _STRAY_SHARE * count
    )


def _shares_rows(points: Sequence[_Point]) -> bool:
    return sum(len(it) for it in _by_index(points, 0) if len(set(it)) > 1) > _STRAY_SHARE * len(points)
