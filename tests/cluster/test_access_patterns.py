"""Generated access patterns give exact results, and move at most three times the pages that they need."""

from __future__ import annotations

import os

import pytest

from dsm.config import fast_path
from dsm.testing import Cluster
from helpers.access_patterns import PATTERNS, Program, draw_program, expect, run

#: For each node, the messages of barriers and heartbeats.
BARRIER_BYTES = 4096


@pytest.fixture(scope="module", params=[2, 3, 4])
def cluster(request):
    with Cluster(nodes=request.param, direct_copy=False) as cluster:
        yield cluster


@pytest.mark.parametrize("consistency", ["sequential", "release"])
@pytest.mark.parametrize("writes", PATTERNS)
def test_a_program_is_exact_and_moves_few_needless_bytes(cluster, writes, consistency):
    program = draw_program(f"{len(cluster.workers)} {writes}", writes, consistency)
    check(cluster, program)


@pytest.mark.parametrize("consistency", ["sequential", "release"])
@pytest.mark.parametrize(("writes", "reads"), [("cyclic_rows", "cyclic_rows"), ("blocks", "columns")])
def test_interleaved_pages_stay_with_their_users(cluster, writes, reads, consistency):
    check(cluster, Program((292, 2048), writes, reads, consistency, 0))


def check(cluster, program):
    sums, received = zip(*cluster.all(run, program, timeout=120), strict=True)
    expected, needed = expect(program, len(sums))
    assert list(sums) == expected, program
    if fast_path(os.environ):
        assert sum(received) <= 3 * needed + BARRIER_BYTES * len(sums), program


def _exchange_columns(node):
    """Return how many pages the plan has requested in the last step."""
    grid, planned = node.array("grid", (1500, 2, 1024)), []
    for step in range(8):
        grid[:, node.rank] = step
        node.barrier()
        assert (grid[:, 1 - node.rank, 0] == step).all()
        planned.append(node.statistics().pages_planned)
        node.barrier()
    return planned[-1] - planned[-2]


@pytest.mark.skipif(not fast_path(os.environ), reason="only the short path runs plans")
def test_a_plan_learns_thousands_of_single_pages():
    with Cluster(nodes=2, direct_copy=False) as cluster:
        for planned in cluster.all(_exchange_columns):
            assert 2000 < planned < 4000  # 3000 are needed
