"""Two writers of a page exchange its diffs, in C at barriers, and pages with one writer become private."""

import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

import dsm
from dsm.base.settings import settings
from dsm.testing import Cluster
from helpers.waiting import wait_until

#: Each row has about four pages to itself, and shares one with the next row.
SHAPE = (60, 2500)
WARM_UP = 70


@pytest.fixture(scope="module", params=[2, 3])
def cluster(request):
    """With three nodes, the last one only reads."""
    with Cluster(nodes=request.param) as cluster:
        yield cluster


def _matrix(node, name, page_size=4096):
    return node.array(name, SHAPE, "u8", consistency="release", home=0, page_size=page_size)


#: Adding this changes all bytes of an element.
STEP = np.uint64(0x0101010101010101)


def _add_to_rows(node, name, steps, page_size=4096):
    """Return the events that Python has handled, the faults, and the bytes sent."""
    matrix, before = _matrix(node, name, page_size), node.statistics()
    for _ in range(steps):
        if node.rank < 2:
            matrix[node.rank :: 2] += STEP
        node.barrier()
    after = node.statistics()
    return [
        getattr(after, it) - getattr(before, it) for it in ("python_events", "faults", "message_bytes_out")
    ]


def _has_steps(node, name, steps, page_size=4096):
    return (_matrix(node, name, page_size) == np.uint64(int(STEP) * steps % 2**64)).all()


@pytest.mark.skipif(not settings.fast_path, reason="needs the fast path")
def test_steady_steps_run_in_c_and_send_only_the_pages_with_two_writers(cluster):
    steps = WARM_UP
    while max(events for events, _, _ in cluster.all(_add_to_rows, "steady", WARM_UP)) >= WARM_UP:
        steps += WARM_UP  # the pages settle later on a busy machine
        assert steps <= 8 * WARM_UP, "the steps do not become steady"
    for events, faults, sent in cluster.all(_add_to_rows, "steady", 200):
        # A round in Python has at least two events.  Timers add some too, more of them on a busy machine.
        assert events < 200 and faults == 0 and sent < 200 * SHAPE[0] * 4096
    assert all(cluster.all(_has_steps, "steady", steps + 200))


@pytest.mark.parametrize("page_size", [4096, 8192, 32768, 65536])
def test_private_and_exchanged_pages_can_gain_readers(cluster, page_size):
    name = f"readers {page_size}"
    for phase in range(1, 4):
        cluster.all(_add_to_rows, name, 25, page_size)
        assert all(cluster.all(_has_steps, name, 25 * phase, page_size))


def _read_a_moving_row(node):
    matrix, before = _matrix(node, "pivot"), node.statistics().pages_in
    for row in range(SHAPE[0]):
        if node.rank < 2:
            assert matrix[row, 1200] == np.uint64(int(STEP) * (2 * WARM_UP + row))
            matrix[node.rank :: 2][(row - node.rank) // 2 + 1 :] += STEP
        node.barrier()
    return node.statistics().pages_in - before


def _privatize_rows(node):
    """Share every page first.  Read-ahead skips only pages that the reader once had."""
    for _ in range(8):
        if node.rank < 2:
            _matrix(node, "pivot")[:, node.rank :: 2] += STEP
        node.barrier()
    _add_to_rows(node, "pivot", 2 * WARM_UP - 8)


def test_read_ahead_leaves_private_pages_with_their_writer(cluster):
    cluster.all(_privatize_rows)
    assert max(cluster.all(_read_a_moving_row)) <= SHAPE[0]


def _disturbed_steps(node, name, rank):
    """Calls from another thread cause adoptions on one node, which then pauses before its partner does."""
    with ThreadPoolExecutor() as pool:
        steps = pool.submit(_add_to_rows, node, name, 20)
        while node.rank == rank and not steps.done():
            node.statistics()
        steps.result()


@pytest.mark.skipif(not settings.fast_path, reason="needs the fast path")
@pytest.mark.parametrize("rank", [0, 1])
def test_partners_return_to_c_together_after_a_pause(cluster, rank):
    name = f"paused {rank}"
    cluster.all(_add_to_rows, name, 2 * WARM_UP)
    cluster.all(_disturbed_steps, name, rank)
    cluster.all(_add_to_rows, name, WARM_UP)
    # Timers can start another pause on a busy machine.
    assert any(max(cluster.all(_add_to_rows, name, WARM_UP))[0] < WARM_UP for _ in range(3))


def _release_before_barriers(node):
    """A release outside the barrier closes an interval, which the barrier must still pass on."""
    cell = node.array("cell", 1, consistency="release", home=0)
    for value in range(1, 10):
        _add_to_rows(node, "beside", 10)
        if node.rank == value % node.size:
            cell[0] = value
            for _ in range(8):  # until the region takes no part in releases
                node.release()
        node.barrier()
        assert cell[0] == value


def test_a_barrier_after_steady_steps_passes_on_earlier_write_notices(cluster):
    cluster.all(_release_before_barriers)


def _interrupted_columns(node, races):
    """Another thread keeps waking the manager's Python, which then adopts C's exchanges."""
    matrix, done, seen = _matrix(node, f"interrupted {races}"), threading.Event(), []

    def interrupt():
        while not done.wait(0.005):
            node.statistics()

    with ThreadPoolExecutor() as pool:
        pool.submit(interrupt)
        try:
            for step in range(1, 150):
                if node.rank < 2:
                    matrix[1:, node.rank :: 2] = step * int(STEP)
                    if races and step % 10 == 0:
                        matrix[0, -1] = step + node.rank
                node.barrier()
                if node.rank < 2:
                    assert (matrix[1:] == np.uint64(step * int(STEP))).all()
                    seen.append(matrix[0, -1])
                node.barrier()
        finally:
            done.set()
    return seen


@pytest.mark.parametrize("races", [False, True])
def test_adopted_exchanges_lose_nothing(cluster, races):
    first, second, *_ = cluster.all(_interrupted_columns, races)
    assert first == second


def _kill_during_exchange(node, partner):
    """Stop the partner's manager, and kill it once the engine has adopted C's unanswered exchanges."""

    def kill():
        try:
            wait_until(lambda: node.statistics().message_bytes_out > before + 50_000)
        finally:
            os.kill(partner, signal.SIGKILL)

    os.kill(partner, signal.SIGSTOP)
    before = node.statistics().message_bytes_out
    with ThreadPoolExecutor() as pool:
        killed = pool.submit(kill)
        try:
            _add_to_rows(node, "death", 1)
        finally:
            killed.result()


def _write_own_page(node):
    node.array("after", 1, consistency="release", home=0)[0] = 1
    node.release()
    return _matrix(node, "death")[0, 0]


def test_the_death_of_a_partner_ends_the_release():
    with Cluster(nodes=2) as cluster:
        cluster.all(_add_to_rows, "death", WARM_UP)
        waiting = cluster.workers[0].start(_kill_during_exchange, cluster.managers[1].pid)
        with pytest.raises(dsm.DSMError):
            waiting.result()
        assert cluster.workers[0].call(_write_own_page) == (WARM_UP + 1) * int(STEP)
