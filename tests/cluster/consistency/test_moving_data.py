"""What the update protocol costs when data moves between nodes, or is passed under locks."""

import time

import numpy as np
import pytest

from dsm.base.settings import settings
from dsm.testing import Cluster

PAGE_ITEMS = 512
needs_fast_path = pytest.mark.skipif(not settings.fast_path, reason="the fast path is switched off")


@pytest.fixture(scope="module")
def cluster():
    with Cluster(nodes=3) as cluster:
        yield cluster


def _array(node, name, shape):
    return node.array(name, shape, "i8", consistency="release")


# -- views ---------------------------------------------------------------------------------------------------


def _read_tiles(node, name, index):
    """Rank 1 reads some of rank 0's tiles, which have 128 pages each.  Returns its faults and pages."""
    tiles = _array(node, name, (40, 16, 8 * PAGE_ITEMS))
    if node.rank == 0:
        tiles[:] = 1
    node.barrier()
    before = node.statistics()
    for tile in np.random.default_rng(0).permutation(40)[:20].tolist():
        assert node.rank != 1 or tiles[tile][index].all()
        node.barrier()
    after = node.statistics()
    return after.faults - before.faults, after.pages_in - before.pages_in


@needs_fast_path
@pytest.mark.parametrize("index", [np.s_[:], np.s_[::-1, ::-1], np.s_[:, 1:-1]], ids=str)
def test_a_tile_arrives_with_one_fault(cluster, index):
    faults, pages = cluster.all(_read_tiles, f"tiles {index}", index)[1]
    assert faults <= 20 * 2.5 and pages <= 20 * 128 * 1.1


def test_a_column_of_a_tile_does_not_fetch_the_tile(cluster):
    assert cluster.all(_read_tiles, "columns", np.s_[:, 0])[1][1] <= 20 * 128 / 2


def _read_sparse_data(node):
    """Rank 1 reads pages that are mostly zeros, over its own older contents."""
    array = _array(node, "sparse", 200 * PAGE_ITEMS)
    for seed in range(5):
        random, expected = np.random.default_rng(seed), np.zeros(len(array), "i8")
        expected[random.integers(len(array), size=4 * seed)] = 7
        if node.rank == 1:
            array[:] = 1
        node.barrier()
        if node.rank == 0:
            array[:] = expected
        node.barrier()
        assert (array[:] == expected).all()
        node.barrier()


def test_pages_arrive_whole_although_their_zeros_are_not_sent(cluster):
    cluster.all(_read_sparse_data)


# -- locks ---------------------------------------------------------------------------------------------------


def _count_under_locks(node, name, order, steps):
    """Each lock guards a count, its latest holder, and how often that has changed."""
    counts, locks = _array(node, name, (2, 3)), [node.condition(f"{name} {it}") for it in range(2)]
    node.barrier()
    for _ in range(steps):
        for it in order:
            with locks[it]:
                count, holder, handovers = counts[it].tolist()
                counts[it] = count + 1, node.rank, handovers + (holder != node.rank)
    node.barrier()
    return counts.copy()


@pytest.mark.parametrize("order", [[0], [0, 1], [1, 0], [0, 1, 0]], ids=str)
def test_short_critical_sections_lose_no_update(cluster, order):
    for counts in cluster.all(_count_under_locks, f"exact {order}", order, 300):
        assert counts[:, 0].tolist() == [3 * 300 * order.count(it) for it in range(2)]


@needs_fast_path
def test_a_lock_stays_with_a_thread_that_returns_quickly(cluster):
    count, _, handovers = cluster.all(_count_under_locks, "stays", [0], 2000)[0][0]
    assert handovers < count / 2


def _count_until_others_stop_it(node):
    state, lock = _array(node, "greedy", 2), node.condition("greedy")
    node.barrier()
    for _ in range(20 * (node.rank > 0)):
        with lock:
            state[1] += 1
        time.sleep(0.002)  # lets rank 0 get going
    deadline, others = time.monotonic() + 30, 0
    while node.rank == 0 and others < 40 and time.monotonic() < deadline:
        with lock:
            state[0] += 1
            others = state[1]
    return others


def test_a_thread_that_always_returns_does_not_starve_other_nodes(cluster):
    assert cluster.all(_count_until_others_stop_it)[0] == 40


def _add(node, times):
    count, lock = _array(node, "silent", 1), node.condition("silent")
    for _ in range(times):
        with lock:
            count[0] += 1
            seen = count[0]
    return seen


def test_a_last_unlock_takes_effect_without_a_further_call(cluster):
    for turn in range(1, 13):
        assert cluster.workers[turn % 3].call(_add, 50) == 50 * turn


def test_a_worker_that_dies_after_an_unlock_does_not_hold_the_lock():
    with Cluster(nodes=2) as cluster:
        for turn in range(1, 5):
            cluster.workers[turn % 2].call(_add, 50)
        cluster.workers[1].call(_add, 50)
        cluster.workers[1].kill()
        assert cluster.workers[0].call(_add, 1) == 251
