"""The death of a node or worker, while other processes wait for pages, locks and barriers."""

from __future__ import annotations

import signal
import time

import pytest

import dsm
from dsm.base.limits import OS_PAGE_BYTES
from dsm.testing import Cluster
from helpers import processes
from helpers.waiting import wait_until

#: Seconds within which the workers of a killed manager get an error.
KNOWN_S = 2.0
PAGE = OS_PAGE_BYTES // 8  # words


def kill(process):
    process.send_signal(signal.SIGKILL)
    return time.monotonic()


def write(node, value):
    node.array("words", PAGE, "i8")[:] = value


def read(node):
    return int(node.array("words", PAGE, "i8")[7])


def hold(node):
    node.lock("held").acquire()


def take(node):
    """Acquire and release the lock; return the text of `OwnerDiedError`, or None."""
    lock = node.lock("held")
    try:
        lock.acquire()
    except dsm.OwnerDiedError as error:
        lock.consistent()
        lock.release()
        return str(error)
    lock.release()
    return None


def meet(node):
    node.barrier()


def keep_waiting_in_a_fault(cluster):
    """Let worker 0 wait for a page that worker 1 has mapped, which is stopped."""
    cluster.workers[1].call(write, 1)
    cluster.workers[1].kill(signal.SIGSTOP)
    wait_until(lambda: processes.process_state(cluster.workers[1].pid) == "T")
    return cluster.workers[0].start(read)


def keep_waiting_for_a_lock(cluster):
    cluster.workers[1].call(hold)
    return cluster.workers[0].start(hold)


def keep_waiting_at_a_barrier(cluster):
    return cluster.workers[0].start(meet)


WAITS = [keep_waiting_in_a_fault, keep_waiting_for_a_lock, keep_waiting_at_a_barrier]


def assert_known_soon(cluster, wait):
    """Kill the manager of a waiting worker, and check that the worker gets an error within two seconds."""
    waiting = wait(cluster)
    wait_until(lambda: processes.waits_in_futex(cluster.workers[0].pid))
    killed = kill(cluster.managers[0].process)
    with pytest.raises(dsm.NodeLostError):
        waiting.result(10)
    assert time.monotonic() - killed < KNOWN_S


@pytest.mark.parametrize("nodes", [1, 2])
@pytest.mark.parametrize("wait", WAITS)
def test_every_wait_ends_within_two_seconds_after_the_manager_was_killed(wait, nodes):
    if wait is keep_waiting_in_a_fault and nodes == 1:
        pytest.skip("workers of one node share their pages")
    with Cluster(nodes=nodes, workers=2 // nodes) as cluster:
        assert_known_soon(cluster, wait)
        # The worker can exit although its node is lost.
        cluster.workers[0]._pipe.close()
        assert cluster.workers[0].process.wait(5) == 0


@pytest.mark.parametrize("wait", WAITS)
def test_every_node_ends_when_the_first_one_dies(wait):
    with Cluster(nodes=3) as cluster:
        cluster.workers.append(cluster.workers.pop(0))  # so that the waiting worker belongs to another node
        assert_known_soon(cluster, wait)
        for manager in cluster.managers[1:]:
            manager.process.wait(5)


def spread(node):
    """Own a page in each MiB, so that the pages have different directory nodes."""
    node.array("spread", (8, 1 << 17), "i8", home="cyclic")[:, 0] = node.rank + 1


def read_spread(node):
    return node.array("spread", (8, 1 << 17), "i8", home="cyclic")[:, 0].tolist()


def survey(node, write):
    """Access each page; return its value or the text of the error."""
    array = node.array("spread", (8, 1 << 17), "i8", home="cyclic")
    found = []
    for row in range(8):
        try:
            if write:
                array[row, 0] = 50 + node.rank
            found.append(int(array[row, 0]))
            node.check()
        except dsm.PageLostError as error:
            found.append(str(error))
    return found


def test_pages_with_a_live_directory_and_owner_stay_usable():
    with Cluster(nodes=3) as cluster:
        first, second, _ = cluster.workers
        first.call(spread)
        kill(cluster.managers[2].process)
        wait_until(lambda: first.call(live) == (0, 1))
        # Node 0 owns all pages.  The directory node of rows 2 and 5 is node 2, that of the others node 0 or
        # 1.
        assert first.call(survey, True) == [50] * 8
        found = second.call(survey, True)
        assert [row for row, what in enumerate(found) if what != 51] == [2, 5]
        for row in (2, 5):
            assert f"page {row * 256} of region 'spread'" in found[row]
            assert "node 2" in found[row]
        # Node 0 sees the writes of node 1, and still has the pages that node 1 could not write.
        assert first.call(read_spread) == [51, 51, 50, 51, 51, 50, 51, 51]


def test_pages_of_a_dead_owner_are_lost_unless_there_is_a_copy():
    with Cluster(nodes=3) as cluster:
        first, second, third = cluster.workers
        third.call(spread)
        assert second.call(read_spread) == [3] * 8
        kill(cluster.managers[2].process)
        wait_until(lambda: first.call(live) == (0, 1))
        assert second.call(read_spread) == [3] * 8
        found = first.call(survey, False)
        for row in (2, 5):  # both the directory node and the owner are dead
            assert "lost with node 2" in found[row]
        written = second.call(survey, True)
        for row in (2, 5):
            assert isinstance(written[row], str)


def live(node):
    return node.nodes


def test_new_arrays_work_after_a_node_has_died():
    with Cluster(nodes=3) as cluster:
        first, second, _ = cluster.workers
        cluster.all(spread)
        kill(cluster.managers[2].process)
        wait_until(lambda: first.call(live) == (0, 1))
        first.call(write, 4)
        assert second.call(read) == 4


def test_only_the_next_owner_learns_that_a_worker_died_with_the_lock():
    with Cluster(nodes=2) as cluster:
        first, second = cluster.workers
        first.call(hold)
        waiting = second.start(take)
        wait_until(lambda: processes.waits_in_futex(second.pid))
        first.kill()
        assert waiting.result(10) is not None
        assert second.call(take) is None


def test_a_worker_killed_before_it_arrives_breaks_the_barrier():
    with Cluster(nodes=2, workers=2) as cluster:
        waiting = [worker.start(meet) for worker in cluster.workers[:3]]
        for worker in cluster.workers[:3]:
            wait_until(lambda pid=worker.pid: processes.waits_in_futex(pid))
        cluster.workers[3].kill()
        for future in waiting:
            with pytest.raises(dsm.BrokenBarrierError):
                future.result(10)


def write_forever(node):
    array = node.array("words", PAGE, "i8")
    value = 0
    while True:
        value += 1
        array[7] = value
        array[8] = value


def two_words(node):
    array = node.array("words", PAGE, "i8")
    later, earlier = int(array[8]), int(array[7])
    return earlier, later


def test_pages_stay_coherent_when_their_writer_is_killed():
    with Cluster(nodes=2, workers=2) as cluster:
        writer, neighbour, stranger, other = cluster.workers
        writer.start(write_forever)
        wait_until(lambda: stranger.call(two_words)[1] > 100)
        writer.kill()
        writer.process.wait(10)
        found = [worker.call(two_words) for worker in (neighbour, stranger, other)]
        assert len(set(found)) == 1
        earlier, later = found[0]
        assert earlier - later in (0, 1)
        neighbour.call(write, -1)
        assert other.call(two_words) == (-1, -1)
