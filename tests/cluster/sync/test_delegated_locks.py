"""Locks in cells and on the fast path, with real processes."""

import contextlib
import itertools
import os
import signal
import sys

import pytest

import dsm
from dsm.base.settings import settings
from dsm.protocol.sync.lock import LOAN_STREAK
from dsm.testing import Cluster
from helpers.waiting import wait_until

SOON_S = 30


def count(node, name, times):
    total, lock = node.array(name, 1, "i8"), node.lock(name)
    for _ in range(times):
        with lock:
            total[0] += 1
    return int(total[0])


def keep(node, name):
    """Have the lock lent to this node, and return once the manager has opened its cell."""
    count(node, name, LOAN_STREAK + 1)
    node.statistics()
    node.statistics()


def use(node, name, times):
    for _ in range(times):
        with node.lock(name):
            pass


@pytest.mark.skipif(not settings.fast_path, reason="cells are switched off")
@pytest.mark.parametrize("place", [0, 1])
def test_workers_share_a_lock_while_their_manager_is_stopped(four, place):
    name, workers = "stopped", four.workers[2 * place : 2 * place + 2]
    for worker in workers:
        worker.call(keep, name)
    os.kill(four.managers[place].pid, signal.SIGSTOP)
    try:
        for worker in workers * 2:
            assert worker.start(use, name, 1000).result(SOON_S) is None
    finally:
        os.kill(four.managers[place].pid, signal.SIGCONT)


def test_no_increment_is_lost_while_a_lock_moves_between_cells_and_nodes(four):
    four.all(count, "moving", 300)
    assert four.workers[0].call(count, "moving", 1) == 1201


def interrupt_everywhere(node, name):
    """Raise KeyboardInterrupt at each point where Python could run a signal handler; return their number."""
    lock = node.lock(name)
    for point in itertools.count():
        events = itertools.count()

        def interrupt(frame, event, _, events=events, point=point):
            if event in ("call", "c_return") and next(events) == point:
                raise KeyboardInterrupt

        acquired = False
        try:
            sys.setprofile(interrupt)
            acquired = lock.acquire()
            lock.release()
            sys.setprofile(None)
            return point
        except KeyboardInterrupt:
            if acquired:
                lock.release()
        assert lock.acquire(SOON_S)
        lock.release()


def test_an_interruption_at_any_point_leaves_the_lock_usable(four):
    four.workers[0].call(keep, "interrupted")
    assert four.workers[0].call(interrupt_everywhere, "interrupted") > 5
    assert four.workers[2].call(count, "interrupted", 1) == LOAN_STREAK + 2


def change_forever(node):
    pair, lock = node.array("pair", 2, "i8"), node.lock("pair")
    while True:
        with lock:
            pair[0] += 1
            pair[1] += 1


def read_pair(node):
    """Return the two numbers, or None if the owner died."""
    with contextlib.suppress(dsm.OwnerDiedError), node.lock("pair", timeout=SOON_S):
        return node.array("pair", 2, "i8").tolist()


def test_a_busy_worker_blocks_others_neither_while_it_runs_nor_after_its_death():
    with Cluster(nodes=1, workers=2) as cluster:
        busy, other = cluster.workers
        busy.start(change_forever)
        wait_until(lambda: other.call(read_pair)[0] > 5000)
        os.kill(busy.pid, signal.SIGKILL)
        busy.process.wait()
        pair = other.call(read_pair)
        assert pair is None or pair[0] == pair[1]
