"""Atomics, semaphores, events and moving locks on the fast path, with real processes."""

import itertools
import os
import random
import signal
import sys
import time
from pathlib import Path
from unittest.mock import patch

import pytest

import dsm
from dsm._native import lib
from dsm.base.limits import SLOTS_PER_WORKER
from dsm.base.settings import settings
from dsm.inspection import ask_status
from dsm.protocol.sync.lock import LOAN_STREAK
from dsm.protocol.wire.calls import Op
from dsm.testing import Cluster
from helpers.waiting import wait_until

pytestmark = pytest.mark.skipif(not settings.fast_path, reason="the fast path is switched off")

STEPS = 200
#: An item that arrives together with other work for Python, such as a timer, goes to Python too.
STRAY_EVENTS = 20


def python_events(cluster, step, name):
    """Return the largest number of events that a manager's Python handled in `STEPS` steps after warm-up."""
    cluster.all(step, name, 20)
    before = cluster.all(read_counter)
    cluster.all(step, name, STEPS)
    return max(after - before for before, after in zip(before, cluster.all(read_counter), strict=True))


def status(cluster):
    return ask_status(cluster.managers[0].socket).nodes


def read_counter(node):
    return node.statistics().python_events


def use_atomics(node, name, steps):
    counter, own = node.atomic(name), node.atomic(f"{name} {node.rank}", relaxed=True)
    for step in range(steps):
        counter.fetch_add(1)
        own.store(-step)
        assert own.exchange(step) == -step
        assert own.compare_exchange(step, 7) and not own.compare_exchange(8, 9)
        assert own.load() == 7


def pass_units(node, name, steps):
    """Pass three units around a ring of workers."""
    own, following = (node.semaphore(f"{name} {rank % node.size}", 0) for rank in (node.rank, node.rank + 1))
    for _ in range(steps):
        following.release(3)
        assert own.acquire() and own.acquire(2, timeout=30)


def share_units(node, name, steps):
    semaphore = node.semaphore(name, 3, bounded=True)
    for _ in range(steps):
        semaphore.acquire(2)
        semaphore.release()
        semaphore.release()


@patch("dsm.worker.synchronization.locks._NATIVE_WAIT_NS", 10**10)
def take_turns(node, name, steps):
    """After the usual 1 ms, a holder that is descheduled would send the waiters to Python's queue."""
    lock = node.lock(name)
    for _ in range(steps):
        node.barrier()
        time.sleep(random.random() / 2000)
        with lock:
            time.sleep(random.random() / 5000)


def pass_events(node, name, steps):
    own, following = (node.event(f"{name} {rank % node.size}") for rank in (node.rank, node.rank + 1))
    for _ in range(steps):
        following.set()
        assert own.wait() and own.is_set()
        own.clear()
        node.barrier()


@patch("dsm.worker.synchronization.locks._NATIVE_WAIT_NS", 10**10)
def notify_in_vain(node, name, steps):
    condition = node.condition(name)
    for _ in range(steps):
        node.barrier()
        with condition:
            condition.notify()


@pytest.mark.parametrize(
    "step", [use_atomics, pass_units, share_units, take_turns, pass_events, notify_in_vain]
)
def test_a_repeating_step_runs_no_python(cluster, step):
    assert python_events(cluster, step, step.__name__) <= STRAY_EVENTS


def read_under_rwlock(node, name, steps):
    lock = node.rwlock(name)
    for _ in range(steps):
        with lock.read():
            pass


def test_the_counter_counts_what_python_handles(two):
    assert python_events(two, read_under_rwlock, "counted") >= 2 * STEPS  # a call and a message in each step


def use_lock(node, name, times, is_tight=False):
    lock = node.lock(name)
    for _ in range(times):
        lock.acquire()
        lock.release()
        if not is_tight:
            time.sleep(0.001)  # longer than LOOP_NS in lock.c


def borrowers(cluster, name):
    return [part.node for part in status(cluster) if name in (it.name for it in part.lent)]


def test_a_lock_that_has_moved_is_lent_to_a_node_that_keeps_using_it(two):
    for place in (0, 1, 0):
        two.workers[place].call(use_lock, "kept", LOAN_STREAK - 1)
    assert borrowers(two, "kept") == []
    two.workers[0].call(use_lock, "kept", 1)
    assert borrowers(two, "kept") == [0]


def test_a_lock_is_lent_sooner_to_a_thread_in_a_tight_loop(two):
    for place in (0, 1, 0):
        two.workers[place].call(use_lock, "looped", LOAN_STREAK - 1, True)
        assert borrowers(two, "looped") == [place]


def store_and_add(node, value):
    atomic = node.atomic(f"extreme {node.rank}")
    for _ in range(300):  # more calls than slots
        atomic.store(value)
        assert atomic.fetch_add(0) == value


@pytest.mark.parametrize("value", [-(2**63), -(2**63) + 2**32 - 1, -(2**63) + 2**32, -1, 0, 2**63 - 1])
def test_every_value_of_an_atomic_reaches_the_caller(two, value):
    two.all(store_and_add, value)


def interrupt_everywhere(call, after):
    """Raise KeyboardInterrupt at each point of `call` where Python could run a signal handler."""
    for point in itertools.count():
        events = itertools.count()

        def interrupt(frame, event, _, events=events, point=point):
            if event in ("call", "c_return") and next(events) == point:
                raise KeyboardInterrupt

        returned = False
        try:
            sys.setprofile(interrupt)
            call()
            returned = True
            sys.setprofile(None)
            return point
        except KeyboardInterrupt:
            pass
        finally:
            after(returned)


def interrupt_acquire(node):
    semaphore = node.semaphore(f"interrupted {node.rank}", 1)

    def check(acquired):
        assert acquired or semaphore.acquire(timeout=0.5)
        assert not semaphore.acquire(timeout=0)
        semaphore.release()

    return interrupt_everywhere(semaphore.acquire, check)


def test_an_interrupted_acquire_keeps_no_units(two):
    assert min(two.all(interrupt_acquire)) > 5


def interrupt_load(node):
    atomic = node.atomic("unfinished", -(2**63))  # Python reads this result from the slot
    for _ in range(20):
        interrupt_everywhere(atomic.load, lambda _: None)
    call = lib.dsm_call_try(Op.ATOMIC_LOAD, atomic._number, 0, 0, 0)
    lib.dsm_call_end(call)
    return call


def test_an_interrupted_call_that_c_left_unfinished_frees_its_slot(two):
    call = two.workers[0].call(interrupt_load)
    assert call and call % SLOTS_PER_WORKER == 0, "the first slot is free"


def open_at(node, kind, home, *options):
    """Return the name of a new object whose home is the node `home`."""
    names = (f"{kind} {number}" for number in itertools.count())
    return next(name for name in names if getattr(node, kind)(name, *options)._info.home == home)


def add(node, name, times):
    return [node.atomic(name).fetch_add(1) for _ in range(times)]


def test_a_call_in_a_record_times_out_while_the_home_is_stopped(monkeypatch):
    monkeypatch.setenv("DSM_PAGE_TIMEOUT", "0.5")
    with Cluster(nodes=2) as cluster:
        worker, home = cluster.workers[0], cluster.managers[1].pid
        name = worker.call(open_at, "atomic", 1)
        assert worker.call(add, name, 3) == [0, 1, 2]
        os.kill(home, signal.SIGSTOP)
        try:
            with pytest.raises(dsm.PageTimeoutError, match="node 1, did not answer"):
                worker.call(add, name, 1)
        finally:
            os.kill(home, signal.SIGCONT)
        assert worker.call(add, name, 2) == [4, 5]


def notify_while_stopped(node, name, home):
    with node.condition(name) as condition:
        os.kill(home, signal.SIGSTOP)
        try:
            wait_until(lambda: Path(f"/proc/{home}/stat").read_text().rpartition(") ")[2][0] == "T")
            condition.notify()
        finally:
            os.kill(home, signal.SIGCONT)


def test_a_notification_does_not_wait_for_the_home(two):
    name = two.workers[0].call(open_at, "condition", 1)
    two.workers[0].call(notify_while_stopped, name, two.managers[1].pid)


def wait_for_units(node, name):
    semaphore = node.semaphore(name, 0)
    semaphore.release(3)
    for _ in range(4):
        semaphore.acquire()


def test_a_thread_that_waits_in_a_record_shows_in_the_status_and_learns_of_its_homes_death():
    with Cluster(nodes=2) as cluster:
        worker = cluster.workers[0]
        name = worker.call(open_at, "semaphore", 1, 0)
        waiting = worker.start(wait_for_units, name)
        wait_until(lambda: any(it.name == name and it.waiting for it in status(cluster)[1].objects))
        os.kill(cluster.managers[1].pid, signal.SIGKILL)
        with pytest.raises(dsm.PageLostError, match="node 1, has died"):
            waiting.result(30)
