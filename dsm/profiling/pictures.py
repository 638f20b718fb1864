"""Combines the nodes' bitmaps of an array into the parts that the report draws."""

import itertools
from collections.abc import Iterable, Mapping

import msgspec
import numpy as np

from dsm.profiling.axes import Division, written_division
from dsm.profiling.costs import SiteCost
from dsm.protocol.wire.monitoring.profile import USAGE_CELLS, ArrayRecording

_MAX_NAMED_NODES = 8


class Part(msgspec.Struct, array_like=True):
    """Adjacent cells that the same `count` nodes used.  `nodes` lists the first few."""

    #: Fractions of the array in the order of its memory, or of an axis.
    start: float
    end: float
    count: int
    nodes: list[int]


class Picture(msgspec.Struct):
    """The parts of an array that any node has written, and those that any node has read."""

    shape: tuple[int, ...] | None
    order: str
    nbytes: int
    pages: int
    cells: int
    consistency: str
    written: list[Part]
    read: list[Part]
    #: An inner axis that the writers divide, which pages cannot show, and the writer of each part of it.
    axis: int | None = None
    divided: list[Part] = []


def picture_of(by_node: Mapping[int, ArrayRecording], costs: Iterable[SiteCost]) -> Picture | None:
    """Return the picture of an array with these sites, or None for a heap, an arena or an empty array."""
    array = max(by_node.values(), key=lambda it: it.pages)
    if not (array.is_array and array.pages and array.nbytes):
        return None
    # A program can destroy an array and reuse its name for one of another size.
    same = {node: it for node, it in sorted(by_node.items()) if it.pages == array.pages}
    cells = min(array.pages, USAGE_CELLS)
    # The array may end inside its last page.  Page sizes are powers of two.
    page_size = 1 << ((array.nbytes - 1) // array.pages).bit_length()
    first_pages = np.ceil(np.arange(cells + 1) * (array.pages / cells))
    edges = np.minimum(1, first_pages * page_size / array.nbytes).tolist()
    written = _parts({node: it.written for node, it in same.items()}, edges)
    read = _parts({node: it.read for node, it in same.items()}, edges)
    picture = Picture(
        array.shape, array.order, array.nbytes, array.pages, cells, array.consistency, written, read
    )
    divisions = (written_division(it, array) for it in sorted(costs, key=lambda it: -it.seconds))
    if array.shape and (division := next((it for it in divisions if it and it.is_inner), None)):
        picture.axis, picture.divided = division.axis, _axis_parts(division, array.shape[division.axis])
    return picture


def _axis_parts(division: Division, size: int) -> list[Part]:
    """Each node's part reaches from its first sampled index to that of the next node."""
    runs = itertools.groupby(sorted(division.nodes.items()), key=lambda it: it[1])
    starts, nodes = zip(*(next(run) for _, run in runs), strict=True)
    edges = itertools.pairwise([0, *starts[1:], size])
    return [
        Part(start / size, end / size, 1, [node]) for (start, end), node in zip(edges, nodes, strict=True)
    ]


def _parts(bitmaps: Mapping[int, bytes], edges: list[float]) -> list[Part]:
    nodes, cells = np.array(list(bitmaps)), len(edges) - 1
    packed = np.frombuffer(b"".join(it.ljust(USAGE_CELLS // 8, b"\0") for it in bitmaps.values()), np.uint8)
    used = np.unpackbits(packed.reshape(len(nodes), -1), axis=1, count=cells, bitorder="little").view(bool)
    changes = np.flatnonzero(np.diff(used).any(axis=0)) + 1
    return [
        Part(edges[start], edges[end], len(users), users[:_MAX_NAMED_NODES].tolist())
        for start, end in itertools.pairwise([0, *changes.tolist(), cells])
        if len(users := nodes[used[:, start]])
    ]
