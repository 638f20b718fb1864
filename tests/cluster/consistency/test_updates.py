"""Steady steps under the update protocol have no faults, run no Python, and send no unused bytes."""

from typing import NamedTuple
from unittest.mock import patch

import numpy as np
import pytest

from dsm.base.settings import settings
from dsm.testing import Cluster
from dsm.testing.cluster import Worker

needs_fast_path = pytest.mark.skipif(not settings.fast_path, reason="the fast path is switched off")

#: An item that arrives together with other work for Python, such as a timer, goes to Python too.
STRAY_EVENTS = 20
#: A copy is tested at growing intervals (unused.c), and none of these tests falls into the measured steps.
WARM_UP, STEPS = 320, 100
SIDE = 128


@pytest.fixture(scope="module")
def cluster():
    with Cluster(nodes=4, workers=2) as cluster:
        yield cluster


class Cost(NamedTuple):
    """The highest counts of any node."""

    faults: int
    python_events: int
    messages_out: int
    message_bytes_out: int


def _repeat(node, program, name, warm_up, steps, stretches):
    step, costs = program(node, name), []
    for _ in range(warm_up):
        step()
    for _ in range(stretches):
        before = node.statistics()
        for _ in range(steps):
            step()
        after = node.statistics()
        node.barrier()  # the end of a call must not count on another node
        costs.append([getattr(after, it) - getattr(before, it) for it in Cost._fields])
    return costs


def costs(cluster, program, warm_up=WARM_UP, steps=STEPS, stretches=1):
    """Return the cost of each stretch of steps after a warm-up.  ``program(node, name)`` returns the step."""
    found = cluster.all(_repeat, program, program.__name__, warm_up, steps, stretches, timeout=100)
    return [Cost(*it) for it in np.max(found, axis=0).tolist()]


def cost(cluster, program, warm_up=WARM_UP, steps=STEPS):
    return costs(cluster, program, warm_up, steps)[0]


def grid(node, name, side):
    """Return this worker's rows of a new grid, between one row of each neighbour."""
    array, rows = node.array(name, (side + 2, side + 2), consistency="release"), node.part(side)
    array[rows.start + 1 : rows.stop + 1] = np.random.default_rng(node.rank).random(side + 2)
    node.barrier()
    return array[rows.start : rows.stop + 2]


def around(rows):
    return rows[:-2, 1:-1] + rows[2:, 1:-1] + rows[1:-1, :-2] + rows[1:-1, 2:]


def smooth(first, second, synchronize):
    """Sweep from each grid to the other one.  A random source makes every sweep change every element."""
    for old, new in (first, second), (second, first):
        new[1:-1, 1:-1] = around(old) / 4 + np.random.default_rng().random()
        synchronize()


# -- steady steps ------------------------------------------------------------------------------------------


def stencil(node, name, synchronize=None):
    grids = [grid(node, f"{name} {it}", SIDE) for it in range(2)]
    return lambda: smooth(*grids, synchronize or node.barrier)


def multigrid(node, name, synchronize=None):
    levels = [[grid(node, f"{name} {level} {it}", SIDE >> level) for it in range(2)] for level in range(2)]
    synchronize = synchronize or node.barrier

    def cycle(level=0):
        fine, other = levels[level]
        smooth(fine, other, synchronize)
        if level + 1 < len(levels):
            coarse = levels[level + 1][0]
            coarse[1:-1, 1:-1] = fine[1:-1:2, 1:-1:2]
            synchronize()
            cycle(level + 1)
            fine[1:-1, 1:-1] = (fine[1:-1, 1:-1] + coarse[1:-1, 1:-1].repeat(2, 0).repeat(2, 1)) / 2
            synchronize()

    return cycle


def _and_allreduce(node, step):
    return lambda: (step(), node.allreduce(0.5))


def stencil_and_allreduce(node, name):
    return _and_allreduce(node, stencil(node, name))


def multigrid_and_allreduce(node, name):
    return _and_allreduce(node, multigrid(node, name))


def stencil_with_allreduce_as_barrier(node, name):
    return stencil(node, name, lambda: node.allreduce(0.5))


@needs_fast_path
@pytest.mark.parametrize(
    "program",
    [stencil, multigrid, stencil_and_allreduce, multigrid_and_allreduce, stencil_with_allreduce_as_barrier],
)
def test_a_steady_step_has_no_fault_and_runs_no_python(cluster, program):
    found = cost(cluster, program)
    assert found.faults == 0 and found.python_events <= STRAY_EVENTS
    assert found.message_bytes_out > STEPS * SIDE, "the borders must keep changing"


# -- synchronization objects -------------------------------------------------------------------------------


def _beside_an_array(node, name, synchronize):
    """Return a step that changes this worker's element of a page that all write to, and then synchronizes."""
    counts = node.array(name, node.size, "i8", consistency="release")

    def step():
        counts[node.rank] += 1
        synchronize()
        node.barrier()

    return step


def lock(node, name):
    guard, total = node.lock(name), node.array(name, 1, "i8", consistency="release")

    # After the usual 1 ms, a holder that is descheduled would send the waiters to Python's queue.
    @patch("dsm.worker.synchronization.locks._NATIVE_WAIT_NS", 10**10)
    def step():
        with guard:
            total[0] += 1
        node.barrier()

    return step


def semaphore(node, name):
    own, following = (node.semaphore(f"{name} {rank % node.size}", 0) for rank in (node.rank, node.rank + 1))
    return _beside_an_array(node, name, lambda: (following.release(), own.acquire()))


def atomic(node, name):
    counter = node.atomic(name)
    return _beside_an_array(node, name, lambda: counter.fetch_add(1))


def _total(node, name):
    return int(node.open(name).sum())


@needs_fast_path
@pytest.mark.parametrize("program", [lock, semaphore, atomic])
def test_synchronization_beside_an_array_runs_no_python(cluster, program):
    found = costs(cluster, program, stretches=3)
    assert not any(it.faults for it in found)
    # On a busy machine, a timer starts a burst of stray events.  A step's own would be in every stretch.
    assert min(it.python_events for it in found) <= STRAY_EVENTS
    assert set(cluster.all(_total, program.__name__)) == {len(cluster.workers) * (WARM_UP + 3 * STEPS)}


# -- subscriptions -----------------------------------------------------------------------------------------


def only_barriers(node, name):
    return node.barrier


def read_once(node, name):
    """All workers read an array once.  From then on, only rank 0 uses it."""
    array = node.array(name, 1 << 15, "u8", consistency="release")
    array[node.part(array)] = 1
    node.barrier()
    assert array.all()
    node.barrier()

    def step():
        if node.rank == 0:
            array[:] += np.uint64(0x0101010101010101)
        node.barrier()

    return step


def table(node, name):
    """All workers fill a table, and then only read it."""
    array = node.array(name, 1 << 15, "u8", consistency="release")
    array[node.part(array)] = 1
    node.barrier()
    return lambda: (array.sum(), node.barrier())


@pytest.mark.parametrize("program", [read_once, table], ids=["an unused subscription", "a table"])
def test_barriers_send_nothing_for_pages_that_no_other_node_needs(cluster, program):
    barriers, found = cost(cluster, only_barriers, warm_up=20), cost(cluster, program, warm_up=50)
    assert found.faults == 0
    # Heartbeats add a few.  One update or acknowledgement in each step would add more.
    assert found.messages_out < barriers.messages_out + STEPS / 4
    assert found.message_bytes_out < barriers.message_bytes_out + 4096


def beside_a_heap_and_homes(node, name):
    """A stencil, after every worker has written to a heap's block and to arrays with homes."""
    node.heap(name, consistency="release").alloc(4096).array()[:] = 1
    for home in 0, "block":
        node.array(f"{name} at {home}", node.size, consistency="release", home=home)[node.rank] = 1
    return stencil(node, name)


@needs_fast_path
def test_heaps_and_homes_use_the_update_protocol_too():
    with Cluster(nodes=3) as cluster:
        assert cost(cluster, beside_a_heap_and_homes).python_events <= STRAY_EVENTS


def _add(node, index):
    array = node.array("late", (3, 1024), "i8", consistency="release")
    with node.lock("late"):
        array[index] += 1
        return array.min(axis=1).tolist()


def test_a_node_that_joins_late_reads_and_writes_an_existing_array():
    with Cluster(nodes=2) as cluster:
        first, second = cluster.workers
        first.call(_add, 0)
        second.call(_add, 1)
        cluster.workers.append(late := Worker(cluster.add_node().socket, 1, 2, None))
        late.wait_attached()

        assert late.call(_add, 2) == [1, 1, 1]
        assert first.call(_add, 0) == [2, 1, 1]
        assert late.call(_add, 1) == [2, 2, 1]
        assert second.call(_add, 2) == [2, 2, 2]


def _count_beside_the_home(node, name):
    array = node.array(name, 512, "i8", consistency="release", home=0)
    for _ in range(20):
        array[0] += 1
        node.release()


def _copyset(node, name):
    return node.page_table(node.open(name))["copyset"].max()


@pytest.mark.parametrize(("setting", "subscribers"), [("on", 1), ("off", 2)])
def test_an_idle_home_keeps_its_copy_only_without_single_writer(setting, subscribers, monkeypatch):
    monkeypatch.setenv("DSM_SINGLE_WRITER", setting)
    with Cluster(nodes=2) as cluster:
        cluster.workers[1].call(_count_beside_the_home, "count")
        assert cluster.workers[0].call(_copyset, "count") == subscribers
