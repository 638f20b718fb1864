"""Stopped processes: the others get a timeout while the stop lasts, never early, and recover afterwards."""

from __future__ import annotations

import signal
import time

import pytest

import dsm
from dsm.base.limits import OS_PAGE_BYTES
from dsm.testing import Cluster
from helpers import processes
from helpers.waiting import wait_until

DEADLINE_S = 1.0
PAGE = OS_PAGE_BYTES // 8  # words


@pytest.fixture
def cluster(monkeypatch, request):
    monkeypatch.setenv("DSM_PAGE_TIMEOUT", str(getattr(request, "param", DEADLINE_S)))
    with Cluster(nodes=2) as cluster:
        cluster.workers[1].call(write, 1)
        yield cluster


def write(node, value):
    node.array("words", (2, PAGE), "i8")[0] = value


def read(node):
    return int(node.array("words", (2, PAGE), "i8")[0, 7])


def timed(node, value=None):
    """Read or write the page; return the seconds that it took, and the value or the error."""
    array = node.array("words", (2, PAGE), "i8")
    started = time.monotonic()
    try:
        if value is not None:
            array[0, 7] = value
        result = int(array[0, 7])
        node.check()
    except dsm.PageTimeoutError as error:
        result = str(error)
    return time.monotonic() - started, result


@pytest.fixture(params=["worker", "manager"])
def stop(request, cluster):
    """Stop worker 1 or its manager; return a function that continues it."""
    process = cluster.workers[1].process if request.param == "worker" else cluster.managers[1].process
    process.send_signal(signal.SIGSTOP)
    wait_until(lambda: processes.process_state(process.pid) == "T")
    return lambda: process.send_signal(signal.SIGCONT)


@pytest.mark.parametrize("value", [None, 2], ids=["read", "write"])
def test_a_page_of_a_stopped_node_times_out_and_arrives_when_it_continues(cluster, stop, value):
    first, second = cluster.workers
    for _ in range(2):  # another attempt times out in the same way
        took, result = first.call(timed, value)
        assert "words" in result and "page 0" in result
        assert took >= DEADLINE_S
    stop()
    took, result = first.call(timed, value)
    assert result == (1 if value is None else 2)
    # No write was lost, and the accesses that timed out have no later effect.
    assert second.call(read) == result
    second.call(write, 3)
    assert first.call(read) == 3


def hold_pin(node):
    node.pinned = node.pin(node.array("words", (2, PAGE), "i8"), write=True)
    node.pinned.__enter__()


def end_pin(node):
    node.pinned.__exit__(None, None, None)


def test_a_page_that_another_node_pins_times_out_and_arrives_after_the_pin(cluster):
    first, second = cluster.workers
    second.call(hold_pin)
    took, result = first.call(timed)
    assert "words" in result and "page 0" in result
    assert took >= DEADLINE_S
    second.call(end_pin)
    assert first.call(timed)[1] == 1


@pytest.mark.parametrize("cluster", [600], indirect=True)
def test_a_stop_that_is_shorter_than_the_deadline_is_only_a_delay(cluster, stop):
    first, _ = cluster.workers
    reading = first.start(timed)
    wait_until(lambda: processes.waits_in_futex(first.pid))
    stop()
    assert reading.result()[1] == 1


def touch_own(node):
    """Write a page that is present on this node."""
    array = node.array("own", (2, PAGE), "i8")
    array[node.rank] += 1
    return int(array[node.rank, 0])


def test_present_pages_stay_usable_while_other_nodes_are_stopped(cluster):
    first, second = cluster.workers
    cluster.all(touch_own)
    first.call(touch_own)
    cluster.managers[1].process.send_signal(signal.SIGSTOP)
    assert first.call(touch_own, timeout=5) == 3
    cluster.managers[1].process.send_signal(signal.SIGCONT)
    assert second.call(touch_own) == 2


def hold_and_write(node, value):
    node.lock("held").acquire()
    write(node, value)


def release(node):
    node.lock("held").release()


def take_and_read(node):
    with node.lock("held"):
        return read(node)


def test_the_holder_of_a_lock_may_be_stopped_for_longer_than_the_deadline(cluster):
    first, second = cluster.workers
    second.call(hold_and_write, 5)
    waiting = first.start(take_and_read)
    second.kill(signal.SIGSTOP)
    with pytest.raises(dsm.PageTimeoutError):  # of the test's own wait: the lock has no timeout
        waiting.result(1.5 * DEADLINE_S)
    second.kill(signal.SIGCONT)
    second.call(release)
    assert waiting.result() == 5


def try_lock(node, timeout):
    return node.lock("held").acquire(timeout)


@pytest.mark.parametrize("who", [0, 1])
def test_a_timed_wait_for_a_lock_ends_although_a_node_is_stopped(cluster, who):
    """The stopped node may be the home of the lock."""
    first, second = cluster.workers
    second.call(hold_and_write, 5)
    first.call(open_lock)
    other = first if who == 1 else second
    if who == 0:
        second.call(release)
        first.call(hold_and_write, 6)
    cluster.managers[who].process.send_signal(signal.SIGSTOP)
    assert not other.call(try_lock, 0.3, timeout=10)
    cluster.managers[who].process.send_signal(signal.SIGCONT)
    cluster.workers[who].call(release)
    # The request that timed out does not get the lock later.
    assert other.call(try_lock, 5)
    other.call(release)
    assert cluster.workers[who].call(try_lock, 5)


def open_lock(node):
    node.lock("held")


def test_a_barrier_waits_for_a_stopped_worker(cluster):
    first, second = cluster.workers
    second.kill(signal.SIGSTOP)
    waiting = first.start(meet)
    with pytest.raises(dsm.PageTimeoutError):  # of the test's own wait
        waiting.result(1.5 * DEADLINE_S)
    second.kill(signal.SIGCONT)
    second.call(meet)
    waiting.result()


def meet(node):
    node.barrier()


def fill_many(node):
    node.array("many", (64, PAGE), "i8")[:] = 1


def total_of_many(node):
    """Access many pages in one operation; return the seconds until it failed."""
    words = node.array("many", (64, PAGE), "i8")
    started = time.monotonic()
    with pytest.raises(dsm.PageTimeoutError):
        words.sum().item()
    return time.monotonic() - started


def test_an_operation_on_many_pages_waits_once(cluster):
    worker = cluster.workers[1]
    worker.call(fill_many)
    worker.process.send_signal(signal.SIGSTOP)
    wait_until(lambda: processes.process_state(worker.pid) == "T")
    took = cluster.workers[0].call(total_of_many)
    worker.process.send_signal(signal.SIGCONT)
    assert took < 10 * DEADLINE_S  # instead of one deadline for each of the 64 pages


def add_at(node, home):
    """Add one to an atomic whose home is node `home`; return the old value or the error."""
    names = (f"counter {number}" for number in range(100))
    cell = next(atomic for atomic in map(node.atomic, names) if atomic._info.home == home)
    try:
        return cell.fetch_add(1)
    except dsm.PageTimeoutError as error:
        return str(error)


def test_an_atomic_whose_home_is_stopped_ends_at_the_deadline(cluster):
    assert cluster.workers[0].call(add_at, 1) == 0
    manager = cluster.managers[1].process
    manager.send_signal(signal.SIGSTOP)
    wait_until(lambda: processes.process_state(manager.pid) == "T")
    started = time.monotonic()
    said = cluster.workers[0].call(add_at, 1)
    took = time.monotonic() - started
    manager.send_signal(signal.SIGCONT)
    assert "its home, node 1, did not answer in time" in said
    assert took >= DEADLINE_S
    assert cluster.workers[0].call(add_at, 1) in (1, 2), "the call that timed out may have been performed"


def pin_words(node):
    """Pin pages of another node; return the result."""
    try:
        with node.pin(node.array("words", (2, PAGE), "i8")):
            return "pinned"
    except dsm.PageTimeoutError as error:
        return str(error), error.region, error.peer


def test_a_pin_times_out_with_an_error_that_names_the_pages(cluster, stop):
    said, region, peer = cluster.workers[0].call(pin_words)
    stop()
    assert "did not provide all of them in time" in said
    assert (region, peer in (0, 1)) == ("words", True)
    assert cluster.workers[0].call(pin_words) == "pinned"


def publish(node, value):
    """Write to a page whose home is node 1, and release; return the result."""
    node.open("shown")[:10] = value
    try:
        node.release()
    except dsm.PageTimeoutError as error:
        return str(error)
    return "released"


def shown(node):
    node.acquire()
    return int(node.array("shown", PAGE, "i8", consistency="release", home=1).sum())


def test_a_release_times_out_if_a_home_is_stopped_and_can_be_repeated(cluster):
    first, second = cluster.workers
    cluster.all(shown)
    assert first.call(publish, 1) == "released"
    manager = cluster.managers[1].process
    manager.send_signal(signal.SIGSTOP)
    wait_until(lambda: processes.process_state(manager.pid) == "T")
    said = first.call(publish, 2)
    assert "the writes of this node did not reach their home nodes in time" in said
    assert "node 0" not in said
    manager.send_signal(signal.SIGCONT)
    assert first.call(publish, 3) == "released"
    assert second.call(shown) == 30


def use(node, consistency, how):
    """Return the message of a timeout, or None."""
    # Under `release`, a node sends a few pages without revoking its workers' access.
    array = node.array(
        "distant", PAGE * (64 if consistency == "release" else 1), "i8", consistency=consistency
    )
    try:
        how(node, array)
        node.check()
    except dsm.PageTimeoutError as error:
        return str(error)
    return None


def fill(node, array):
    array.fill(1)


def add_up(node, array):
    array.sum()


def prefetch(node, array):
    node.prefetch(array)


@pytest.mark.parametrize(
    ("consistency", "holder", "asker"),
    [
        ("sequential", fill, add_up),
        ("sequential", add_up, fill),
        ("sequential", fill, prefetch),
        ("release", fill, add_up),
    ],
)
@pytest.mark.parametrize("stopped", [0, 1, 2])  # one of them is the directory node
def test_a_timeout_names_the_node_of_the_stopped_worker(monkeypatch, consistency, holder, asker, stopped):
    monkeypatch.setenv("DSM_PAGE_TIMEOUT", str(DEADLINE_S))
    with Cluster(nodes=3) as cluster:
        worker, other = cluster.workers[stopped], cluster.workers[stopped - 1]
        assert worker.call(use, consistency, holder) is None
        worker.process.send_signal(signal.SIGSTOP)
        wait_until(lambda: processes.process_state(worker.pid) == "T")
        message = other.call(use, consistency, asker)
        worker.process.send_signal(signal.SIGCONT)
        assert f"node {stopped} did not provide" in message
