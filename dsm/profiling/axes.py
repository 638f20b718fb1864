"""Finds the axes along which ranks divide an array.

Faults map many pages on a guess, but the address of a fault is an element that the rank has really used.
So the sampled faults of a line are points in the array, each with a rank.  An axis is divided if it separates
the ranks' points.  In a grid of blocks, no axis separates all ranks: one axis cuts them into *bands*, and
others cut each band further.
"""

import math
import statistics
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from dsm.profiling.costs import SiteCost
from dsm.protocol.wire.monitoring.profile import KEY_BITS, ArrayRecording

#: Fewer points may be apart by chance.
_MIN_POINTS, _MIN_RANK_POINTS = 16, 4
#: This share of the points may lie in another rank's part, as the borders of a stencil do.
_STRAY_SHARE = 0.15
#: Bands of an inner axis need points in this many rows.  Fewer rows may be the border of an outer axis.
_MIN_BAND_ROWS = 4


class _Point(NamedTuple):
    rank: int
    node: int
    #: In the order of `memory_axes`.
    position: tuple[int, ...]


class _Cut(NamedTuple):
    """How one axis separates some of the ranks."""

    depth: int
    has_blocks: bool
    bands: list[list[_Point]]


class Division(NamedTuple):
    """How the ranks of one line divide an array."""

    #: In a grid, the fastest axis that separates nodes, because it makes them share the most pages.
    axis: int
    #: False for the axis that varies slowest in memory.
    is_inner: bool
    #: True if each rank has one range of indices.
    has_blocks: bool
    #: The node of each index that a rank has used.  In a grid, these are the nodes of one row of blocks.
    nodes: dict[int, int]
    #: All divided axes, in the order of `memory_axes`.
    axes: tuple[int, ...]


def memory_axes(array: ArrayRecording) -> list[int]:
    """Return the axes, from the one that varies slowest in memory to the fastest."""
    return sorted(range(len(array.shape or ())), reverse=array.order == "F")


def stride_of(array: ArrayRecording, axis: int) -> int:
    """Return the bytes between two indices of an axis.  With aligned rows, only the first one is right."""
    assert array.shape
    axes = memory_axes(array)
    return array.nbytes // max(1, math.prod(array.shape[it] for it in axes[: axes.index(axis) + 1]))


def written_division(cost: SiteCost, array: ArrayRecording) -> Division | None:
    """Return how the writes of a site divide an array.

    A read can make a page writable, so some blocks of a grid may appear only in the site's reads.
    """
    writes = _points(cost, array, are_writes=True)
    if not (division := _divide(writes, array, ())):
        return None
    known = {part[0].rank for part in _sampled_ranks(writes)}
    reads = [it for it in _points(cost, array, are_writes=False) if it.rank not in known]
    grid = _divide_grid(writes + reads, array) if reads else None
    return grid if grid and set(grid.axes) > set(division.axes) else division


def read_division(cost: SiteCost, array: ArrayRecording, besides: Sequence[int] = ()) -> Division | None:
    """Return how the reads of a site divide an array.

    A rank faults only on what other ranks have written, so reads may also seem to divide the writers' axes.
    """
    return _divide(_points(cost, array, are_writes=False), array, besides)


def _divide(points: Sequence[_Point], array: ArrayRecording, besides: Sequence[int]) -> Division | None:
    if not (array.shape and _suffice(points)):
        return None
    # A grid comes first, because its small blocks could pass for the strays of a single axis.
    if not besides and (grid := _divide_grid(points, array)):
        return grid
    for depth, axis in enumerate(memory_axes(array)):
        has_blocks = _has_blocks(points, depth) and _spans(points, depth, array.shape[axis])
        if axis not in besides and (has_blocks or _is_interleaved(points, depth)):
            return Division(axis, depth > 0, has_blocks, _nodes_by_index(points, depth), (axis,))
    return None


def _divide_grid(points: Sequence[_Point], array: ArrayRecording) -> Division | None:
    """Return a division along several axes, if an inner one separates nodes."""
    ranks = _sampled_ranks(points)
    cuts = list(_find_cuts(ranks))
    depths = sorted({it.depth for it in cuts})
    costly = [it for it in cuts if it.depth and _separates_nodes(it)]
    if len(depths) < 2 or not costly:
        return None
    cut = max(costly, key=lambda it: (it.depth, len(it.bands)))
    if len(_find_bands(ranks, cut.depth)) == len(ranks):
        return None  # this axis suffices, and the samples are apart in the others by chance
    axes = memory_axes(array)
    if cut.has_blocks:
        nodes = {min(it.position[cut.depth] for it in band): band[0].node for band in cut.bands}
    else:
        nodes = _nodes_by_index(_join(cut.bands), cut.depth)
    return Division(axes[cut.depth], True, cut.has_blocks, nodes, tuple(axes[it] for it in depths))


def _find_cuts(ranks: list[list[_Point]]) -> Iterator[_Cut]:
    """Cut the ranks along the slowest axis that separates any, and then each band in the same way."""
    pending = [ranks]
    while pending:
        group = pending.pop()
        points = _join(group)
        if len(group) < 2 or len(points) < _MIN_POINTS:
            continue
        for depth in range(len(points[0].position)):
            bands = _find_bands(group, depth)
            joined = [_join(it) for it in bands]
            if len(bands) > 1 and (not depth or all(_has_many_rows(it, depth) for it in joined)):
                yield _Cut(depth, True, joined)
                pending += reversed(bands)
                break
            if len(bands) == 1 and _is_interleaved(points, depth):
                yield _Cut(depth, False, group)
                break


def _find_bands(ranks: list[list[_Point]], depth: int) -> list[list[list[_Point]]]:
    """Group the ranks whose ranges of an axis overlap, in the order of the axis."""
    bands: list[list[list[_Point]]] = []
    end = -math.inf
    for (low, high), points in sorted((_core_range(it, depth), it) for it in ranks):
        if low > end:
            bands.append([])
        bands[-1].append(points)
        end = max(end, high)
    return bands


def _core_range(points: Sequence[_Point], depth: int) -> tuple[float, float]:
    """Return a rank's range of an axis without its strays, and without a border that may have many points."""
    indices = sorted(it.position[depth] for it in points)
    strays = int(_STRAY_SHARE / 2 * len(indices))
    low, high = indices[strays], indices[-1 - strays]
    border = _STRAY_SHARE / 2 * (high - low)
    return low + border, high - border


def _has_many_rows(points: Sequence[_Point], depth: int) -> bool:
    return len({it.position[:depth] for it in points}) >= _MIN_BAND_ROWS


def _separates_nodes(cut: _Cut) -> bool:
    """Ranks on one node share its pages for free."""
    return len({frozenset(it.node for it in band) for band in cut.bands}) > 1


def _join(parts: Sequence[Sequence[_Point]]) -> list[_Point]:
    return [it for part in parts for it in part]


def _split_by_rank(points: Sequence[_Point]) -> list[list[_Point]]:
    parts = defaultdict(list)
    for it in points:
        parts[it.rank].append(it)
    return list(parts.values())


def _sampled_ranks(points: Sequence[_Point]) -> list[list[_Point]]:
    """Return the points of each rank that has enough to show its part."""
    return [it for it in _split_by_rank(points) if len(it) >= _MIN_RANK_POINTS]


def _nodes_by_index(points: Sequence[_Point], depth: int) -> dict[int, int]:
    return {it.position[depth]: it.node for it in points}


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
    return {part[0].rank: [it.position[depth] for it in part] for part in _split_by_rank(points)}


def _by_index(points: Sequence[_Point], depth: int) -> list[list[int]]:
    """Return the ranks at each index that has several points."""
    ranks = defaultdict(list)
    for it in points:
        ranks[it.position[depth]].append(it.rank)
    return [it for it in ranks.values() if len(it) > 1]


def _suffice(points: Sequence[_Point]) -> bool:
    return len(points) >= _MIN_POINTS and len({it.node for it in _join(_sampled_ranks(points))}) > 1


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


def _is_interleaved(points: Sequence[_Point], depth: int) -> bool:
    """Return whether ranks take the indices of an inner axis in turn."""
    # If ranks take rows in turn, their pages begin in different columns, but no row has two ranks.
    return depth > 0 and _has_owners(points, depth) and _shares_rows(points)


def _has_owners(points: Sequence[_Point], depth: int) -> bool:
    """Return whether indices recur, but each with only one rank."""
    repeated = _by_index(points, depth)
    count = sum(map(len, repeated))
    return (
        count >= _MIN_POINTS and sum(len(it) for it in repeated if len(set(it)) > 1) <= _STRAY_SHARE * count
    )


def _shares_rows(points: Sequence[_Point]) -> bool:
    return sum(len(it) for it in _by_index(points, 0) if len(set(it)) > 1) > _STRAY_SHARE * len(points)
