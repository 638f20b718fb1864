"""Schedules for the large values of collective operations: which rank sends what to which, in which order.

The ranks of each node form a binomial tree.  The roots of these trees form a butterfly, in which pairs
send and receive at the same time.  A butterfly needs a power of two, so some roots become children of
their neighbours.  In a job on one node, all ranks count as roots.

A schedule depends only on which ranks share a node, so reductions are reproducible.
"""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

_NOTHING = slice(0, 0)


class Neighbour(NamedTuple):
    """A rank to exchange data with, and the ranks whose values arrive through it."""

    rank: int
    behind: tuple[int, ...]


class TreePlace(NamedTuple):
    """One rank's neighbours, in the order in which it hears from them."""

    rank: int
    children: list[Neighbour]
    #: The partners of a root, or the parent of any other rank.
    partners: list[Neighbour]
    is_root: bool


class ReduceStep(NamedTuple):
    """Send some items of the array to `peer` while receiving others."""

    peer: int
    send: slice
    receive: slice
    #: True to combine the received items with this rank's; False if they are final.
    combines: bool


class GatherStep(NamedTuple):
    """Send the objects of some ranks to `peer` while receiving those of others."""

    peer: int
    send: list[int]
    receive: list[int]


def place_of(rank: int, nodes: Mapping[int, int]) -> TreePlace:
    """Return a rank's place, given the node of every rank."""
    by_node: dict[int, list[int]] = {}
    for each in sorted(nodes):
        by_node.setdefault(nodes[each], []).append(each)
    groups = list(by_node.values()) if len(by_node) > 1 else [[each] for each in sorted(nodes)]
    children, partners = [], []

    def join(upper: list[int], lower: list[int]) -> list[int]:
        """Make the root of one tree a child of the other's root.  A tree lists its root first."""
        if upper[0] == rank:
            children.append(Neighbour(lower[0], tuple(lower)))
        elif lower[0] == rank:
            partners.append(Neighbour(upper[0], tuple(nodes.keys() - lower)))
        return upper + lower

    def grow(ranks: list[int]) -> list[int]:
        half = (len(ranks) + 1) // 2
        return join(grow(ranks[:half]), grow(ranks[half:])) if len(ranks) > 1 else ranks

    trees = [grow(group) for group in groups]
    levels = len(trees).bit_length() - 1
    for surplus in range(len(trees) - (1 << levels)):
        trees[surplus] = join(trees[surplus], trees.pop(surplus + 1))
    if partners:
        return TreePlace(rank, children, partners, is_root=False)
    position = [tree[0] for tree in trees].index(rank)
    for level in range(levels):
        other = position ^ 1 << level
        half = trees[other >> level << level :][: 1 << level]
        partners.append(Neighbour(trees[other][0], tuple(each for tree in half for each in tree)))
    return TreePlace(rank, children, partners, is_root=True)


def reduce_steps(place: TreePlace, items: int) -> Iterator[ReduceStep]:
    """Reduce an array.  The roots halve it recursively, so one rank computes each item of the result."""
    whole = slice(0, items)
    for child in place.children:
        yield ReduceStep(child.rank, _NOTHING, whole, combines=True)
    kept, way_back = whole, []
    for partner in place.partners:
        middle = (kept.start + kept.stop) // 2
        lower, upper = slice(kept.start, middle), slice(middle, kept.stop)
        if not place.is_root:
            kept, given = _NOTHING, whole
        else:
            kept, given = (lower, upper) if place.rank < partner.rank else (upper, lower)
        yield ReduceStep(partner.rank, given, kept, combines=True)
        way_back.append(ReduceStep(partner.rank, kept, given, combines=False))
    yield from reversed(way_back)
    for child in reversed(place.children):
        yield ReduceStep(child.rank, whole, _NOTHING, combines=False)


def gather_steps(place: TreePlace, senders: set[int]) -> Iterator[GatherStep]:
    """Bring the objects of `senders` to all ranks.  No rank receives an object twice."""
    known = senders & {place.rank}
    for child in place.children:
        yield GatherStep(child.rank, [], new := sorted(senders.intersection(child.behind)))
        known.update(new)
    for partner in place.partners:
        new = sorted(senders.intersection(partner.behind))
        if place.is_root:
            yield GatherStep(partner.rank, sorted(known), new)
        else:
            yield GatherStep(partner.rank, sorted(known), [])
            yield GatherStep(partner.rank, [], new)
        known.update(new)
    for child in reversed(place.children):
        yield GatherStep(child.rank, sorted(senders.difference(child.behind)), [])
