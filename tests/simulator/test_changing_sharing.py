"""The bytes of the update protocol while readers and writers change, against the best choice in hindsight."""

from collections import Counter
from contextlib import closing
from random import Random

import pytest

from dsm.protocol.wire.updates import UpdateKind
from helpers.matrix import repeats
from simulator.runner import MODELS
from simulator.updates.cluster import UpdateCluster
from simulator.updates.program import Migrating, Program, Step, random_program

PARTS = MODELS["updates"].parts
NODES = tuple(range(4))
#: Each test comes after at most four times the updates of the previous one, and two more end a subscription.
FACTOR = 4


def sent_bytes(seed, page_bytes, steps):
    """Run steps of (writer, the bytes that it changes, readers) on one page; return the bytes by kind."""
    with closing(UpdateCluster(seed, parts=PARTS)) as cluster:
        cluster.start(Program({it: [[]] for it in NODES}, NODES, page_size=page_bytes, is_warm=True))
        for number, (writer, changed, readers) in enumerate(steps):
            value, barrier = 1 + number % 250, [Step("barrier")]
            store, load = [Step("store", count=changed, value=value)], [Step("load", value=value)]
            cluster.run_steps(
                {it: store * (it == writer) + barrier + load * (it in readers) + barrier for it in NODES}
            )
        return cluster.sent_bytes


def least_bytes(page_bytes, steps):
    """Each use of a stale copy needs the changes that it has missed, or the page if that is less."""
    missed, total = dict.fromkeys(NODES, page_bytes), 0
    for writer, changed, readers in steps:
        total += min(missed[writer], page_bytes)
        missed = {it: (it != writer) * (missed[it] + changed) for it in NODES}
        for reader in readers:
            total, missed[reader] = total + min(missed[reader], page_bytes), 0
    return total


def phases(random, page_bytes):
    """Each phase has its own length, readers and size of changes, and writers that may take turns."""
    steps = []
    while len(steps) < 150:
        writers, readers = (
            random.sample(NODES, random.choice((1, 1, 2))),
            random.sample(NODES, random.randrange(3)),
        )
        changed, period = page_bytes // random.choice((1, 1, 4)), random.choice((1, 1, 3, 20))
        for step in range(random.choice((1, 3, 12, 50))):
            steps.append((writers[step // period % len(writers)], changed, readers * (step % period == 0)))
    return steps


@pytest.mark.parametrize("page_bytes", [4096, 32768])
@pytest.mark.parametrize("seed", range(repeats(30)))
def test_no_sequence_costs_more_than_a_few_times_the_least(seed, page_bytes):
    steps = phases(Random(seed), page_bytes)
    assert sent_bytes(seed, page_bytes, steps).total() <= FACTOR * least_bytes(page_bytes, steps)


@pytest.mark.parametrize("used", [1, 3, 11, 43])
def test_a_former_reader_gets_updates_in_proportion_to_those_that_it_has_used(used):
    steps = [(0, 4096, [1] * (step < used)) for step in range(250)]
    assert sent_bytes(0, 4096, steps)[UpdateKind.UPDATE] <= (FACTOR * used + 2) * 4300


def test_a_former_reader_leaves_the_largest_page():
    steps = [(0, 2 << 20, [1] * (step == 0)) for step in range(6)]
    assert sent_bytes(0, 2 << 20, steps)[UpdateKind.UPDATE] <= 3.1 * (2 << 20)


def test_a_page_that_each_node_rewrites_in_turn_moves_without_updates():
    steps = [(NODES[step // 3 % 4], 32768, []) for step in range(60)]
    assert sent_bytes(0, 32768, steps).total() <= 1.1 * least_bytes(32768, steps)


def test_a_reader_that_has_left_a_new_writer_in_vain_stays_with_the_next_one():
    steps = [(step // 5, 32768, [3]) for step in range(15)]
    assert sent_bytes(0, 32768, steps)[UpdateKind.UPDATE] >= 10 * 32768


def test_random_programs_displace_subscribers():
    kinds = Counter()
    for seed in range(4):
        with closing(UpdateCluster(seed, parts=PARTS)) as cluster:
            cluster.start(random_program(Random(seed), 100, Migrating))
            cluster.run_steps(dict.fromkeys(cluster.nodes, ()))
            kinds += cluster.sent_bytes
    assert kinds[UpdateKind.YIELDED] and kinds[UpdateKind.DISPLACED]
