"""Nodes that write to the same pages of a `release` array in every step see each other's values."""

import os
from unittest import mock

import numpy as np
import pytest

from dsm.base.limits import OS_PAGE_BYTES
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


@pytest.fixture(params=["first-touch", 0])
def home(request):
    """Let the homes move, or keep them on node 0."""
    return request.param


def _matrix(node, name, home, page_size=4096):
    with mock.patch.dict(os.environ, DSM_SINGLE_WRITER="off" if home == 0 else "on"):
        return node.array(f"{name} {home}", SHAPE, consistency="release", home=home, page_size=page_size)


def _write_columns(node, name, home, steps, page_size=4096):
    """Return this node's faults and invalidations, and the pages that it has fetched."""
    matrix, before = _matrix(node, name, home, page_size), node.statistics()
    for step in range(steps):
        values = np.random.default_rng(step).random(SHAPE)
        matrix[:, node.rank :: node.size] = values[:, node.rank :: node.size]
        node.barrier()
        assert (matrix == values).all()
        node.barrier()
    after = node.statistics()
    return [getattr(after, it) - getattr(before, it) for it in ("faults", "invalidations", "pages_in")]


def test_a_repeating_step_has_no_fault_invalidation_or_fetch(two):
    two.all(_write_columns, "steady", "first-touch", WARM_UP)
    assert two.all(_write_columns, "steady", "first-touch", 20) == [[0, 0, 0], [0, 0, 0]]


@pytest.mark.parametrize("page_size", [4096, 65536, 1 << 21])
def test_every_node_reads_the_columns_of_all_writers(cluster, home, page_size):
    cluster.all(_write_columns, f"columns {page_size}", home, 2 * WARM_UP, page_size)


def _rehome(node):
    return node.rehome(_matrix(node, "moving", 0))


def test_the_homes_of_pages_with_two_writers_can_move(two):
    two.all(_write_columns, "moving", 0, WARM_UP)
    assert two.workers[1].call(_rehome) == -(-8 * np.prod(SHAPE) // OS_PAGE_BYTES)
    two.all(_write_columns, "moving", 0, WARM_UP)


def _race(node, home):
    marks, seen = node.array(f"marks {home}", 50_000, "u1", consistency="release", home=home), []
    for step in range(30):
        marks[np.random.default_rng([step, node.rank]).integers(0, 50_000, 500)] = (
            step * node.size + node.rank
        )
        node.barrier()
        seen.append(marks.tobytes())
        node.barrier()
    return seen


def test_nodes_that_write_the_same_bytes_agree_after_a_barrier(cluster, home):
    first, *others = cluster.all(_race, home)
    assert all(seen == first for seen in others)


def _release_before_barriers(node, home):
    """A release outside the barrier closes an interval, which the barrier must still pass on."""
    other = node.array("other", 1, consistency="release", home=0)
    cell = node.array(f"cell {home}", 1, consistency="release", home=home)
    for value in range(1, 10):
        node.barrier()
        if node.rank == value % node.size:
            cell[0] = value
            for _ in range(value % 3):
                node.release()
        node.barrier()
        assert (cell[0], other[0]) == (value, 0)


def test_a_barrier_passes_on_earlier_releases(cluster, home):
    cluster.all(_release_before_barriers, home)
