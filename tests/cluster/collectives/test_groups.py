"""Groups have all collective operations, and depend only on their own ranks."""

import os
import pickle
import signal

import numpy as np
import pytest

import dsm
from dsm.testing import Cluster

LARGE = 100_000
#: The group of this worker, between the calls of a test.
kept = {}


def describe(node, colors, keys):
    group = node.split(colors[node.rank], keys[node.rank])
    return group and (group.rank, group.size, group.ranks)


def test_ranks_are_ordered_by_key_and_then_by_rank(four):
    found = four.all(describe, [("a", 1), None, ("a", np.int64(1)), ("a", 1)], [5, 0, -1.5, 5])
    assert found == [(1, 3, (2, 0, 3)), None, (0, 3, (2, 0, 3)), (2, 3, (2, 0, 3))]


def use_everything(group, rounds):
    ranks, own = group.ranks, group.ranks[group.rank]
    for step in range(rounds):
        assert group.allreduce(own + step) == sum(ranks) + step * group.size
    assert (group.allreduce(np.full(LARGE, own)) == sum(ranks)).all()
    assert group.allgather(own) == list(ranks) and group.broadcast(own, group.size - 1) == ranks[-1]
    assert [each[0] for each in group.alltoall(np.full((group.size, LARGE), own))] == list(ranks)
    assert group.scatter(group.gather(own)) == own
    assert group.allreduce(sum(group.tasks(100))) == sum(range(100))
    assert group.allreduce(len(range(101)[group.part(101)])) == 101
    assert sorted(group.allgather(group.barrier())) == list(range(group.size))


def use_a_grid(node):
    """The groups of one node run at the same time, and different numbers of rounds."""
    row, column = node.split(node.rank // 2), node.split(node.rank % 2, -node.rank)
    for group in row, column, row.split(row.rank), node:
        use_everything(group, 50 + 30 * group.ranks[0])


@pytest.mark.parametrize("cluster", [(1, 4), (2, 2), (2, 3), (3, 1)], indirect=True, ids=str)
def test_groups_have_all_operations(cluster):
    cluster.all(use_a_grid)


def split(node, colors):
    kept["group"] = node.split(colors[node.rank])


def total(node, timeout=None):
    return kept["group"].allreduce(1 << node.rank, timeout=timeout)


def write_between_barriers(node):
    group = node.split(node.rank % 2)
    a = node.array("written by groups", (2, node.size), consistency="release")
    for step in range(1, 20 + 10 * (node.rank % 2)):
        a[step % 2, node.rank] = step
        group.barrier()
        assert (a[step % 2, list(group.ranks)] == step).all()


@pytest.mark.parametrize("options", [{}, {"replicas": 1}], ids=str)
def test_a_group_orders_memory_among_its_ranks(options):
    with Cluster(nodes=2, workers=2, **options) as cluster:
        cluster.all(write_between_barriers)


def count_python_events(node):
    group = node.split(node.rank % 2)
    for _ in range(5):
        group.allreduce(0)
    before = node.statistics().python_events
    for _ in range(200):
        group.allreduce(0)
    return node.statistics().python_events - before


def test_the_rounds_of_a_group_run_no_python_in_the_managers(four):
    # Timers also hand events to Python, and more of them on a busy machine.
    assert np.min([four.all(count_python_events) for _ in range(3)], axis=0).max() < 50


def test_a_group_continues_while_the_other_nodes_are_stopped(four):
    four.all(split, [0, 0, 1, 1])
    os.kill(four.managers[0].pid, signal.SIGSTOP)
    try:
        for _ in range(5):
            assert [it.result() for it in [worker.start(total) for worker in four.workers[2:]]] == [12, 12]
    finally:
        os.kill(four.managers[0].pid, signal.SIGCONT)


def test_a_timeout_breaks_only_its_group_and_only_one_round(four):
    four.all(split, [0, 0, 1, 1])
    with pytest.raises(dsm.WaitTimeoutError):
        four.workers[0].call(total, 0.01)
    assert [it.result() for it in [worker.start(total) for worker in four.workers[2:]]] == [12, 12]
    with pytest.raises(dsm.BrokenBarrierError):
        four.workers[1].call(total)
    assert four.all(total) == [3, 3, 12, 12]


@pytest.mark.parametrize("options", [{}, {"replicas": 1}], ids=str)
@pytest.mark.parametrize("is_killed", [False, True])
@pytest.mark.parametrize("rounds", [0, 5])
def test_a_rank_that_is_gone_breaks_only_its_group(options, is_killed, rounds):
    with Cluster(nodes=2, workers=2, **options) as cluster:
        cluster.all(split, [0, 1, 0, 1])
        for _ in range(rounds):
            cluster.all(total)
        waiting = cluster.workers[0].start(total)
        cluster.workers[2].kill() if is_killed else cluster.workers[2].call(dsm.Node.close)
        for future in waiting, cluster.workers[0].start(total):
            with pytest.raises(dsm.BrokenBarrierError, match="rank 2"):
                future.result()
        assert [it.result() for it in [worker.start(total) for worker in cluster.workers[1::2]]] == [10, 10]


def survivors(node):
    return total(node), kept["group"].survivors


def test_with_replicas_a_group_continues_without_the_ranks_of_a_dead_node():
    with Cluster(nodes=4, replicas=1) as cluster:
        cluster.all(split, [None, 0, 0, 0])
        os.kill(cluster.managers[1].pid, signal.SIGKILL)  # the group's home
        cluster.workers[1].kill()
        futures = [worker.start(survivors) for worker in cluster.workers[2:]]
        assert [future.result() for future in futures] == [(12, (1, 2))] * 2


def split_often(node, times):
    for step in range(times):
        assert node.split(0).allreduce(np.ones(LARGE if step % 50 == 0 else 1))[0] == node.size
    return len(os.listdir("/proc/self/fd"))


def test_unused_groups_are_closed(four):
    before = four.all(split_often, 2)
    assert four.all(split_often, 1202) == before


def hoard_groups(node):
    groups = []
    with pytest.raises(dsm.DSMError, match="too many groups"):
        while True:
            groups.append(node.split(0))
    return groups[0].allreduce(1)


@pytest.mark.slow
def test_too_many_groups_are_refused_on_all_ranks():
    with Cluster(nodes=2, workers=2) as cluster:
        assert cluster.all(hoard_groups) == [4] * 4


def misuse(node):
    group = node.split(0)
    with pytest.raises(dsm.UsageError, match="cannot send a group"):
        pickle.dumps(group)
    if not (child := os.fork()):
        try:
            group.allreduce(1, timeout=5)
        except dsm.ClosedError:
            os._exit(0)
        finally:
            os._exit(1)
    assert os.waitpid(child, 0)[1] == 0
    return group.allreduce(1)


def test_a_group_stays_in_its_process(two):
    assert two.all(misuse) == [2, 2]
