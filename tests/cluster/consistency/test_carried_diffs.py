"""Pages that several nodes write in every step stay writable, and their diffs update the other copies."""

import numpy as np
import pytest

from dsm.base.limits import OS_PAGE_BYTES
from dsm.protocol.coherence.release.carried.sole_writers import SoleWriters
from dsm.testing import Cluster

SHAPE = (300, 333)
WARM_UP = 8


@pytest.fixture(scope="module", params=[2, 3, 5])
def cluster(request):
    with Cluster(nodes=request.param) as cluster:
        yield cluster


@pytest.fixture
def two():
    with Cluster(nodes=2) as cluster:
        yield cluster


def _matrix(node, name, page_size=4096):
    return node.array(name, SHAPE, consistency="release", home=0, page_size=page_size)


def _write_columns(node, name, steps, page_size=4096):
    """Return this node's faults and invalidations, and the pages that it has fetched."""
    matrix, before = _matrix(node, name, page_size), node.statistics()
    for step in range(steps):
        values = np.random.default_rng(step).random(SHAPE)
        matrix[:, node.rank :: node.size] = values[:, node.rank :: node.size]
        node.barrier()
        assert (matrix == values).all()
        node.barrier()
    after = node.statistics()
    return [getattr(after, it) - getattr(before, it) for it in ("faults", "invalidations", "pages_in")]


def test_a_repeating_step_has_no_fault_invalidation_or_fetch(two):
    two.all(_write_columns, "steady", WARM_UP)
    assert two.all(_write_columns, "steady", 20) == [[0, 0, 0], [0, 0, 0]]


@pytest.mark.parametrize("page_size", [4096, 65536, 1 << 21])
def test_every_node_reads_the_columns_of_all_writers(cluster, page_size):
    cluster.all(_write_columns, f"columns {page_size}", 2 * WARM_UP, page_size)


def _rehome(node):
    return node.rehome(_matrix(node, "moving"))


def test_the_homes_of_carried_pages_can_move(two):
    two.all(_write_columns, "moving", WARM_UP)
    assert two.workers[1].call(_rehome) == -(-8 * np.prod(SHAPE) // OS_PAGE_BYTES)
    two.all(_write_columns, "moving", WARM_UP)


def _race(node):
    marks, seen = node.array("marks", 50_000, "u1", consistency="release", home=0), []
    for step in range(30):
        marks[np.random.default_rng([step, node.rank]).integers(0, 50_000, 500)] = (
            step * node.size + node.rank
        )
        node.barrier()
        seen.append(marks.tobytes())
        node.barrier()
    return seen


def test_nodes_that_write_the_same_bytes_agree_after_a_barrier(cluster):
    first, *others = cluster.all(_race)
    assert all(seen == first for seen in others)


def _write_alone(node, steps):
    matrix, before = _matrix(node, "idle"), node.statistics().message_bytes_out
    for step in range(steps):
        matrix[:] = step + 0.1
        node.release()
    return node.statistics().message_bytes_out - before


def _values(node):
    node.acquire()
    return set(_matrix(node, "idle").flat)


def test_a_node_that_has_stopped_writing_gets_no_more_updates(two):
    two.all(_write_columns, "idle", WARM_UP)
    two.workers[0].call(_write_alone, SoleWriters.min_streak + SoleWriters.max_period // 2)
    assert two.workers[0].call(_write_alone, 10) < 10_000
    assert two.workers[1].call(_values) == {9.1}


def _faults_after_a_pause(node, steps):
    """Return the faults of one step that follows five idle ones."""
    _write_columns(node, "paused", steps)
    for _ in range(5):
        node.barrier()
    before = node.statistics().faults
    _matrix(node, "paused")[:, node.rank] += 1
    return node.statistics().faults - before


@pytest.mark.parametrize("steps", [8, 10])
def test_pages_are_no_longer_carried_after_four_unchanged_releases(two, steps):
    assert all(two.all(_faults_after_a_pause, steps))
