"""Programs compute the same results while prefetch plans run, and a repeating step needs no Python."""

from __future__ import annotations

import os
import signal
from contextlib import nullcontext
from pathlib import Path

import numpy as np
import pytest

from dsm.base.settings import settings
from dsm.bench.kernels.running import KERNELS, run_shared
from dsm.testing import Cluster
from helpers.matrix import EVERYTHING, repeats
from helpers.planned_programs import (
    exchange,
    increment,
    litmus,
    pages_planned,
    periodic,
    peterson,
    sum_in_turn,
    take_tasks,
    update_in_place,
)
from helpers.sequential_programs import ITEMS
from helpers.waiting import wait_until

pytestmark = pytest.mark.skipif(not settings.fast_path, reason="the fast path is switched off")


@pytest.fixture(scope="module", params=[(2, 1), (3, 2), (4, 2)], ids=lambda shape: f"{shape[0]}x{shape[1]}")
def cluster(request):
    nodes, workers = request.param
    with Cluster(nodes=nodes, workers=workers) as cluster:
        yield cluster


@pytest.fixture(scope="module", params=[(4, 1), (3, 2), (4, 2)], ids=lambda shape: f"{shape[0]}x{shape[1]}")
def litmus_cluster(request):
    nodes, workers = request.param
    with Cluster(nodes=nodes, workers=workers) as cluster:
        yield cluster


# -- results -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(repeats(10)))
def test_periodic_programs_that_change_their_pattern_read_every_write(cluster, seed):
    cluster.all(periodic, seed, 20)


def test_threads_read_every_write(cluster):
    cluster.all(periodic, 100, repeats(80), 4096, 64, 3)


@pytest.mark.parametrize("page_size", [1 << 16, 1 << 21])
def test_programs_with_large_pages_read_every_write(two, page_size):
    two.all(periodic, 200, repeats(70), page_size, 8)


def test_pages_move_with_a_lock(cluster):
    assert set(cluster.all(increment, "locked", 12)) == {12 * len(cluster.workers)}


@pytest.mark.parametrize("has_flag", [False, True], ids=["plain", "with a flag"])
def test_sums_through_a_shared_page_are_exact(cluster, has_flag):
    cluster.all(sum_in_turn, f"sums {has_flag}", repeats(200), has_flag)


def _sum_with_a_blocked_signal(node):
    """Return the signals that are blocked afterwards."""
    before = signal.pthread_sigmask(signal.SIG_SETMASK, {signal.SIGUSR2})
    sum_in_turn(node, "masked sums", 100, False)
    return signal.pthread_sigmask(signal.SIG_SETMASK, before)


def test_barriers_that_drop_and_map_pages_restore_the_signal_mask(two):
    assert two.all(_sum_with_a_blocked_signal) == [{signal.SIGUSR2}] * 2


def test_updates_in_place_see_the_neighbours_last_step(cluster):
    assert all(cluster.all(update_in_place, "in place", repeats(300)))


def test_a_page_of_results_keeps_every_row(two):
    assert all(two.all(take_tasks, "tasks", 2000))


def test_petersons_lock_excludes(cluster):
    assert set(cluster.all(peterson, "peterson", repeats(150))) == {4 * repeats(150)}


@pytest.mark.parametrize(
    ("threads", "forbidden"),
    [
        (("Xy", "Yx"), ((0,), (0,))),
        (("XY", "yx"), ((), (1, 0))),
        (("xY", "yX"), ((1,), (1,))),
        (("X", "xY", "yx"), ((), (1,), (1, 0))),
        (("X", "Y", "xy", "yx"), ((), (), (1, 0), (1, 0))),
    ],
    ids=["SB", "MP", "LB", "WRC", "IRIW"],
)
def test_litmus_tests_show_no_forbidden_outcome(litmus_cluster, threads, forbidden):
    workers = litmus_cluster.workers
    # Every second rank comes first, so the threads share a node only if there are too few nodes.
    ranks = [*range(0, len(workers), 2), *range(1, len(workers), 2)][: len(threads)]
    by_rank = dict(zip(ranks, threads, strict=True))
    seen = litmus_cluster.all(litmus, " ".join(threads), by_rank, repeats(300))
    outcomes = set(zip(*(seen[rank] for rank in ranks), strict=True))
    assert {value for outcome in outcomes for values in outcome for value in values} <= {0, 1}
    assert forbidden not in outcomes


@pytest.mark.parametrize(
    ("program", "steps"),
    [
        (exchange, [20]),
        (increment, [12]),
        (sum_in_turn, [200, False]),
        (update_in_place, [300]),
        (peterson, [150]),
    ],
    ids=lambda it: getattr(it, "__name__", ""),
)
def test_a_program_that_repeats_itself_gets_pages_before_it_faults(two, program, steps):
    """The other tests would also pass without any plan."""
    before = sum(two.all(pages_planned))
    two.all(program, f"planned {program.__name__}", *steps)
    assert sum(two.all(pages_planned)) > before


def test_a_plan_is_dropped_when_its_pages_go_unused(two):
    two.all(exchange, "dropped", 20)
    two.all(exchange, "dropped", 100, False)
    before = two.all(pages_planned)
    two.all(exchange, "dropped", 50, False)
    assert two.all(pages_planned) == before


# -- disturbances --------------------------------------------------------------------------------------------


def _destroy(node, name):
    if node.rank == 0:
        node.destroy(name)
    for _ in range(4):  # the plans still name the array
        node.barrier(f"{name} barrier")


def test_an_array_can_be_destroyed_while_it_is_planned(cluster):
    for pages in 32, 4:
        cluster.all(exchange, "destroyed", 12, True, pages)
        cluster.all(_destroy, "destroyed")


def _use_block(node, is_writing, is_locked=True):
    """Under a lock, increment a block of pages or only read it."""
    block = node.array("block", (32, ITEMS), "i8", home=0)
    with node.lock("block") if is_locked else nullcontext():
        if is_writing:
            block += 1
        return set(block.ravel().tolist())


def _hand_block_back_and_forth(first, second):
    """Teach both nodes to fetch the block with the lock; `second` has it last."""
    for _ in range(6):
        first.call(_use_block, True)
        second.call(_use_block, True)


def _only_lock(node):
    with node.lock("block"):
        pass


def _stop(worker):
    os.kill(worker.pid, signal.SIGSTOP)
    threads = Path(f"/proc/{worker.pid}/task")
    wait_until(lambda: all("\nState:\tT" in status.read_text() for status in threads.glob("*/status")))


@pytest.mark.parametrize("ending", [signal.SIGCONT, signal.SIGKILL], ids=["continued", "killed"])
def test_a_stopped_worker_delays_planned_pages_but_not_the_grant(ending):
    with Cluster(nodes=2, workers=2) as cluster:
        first, _, second, holder = cluster.workers
        _hand_block_back_and_forth(first, second)
        assert holder.call(_use_block, True, False) == {13}
        _stop(holder)
        try:
            first.call(_only_lock)  # its plan asks for the pages that the stopped worker has mapped
        finally:
            os.kill(holder.pid, ending)
        assert first.call(_use_block, True) == {14}
        assert second.call(_use_block, False) == {14}


def _consume(node):
    """Read the block after each release of a semaphore, until this worker is killed."""
    while node.semaphore(f"filled {node.rank}", 0).acquire():
        _use_block(node, False, False)
        node.semaphore(f"read {node.rank}", 0).release()


def _produce(node, consumer, steps):
    """Write the block `steps` times, and wait for the consumer between two writes."""
    for step in range(steps):
        assert not step or node.semaphore(f"read {consumer}", 0).acquire()
        values = _use_block(node, True, False)
        node.semaphore(f"filled {consumer}", 0).release()
    return values


def test_a_worker_can_be_killed_while_a_plan_fetches_its_pages():
    with Cluster(nodes=2, workers=4) as cluster:
        writer, survivor = cluster.workers[0], cluster.workers[7]
        for rank in 4, 5, 6:
            cluster.workers[rank].start(_consume)
            values = writer.call(_produce, rank, 40)
            cluster.workers[rank].kill()
            assert survivor.call(_use_block, False, False) == values


# -- counts --------------------------------------------------------------------------------------------------

#: The counters are read after the warm-up, and after windows of so many steps.
WARM_UP, LONG_WINDOWS = 60, [100] * 3
WINDOWS = [10] * 48 + LONG_WINDOWS
SIDE = 1000 if EVERYTHING else 600


def _count_kernel(node, name, consistency, size):
    """Return the growth of this node's Python events, sent pages and planned pages in each window."""
    counters, ends = [], np.cumsum([WARM_UP, *WINDOWS]).tolist()

    def on_step(step):
        if step in ends:
            it = node.statistics()
            counters.append((it.python_events, it.pages_out, it.pages_planned))

    report = run_shared(node, name, consistency, size, ends[-1] + 10, on_step)
    if node.rank == 0:
        report.check()
    return np.diff(counters, axis=0).T.tolist()


@pytest.mark.parametrize("consistency", ["sequential", "release"])
@pytest.mark.parametrize(
    ("name", "size", "nodes", "workers"),
    [("stencil", SIDE, 2, 1), ("stencil", SIDE, 4, 2), ("gradient", 200, 2, 1), ("pipeline", 20_000, 2, 1)],
)
def test_a_repeating_step_runs_no_python(name, size, nodes, workers, consistency):
    with Cluster(nodes=nodes, workers=workers) as cluster:
        counts = np.array(cluster.all(_count_kernel, name, consistency, size)[::workers])
    events, sent, planned = counts.transpose(1, 0, 2)  # by node and window
    steps = sum(WINDOWS)
    assert planned.sum() >= steps or consistency == "release"
    # Timers and the calls of `statistics` hand some events to Python, but the steps themselves do not.
    # A short window can miss the timers.
    assert (10 * events < WINDOWS).any(axis=1).all(), events
    # A long one also sees rare costs, such as probes.  A busy machine can stretch any one of them.
    assert (2 * events < WINDOWS)[:, -len(LONG_WINDOWS) :].any(axis=1).all(), events
    if name == "stencil":
        # A row covers up to three pages, and crosses each border in both directions.
        assert sent.sum() <= 2 * (3 * 2 * (nodes - 1)) * steps


def _bytes_sent_in_buckets(node, consistency):
    before = node.statistics().bytes_out
    run_shared(node, "buckets", consistency)
    return node.statistics().bytes_out - before


@pytest.mark.parametrize("consistency", ["sequential", "release"])
def test_a_bulk_exchange_sends_its_data_once(consistency):
    with Cluster(nodes=2) as cluster:
        sent = sum(cluster.all(_bytes_sent_in_buckets, consistency))
    exchanged = 8 * KERNELS["buckets"].size  # each rank sends half of its keys
    read_by_the_check = exchanged  # rank 0 reads the other rank's half of the result
    assert sent <= 1.1 * (exchanged + read_by_the_check)


def _scatter_in_turn(node, pages, steps, counter="faults_write", first=range(0)):
    """Write to all pages in random order, on one node after the other.  Return the faults of each step.

    The pages in `first` come before the others.
    """
    counts, faults = node.array("scattered", (pages, 512), "i8", consistency="sequential"), []
    for step in range(steps):
        before = getattr(node.statistics(), counter)
        if step % 2 == node.rank:
            others = np.random.default_rng(step).permutation(np.setdiff1d(range(pages), first))
            np.add.at(counts[:, 0], [*first, *others], 1)
            faults.append(getattr(node.statistics(), counter) - before)
        node.barrier()
    assert (counts[:, 0] == steps).all()
    return faults


def test_a_plan_learns_many_pages_that_are_written_in_random_order():
    with Cluster(nodes=2) as cluster:
        for faults in cluster.all(_scatter_in_turn, 3000, 14, timeout=120):
            assert min(faults) < 100


def test_random_writes_that_begin_with_gaps_are_not_probed_page_by_page():
    with Cluster(nodes=2) as cluster:
        for faults in cluster.all(_scatter_in_turn, 3000, 10, "faults_local", range(0, 480, 60), timeout=120):
            assert max(faults) < 2000
