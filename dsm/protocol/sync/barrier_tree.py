"""Plans of tree barriers: which threads each node expects, and its place in the tree of nodes."""

from __future__ import annotations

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


class BarrierPlan(msgspec.Struct, array_like=True):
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


def make_plans(
    home: int, parties: Iterable[tuple[int, int, Parties]], is_fenced: bool
) -> dict[int, BarrierPlan]:
    """Return the plan of each node, given the node, worker and operand of each party.

    The home is the root of the tree, unless the plan is local.  The nodes are listed in preorder, which is
    also the order of their parties in the tree's messages.
    """
    plans: dict[int, BarrierPlan] = {}
    for node, worker, kind in parties:
        plan = plans.setdefault(node, BarrierPlan(is_fenced))
        plan.quota += 1
        plan.workers[worker] = kind
    if len(plans) > 1 or is_fenced:
        plans = {home: BarrierPlan(is_fenced)} | plans
        _connect(plans, *plans)
    return plans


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


def _connect(plans: dict[int, BarrierPlan], root: int, *others: int) -> None:
    start = 0
    for size in _subtree_sizes(len(others)):
        child = others[start]
        _connect(plans, *others[start : start + size])
        start += size
        plans[child].parent = root
        plans[root].children[child] = plans[child].total


def add_routes(plans: dict[int, BarrierPlan]) -> None:
    """Tell each node of a tree how deliveries reach the nodes that have parties."""
    upwards = bytearray(max(plans) + 1)
    for node, plan in plans.items():
        upwards[node] = Route.PARENT if plan.quota else Route.NO_PARTY
    routes = {node: upwards.copy() for node in plans}
    for node in (node for node, plan in plans.items() if plan.quota):
        routes[node][node], child = Route.SELF, node
        while (parent := plans[child].parent) != NO_NODE:
            routes[parent][node], child = Route.CHILD + list(plans[parent].children).index(child), parent
    for node, plan in plans.items():
        plan.routes = bytes(routes[node])
