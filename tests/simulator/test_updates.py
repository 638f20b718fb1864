"""The update protocol under random programs, and the messages of a stencil in large clusters."""

import functools
from collections import Counter
from contextlib import closing
from dataclasses import replace

import pytest

from dsm._native import lib
from dsm.base.limits import BARRIER_FANOUT
from dsm.protocol.coherence.page_table.copysets import node_set
from dsm.protocol.wire.header import Family, pack
from dsm.protocol.wire.updates import UpdateKind
from helpers.matrix import repeats
from simulator import report, run_seed
from simulator.runner import MODELS
from simulator.updates.cluster import UpdateCluster
from simulator.updates.node import Node
from simulator.updates.program import STYLES, Program, Step

PARTS = MODELS["updates"].parts
PAGE_BYTES = 4096
WANTS_ACK, ENDS_ROUND = 1, 2
#: The steps in which the nodes of a stencil subscribe, acknowledge updates and wake their dormant copies.
WARM_UP = 12


def check_seeds(seeds, **options):
    """Return what the failures of these seeds have hit."""
    tally = Counter()
    for seed in seeds:
        outcome = run_seed(seed, model="updates", **options)
        assert outcome.ok, report(outcome)
        tally.update(outcome.faults)
    return tally


@pytest.mark.parametrize("style", dict.fromkeys(STYLES))
def test_no_copy_misses_a_released_store(style):
    check_seeds(range(4), parts=replace(PARTS, style=style), faults="none")


def test_every_wait_ends_although_nodes_crash():
    assert check_seeds(range(15), faults="all")["a node"] >= 10


def test_many_seeds_pass():
    check_seeds(range(100, 100 + repeats(750)))


def test_a_seed_determines_the_run():
    assert run_seed(3, model="updates").digest == run_seed(3, model="updates").digest


def test_the_answer_for_an_earlier_cancelled_round_does_not_end_a_later_one():
    program = Program({0: [[]], 1: [[]]}, (0, 1))
    with closing(Node(0, program, is_eager=True)) as node:

        def receive(kind, flags=0, request=0):
            header = pack(Family.UPDATES, kind, flags, 0, 0, 0, 0, 0, request, 0, 0)
            node.apply(("receive", 1, (0, 0), "on_update", header, b""))

        def cancel(round):
            node.updates.latest_round[0] = round
            lib.dsm_round_begin(node.updates.native, node_set((0, 1)))
            node.apply(("end_counting",))

        node.end_counting = lambda: node.updates.end_counting(lambda: None)
        receive(UpdateKind.UPDATE, WANTS_ACK)
        cancel(1)
        receive(UpdateKind.UPDATE, ENDS_ROUND, 1)
        cancel(2)
        receive(UpdateKind.PONG, request=1)
        assert node.updates.status.is_in_round
        receive(UpdateKind.PONG, request=2)
        assert not node.updates.status.is_in_round


def stencil_step(node, nodes, number):
    """Read the neighbours' pages of one grid, and write to this node's page of the other."""
    old, new = 1 + number % 2, 2 - number % 2
    neighbours = [it for it in (node - 1, node + 1) if number and 0 <= it < nodes]
    loads = [Step("load", old, it * PAGE_BYTES, value=number) for it in neighbours]
    return [*loads, Step("store", new, node * PAGE_BYTES, value=number + 1), Step("barrier")]


@functools.cache
def steady_step(nodes):
    """Return the traffic of one step of a stencil, and each node's neighbours in the barrier's tree."""
    numbers = tuple(range(nodes))
    with closing(UpdateCluster(0, parts=PARTS)) as cluster:
        cluster.start(Program({it: [[]] for it in numbers}, numbers, regions=2, pages=nodes, has_races=True))
        for step in range(WARM_UP + 1):
            cluster.traffic.clear()
            cluster.run_steps({it: stencil_step(it, nodes, step) for it in numbers})
        assert not any(node.unfinished() for node in cluster.nodes.values())
        branches = {number: node.barrier.branch for number, node in cluster.nodes.items()}
    tree = {number: {parent, *children} & set(numbers) for number, (parent, children, _) in branches.items()}
    return cluster.traffic, tree


@pytest.mark.parametrize("nodes", [64, 256])
@pytest.mark.timeout(300)  # it computes for up to a minute
def test_a_steady_step_sends_one_message_to_each_neighbour_besides_the_barrier(nodes):
    traffic, tree = steady_step(nodes)
    for node in range(nodes):
        neighbours = {node - 1, node + 1} & set(range(nodes))
        assert traffic[node] == Counter(2 * [*neighbours, *tree[node]])  # one message each way


def test_the_busiest_node_of_a_steady_step_has_no_more_messages_in_a_larger_cluster():
    few, many = (max(it.total() for it in steady_step(nodes)[0].values()) for nodes in (64, 256))
    assert few == many == 2 * (2 + 1 + BARRIER_FANOUT)
