"""Eager heaps: a manager allocates their memory in steps and answers other requests in between."""

from __future__ import annotations

import contextlib
import resource

import pytest

from dsm.errors import DSMError
from dsm.system.processes import proc
from dsm.testing import Cluster
from helpers import heap_programs as programs
from helpers.waiting import wait_until

MIB = 1 << 20
LARGE = 256 * MIB

pytestmark = pytest.mark.usefixtures("slow_managers")


@pytest.fixture(scope="module")
def gate(tmp_path_factory):
    """The file that stops managers while they allocate eager memory, if they are started now; see `gated`."""
    path = tmp_path_factory.mktemp("gate") / "closed"
    with pytest.MonkeyPatch.context() as patched:
        patched.setenv("DSM_TEST_GATE", str(path))
        yield path


@pytest.fixture(scope="module")
def cluster(gate):
    with Cluster(nodes=2, workers=2) as cluster:
        yield cluster


@pytest.fixture
def workers(cluster):
    return cluster.workers


def _large(node, name):
    heap = node.heap(name)
    try:
        block = heap.alloc(LARGE)
    except DSMError as error:
        return type(error).__name__
    return heap.statistics().locked, block.ref()


def _eager(worker, name, manager):
    worker.call(programs.heap, name, {"kind": "eager", "manager": manager, "min_system_alloc": "1M"})


@contextlib.contextmanager
def _half_way(gate, cluster):
    """Let node 0 allocate only half of a large region for the duration of the block."""
    before = _frames(cluster.managers[0])
    gate.touch()
    try:
        yield lambda: wait_until(lambda: _frames(cluster.managers[0]) - before, what="a region")
    finally:
        gate.unlink()


def _frames(manager):
    """Return the regions for which a manager has memory."""
    return {link for link in proc.descriptors(manager.pid) if "dsm-frames" in link}


@pytest.mark.parametrize("manager", ["pooled", "direct"])
def test_other_requests_are_answered_while_eager_memory_is_allocated(gate, cluster, workers, manager):
    name = f"large-{manager}"
    _eager(workers[0], name, manager)
    workers[1].call(programs.heap, name)
    with _half_way(gate, cluster) as begun:
        block = workers[0].start(_large, name)
        begun()
        for _ in range(5):
            assert workers[1].call(programs.figures, name).allocations == 0
    locked, ref = block.result()
    assert locked >= LARGE or locked <= resource.getrlimit(resource.RLIMIT_MEMLOCK)[0]
    workers[0].call(programs.free, [ref])
    workers[0].call(programs.destroy, name)


@pytest.mark.parametrize("manager", ["pooled", "direct"])
def test_a_heap_may_be_destroyed_while_its_eager_memory_is_allocated(gate, cluster, manager):
    first, second = cluster.workers[:2]
    before = _frames(cluster.managers[0])
    _eager(first, "short", manager)
    with _half_way(gate, cluster) as begun:
        block = first.start(_large, "short")
        begun()
        second.call(programs.destroy, "short")
        assert block.result() == "ClosedError"
    wait_until(lambda: _frames(cluster.managers[0]) <= before)


@pytest.mark.parametrize("half_way", [True, False])
def test_a_worker_may_die_while_its_eager_memory_is_allocated(gate, half_way):
    with Cluster(nodes=1, workers=2) as cluster:
        dying, other = cluster.workers
        _eager(dying, "left", "direct")
        with _half_way(gate, cluster) if half_way else contextlib.nullcontext(lambda: None) as begun:
            dying.start(_large, "left")
            begun()
            wait_until(lambda: other.call(programs.figures, "left").in_use == 1)
            dying.kill()
            dying.process.wait()
        # The block is dropped, unless the worker had it already: then it stays in use.
        wait_until(lambda: other.call(programs.figures, "left").managed in (0, LARGE))
        assert other.call(_large, "left")[0] in (0, LARGE)
        assert other.call(programs.check, "left") is None
