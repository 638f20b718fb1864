"""A node's *branch* of a tree barrier: which threads it expects, and its parent and children."""

from collections.abc import Iterable, Iterator
from enum import IntEnum
from typing import Annotated

import msgspec

from dsm.base.limits import BARRIER_FANOUT, MAX_NODES, MAX_TREE_PARTIES, MAX_WORKERS_PER_NODE
from dsm.protocol.sync.queue import NO_NODE
from dsm.protocol.wire.calls import Parties

_Node = Annotated[int, msgspec.Meta(ge=NO_NODE, lt=MAX_NODES)]
_Count = Annotated[int, msgspec.Meta(ge=0, le=MAX_TREE_PARTIES)]
_Worker = Annotated[int, msgspec.Meta(ge=0, lt=MAX_WORKERS_PER_NODE)]


class Route(IntEnum):
    """Where a node is, as seen from another in the same tree.  Add a child's position to `CHILD`."""

    NO_PARTY = 0
    PARENT = 1
    SELF = 2
    CHILD = 3


class Branch(msgspec.Struct, array_like=True):
    """One node's part in a tree barrier."""

    #: Whether each round needs a memory release and acquire.
    is_fenced: bool
    #: The number of threads that arrive on this node.
    quota: _Count = 0
    #: The workers of these threads, and the operand with which they call BARRIER_WAIT.
    workers: dict[_Worker, Parties] = {}
    parent: _Node = NO_NODE
    #: Child -> the number of parties in its subtree.
    children: Annotated[dict[_Node, _Count], msgspec.Meta(max_length=BARRIER_FANOUT)] = {}
    #: If the rounds replace the acknowledgements of updates: the `Route` to each node, by its number.
    routes: Annotated[bytes, msgspec.Meta(max_length=MAX_NODES)] = b""

    @property
    def total(self) -> int:
        """The number of parties in this node's subtree."""
        return self.quota + sum(self.children.values())

    @property
    def is_local(self) -> bool:
        """Whether the workers complete rounds without their manager."""
        return self.parent == NO_NODE and not self.children and not self.is_fenced


def make_branches(
    home: int, parties: Iterable[tuple[int, int, Parties]], is_fenced: bool
) -> dict[int, Branch]:
    """Return the branch of each node, given the node, worker and operand of each party.

    The home is the root of the tree, unless the branch is local.  The nodes are listed in preorder, which is
    also the order of their parties in the tree's messages.
    """
    branches: dict[int, Branch] = {}
    for node, worker, kind in parties:
        branch = branches.setdefault(node, Branch(is_fenced))
        branch.quota += 1
        branch.workers[worker] = kind
    if len(branches) > 1 or is_fenced:
        branches = {home: Branch(is_fenced)} | branches
        _connect(branches, *branches)
    return branches


def _subtree_sizes(nodes: int) -> Iterator[int]:
    """Divide the nodes below a root as in a complete tree, in which the fewest nodes pass messages on."""
    least, most = 0, 1
    while most * BARRIER_FANOUT < nodes:
        least, most = most, most * BARRIER_FANOUT + 1
    spare = nodes - least * BARRIER_FANOUT
    for _ in range(min(nodes, BARRIER_FANOUT)):
        extra = min(spare, most - least)
        spare -= extra
        yield least + extra


def _connect(branches: dict[int, Branch], root: int, *others: int) -> None:
    start = 0
    for size in _subtree_sizes(len(others)):
        child = others[start]
        _connect(branches, *others[start : start + size])
        start += size
        branches[child].parent = root
        branches[root].children[child] = branches[child].total


def add_routes(branches: dict[int, Branch]) -> None:
    """Tell each node of a tree how deliveries reach the nodes that have parties."""
    upwards = bytearray(max(branches) + 1)
    for node, branch in branches.items():
        upwards[node] = Route.PARENT if branch.quota else Route.NO_PARTY
    routes = {node: upwards.copy() for node in branches}
    for node in (node for node, branch in branches.items() if branch.quota):
        routes[node][node], child = Route.SELF, node
        while (parent := branches[child].parent) != NO_NODE:
            routes[parent][node], child = Route.CHILD + list(branches[parent].children).index(child), parent
    for node, branch in branches.items():
        branch.routes = bytes(routes[node])
