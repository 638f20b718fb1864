"""Timeouts and deaths end a collective operation like a barrier, also in the middle of a large transfer."""

import os
import signal
from unittest import mock

import numpy as np
import pytest

import dsm
from dsm.inspection import ask_status
from dsm.testing import Cluster
from dsm.worker.collectives.channels import Channels
from helpers.waiting import wait_until

LARGE = 300_000


def total(node, items=LARGE, timeout=None):
    """Return a bit for each rank whose value is in the result."""
    (value,) = np.unique(node.allreduce(np.full(items, 1 << node.rank), timeout=timeout))
    return value


def total_with_a_signal(node, step, number, *others):
    """Send a signal to `others` and to this process, just before a step of the transfer."""

    def send(*arguments):
        patch.stop()
        for pid in (*others, os.getpid()):
            os.kill(pid, number)
        return getattr(Channels, step)(*arguments)

    patch = mock.patch.object(Channels, step, send)
    patch.start()
    return total(node)


def errors_of(futures):
    found = []
    for future in futures:
        with pytest.raises(dsm.DSMError) as caught:
            future.result()
        found.append(caught.type)
    return found


def test_status_shows_the_waiting_ranks_and_a_timeout_breaks_the_round(four):
    four.all(total)
    waiting = [worker.start(total) for worker in four.workers[:2]]
    wait_until(
        lambda: [len(it.waiting) for it in ask_status(four.managers[0].socket).nodes[0].objects] == [2]
    )
    assert errors_of([four.workers[2].start(total, LARGE, "10ms")]) == [dsm.WaitTimeoutError]
    assert errors_of([*waiting, four.workers[3].start(total)]) == [dsm.BrokenBarrierError] * 3
    assert four.all(total) == [15] * 4


def test_a_timeout_ends_the_transfer_with_a_stopped_rank(two):
    two.all(total)
    stopped = two.workers[1].start(total_with_a_signal, "exchange", signal.SIGSTOP)
    try:
        assert errors_of([two.workers[0].start(total, LARGE, 1)]) == [dsm.WaitTimeoutError]
    finally:
        two.workers[1].kill(signal.SIGCONT)
    assert errors_of([stopped]) == [dsm.BrokenBarrierError]
    assert two.all(total) == [3, 3]


def miss_a_result(node, step):
    with (
        mock.patch(f"dsm.worker.{step}", side_effect=KeyboardInterrupt),
        pytest.raises(KeyboardInterrupt),
    ):
        total(node, 1)


@pytest.mark.parametrize("agrees", [False, True])
def test_after_unequal_failures_the_ranks_must_agree_where_they_are(two, agrees):
    two.all(dsm.Node.barrier)
    assert errors_of([two.workers[0].start(total, 1, 0.01) for _ in range(2)])[1] is dsm.BrokenBarrierError
    assert errors_of([two.workers[1].start(total)]) == [dsm.BrokenBarrierError]
    if agrees:
        two.all(dsm.Node.barrier)
    else:
        assert errors_of([worker.start(total) for worker in two.workers]) == [dsm.UsageError] * 2
    assert two.all(total) == [3, 3]


@pytest.mark.parametrize(
    "step", ["synchronization.contributions.RoundBuffer.read", "collectives.leaves.fold"]
)
def test_a_repeated_call_does_not_join_the_next_call_of_the_others(two, step):
    two.workers[1].start(miss_a_result, step)
    assert two.workers[0].call(total, 1) == 3
    for future in [worker.start(total, 1) for worker in two.workers]:
        with pytest.raises(dsm.UsageError, match="earlier ones failed on rank 1"):
            future.result()
    assert two.all(total) == [3, 3]


@pytest.mark.parametrize("step", ["dial", "claim", "exchange"])
def test_the_death_of_a_worker_ends_the_transfer_on_all_ranks(step):
    with Cluster(nodes=2, workers=2) as cluster:
        cluster.workers[0].start(total_with_a_signal, step, signal.SIGKILL)
        assert errors_of([it.start(total) for it in cluster.workers[1:]]) == [dsm.BrokenBarrierError] * 3


def continue_without_rank_1(node):
    assert total(node, 1) == 5 and node.survivors == (0, 2)
    assert node.allgather(node.rank) == [0, None, 2] and node.broadcast(node.rank, 2) == 2
    with pytest.raises(dsm.BrokenBarrierError, match="rank 1 has died"):
        node.broadcast(root=1)
    assert node.allreduce(sum(node.tasks(10))) == 45
    assert [each and len(each) for each in node.alltoall([bytes(LARGE)] * 3)] == [LARGE, None, LARGE]
    assert node.gather(node.rank, 2) == ([0, None, 2] if node.rank else None)
    assert node.split(0).ranks == (0, 2)
    for call in node.gather, node.scatter:
        with pytest.raises(dsm.BrokenBarrierError, match="rank 1 has died"):
            call(range(3), 1)


@pytest.mark.parametrize(
    ("step", "number"), [("dial", signal.SIGKILL), ("exchange", signal.SIGKILL), ("exchange", signal.SIGSTOP)]
)
def test_with_replicas_the_survivors_complete_the_operation(step, number, monkeypatch):
    monkeypatch.delenv("DSM_FAILURE_TIMEOUT", raising=False)
    with Cluster(nodes=3, replicas=1) as cluster:
        survivors = cluster.workers[::2]
        cluster.all(total, 1 if step == "dial" else LARGE)
        cluster.workers[1].start(total_with_a_signal, step, number, cluster.managers[1].pid)
        assert [future.result() for future in [it.start(total) for it in survivors]] == [5, 5]
        for future in [it.start(continue_without_rank_1) for it in survivors]:
            future.result()
        cluster.workers[1].kill()
        cluster.managers[1].process.kill()


def die_in_a_task(node, manager):
    for _ in node.tasks(100):
        if node.rank == 1:
            os.kill(manager, signal.SIGKILL)
            os._exit(1)
        wait_until(lambda: 1 not in node.alive)


def test_with_replicas_the_tasks_of_a_dead_rank_are_reported():
    with Cluster(nodes=3, replicas=1) as cluster:
        futures = [worker.start(die_in_a_task, cluster.managers[1].pid) for worker in cluster.workers]
        for future in futures[::2]:
            with pytest.raises(dsm.BrokenBarrierError, match=r"of 100 tasks may be unfinished.*rank 1"):
                future.result()


def open_soon(node):
    node.open("never created", timeout=0.01)


def test_the_wait_for_a_name_ends_while_the_coordinator_is_stopped(two):
    os.kill(two.managers[0].pid, signal.SIGSTOP)
    try:
        assert errors_of([two.workers[1].start(open_soon)]) == [dsm.WaitTimeoutError]
    finally:
        os.kill(two.managers[0].pid, signal.SIGCONT)
