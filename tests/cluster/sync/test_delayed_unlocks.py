"""A lock stays with a thread that changes `release` arrays and returns quickly, and remains a lock."""

import os
import signal
import time

import pytest

from dsm.base.settings import settings
from dsm.errors import NodeLostError
from dsm.testing import Cluster
from dsm.worker.synchronization.locks import LockHold

needs_fast_path = pytest.mark.skipif(not settings.fast_path, reason="the fast path is switched off")


@pytest.fixture(scope="module")
def cluster():
    with Cluster(nodes=3, workers=2) as cluster:
        yield cluster


def _array(node, name, shape):
    return node.array(name, shape, "i8", consistency="release")


def _count_under_locks(node, name, kind, order, steps):
    counts, locks = _array(node, name, 2), [getattr(node, kind)(f"{name} {it}") for it in range(2)]
    node.barrier()
    for _ in range(steps):
        for it in order:
            with locks[it]:
                counts[it] += 1
    node.barrier()
    return counts.tolist()


@pytest.mark.parametrize("kind", ["lock", "condition"])  # only the first can be lent
@pytest.mark.parametrize("order", [[0], [0, 1], [1, 0], [0, 1, 0]], ids=str)
def test_short_critical_sections_lose_no_update(cluster, order, kind):
    counts = cluster.all(_count_under_locks, f"{kind} {order}", kind, order, 200)
    assert counts == [[6 * 200 * order.count(it) for it in range(2)]] * 6


def _add(node, name, times):
    """Return the last count, and how many messages this node has sent."""
    count, lock = _array(node, name, 1), node.condition(name)
    before = node.statistics().messages_out
    for _ in range(times):
        with lock:
            count[0] += 1
            seen = count[0]
    return seen, node.statistics().messages_out - before


@needs_fast_path
def test_most_short_critical_sections_send_nothing(cluster):
    sent = [it.call(_add, "quiet", 300)[1] for it in cluster.workers[::2] * 3]
    assert min(sent[1:]) < 300 / 2  # each would send at least an update


def test_a_last_unlock_takes_effect_without_a_further_call(cluster):
    for turn in range(1, 13):
        assert cluster.workers[turn % 6].call(_add, "silent", 50)[0] == 50 * turn


def _count_until_others_stop_it(node):
    """Ranks 0 and 1 keep taking the lock until the others have had it 10 times each."""
    state, lock = _array(node, "greedy", 2), node.condition("greedy")
    node.barrier()
    deadline, others = time.monotonic() + 30, 0
    for _ in range(10 * (node.rank > 1)):
        with lock:
            state[1] += 1
        time.sleep(0.002)  # lets the greedy ranks get going
    while node.rank <= 1 and others < 40 and time.monotonic() < deadline:
        with lock:
            state[0] += 1
            others = state[1]
    return others


def test_threads_that_always_return_do_not_starve_other_nodes(cluster):
    assert cluster.all(_count_until_others_stop_it)[:2] == [40, 40]


def _poll_for_turns(node, steps):
    """One rank of each node takes part.  Returns the number of polls."""
    step, lock, polls, seen = _array(node, "polled", 1), node.condition("polled"), 0, 0
    node.barrier()
    while node.rank % 2 == 0 and seen < steps:
        with lock:
            step[0] += step[0] % 3 == node.rank // 2
            seen, polls = step[0], polls + 1
    node.barrier()
    return polls


def test_a_thread_that_only_polls_passes_the_lock_on(cluster):
    """The rank that is due needs at most one round of the lock.  A slow rank would cause more polls."""
    assert min(filter(None, cluster.all(_poll_for_turns, 60))) <= 60 * 10


def _unlock_twice(node, steps):
    """An interrupted thread cannot know whether its unlock has left, so it sends another one."""
    count, lock = _array(node, "twice", 1), node.lock("twice")
    node.barrier()
    for _ in range(steps):
        lock.acquire()
        seen = count[0]
        for _ in range(200):
            count[0] = seen + 1
        (token,) = [token for number, token in lock._held.holds if number == lock._number]
        lock.release()
        lock._held.restore(lock._number, token, LockHold.NORMAL)  # as an interrupted `release` does
        lock.release()
    node.barrier()
    return count[0]


def test_a_repeated_unlock_does_not_let_two_threads_hold_the_lock(cluster):
    assert cluster.all(_unlock_twice, 200) == [6 * 200] * 6


def _add_and_die(node):
    count, lock = _array(node, "dying", 1), node.condition("dying")
    pid = os.getpid()
    for _ in range(50):
        with lock:
            count[0] += 1
    os.kill(pid, signal.SIGKILL)


def test_a_worker_that_dies_directly_after_an_unlock_does_not_hold_the_lock():
    with Cluster(nodes=2) as cluster:
        for turn in range(4):
            cluster.workers[turn % 2].call(_add, "dying", 50)
        with pytest.raises(NodeLostError):
            cluster.workers[1].call(_add_and_die)
        assert cluster.workers[0].call(_add, "dying", 1)[0] == 251
