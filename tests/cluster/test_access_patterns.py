"""Generated access patterns give exact results, and read-ahead stops fetching pages that go unused."""

from __future__ import annotations

import os

import pytest

from dsm.config import fast_path
from dsm.testing import Cluster
from helpers.access_patterns import PAGE, PATTERNS, Program, draw_program, expect, run


@pytest.fixture(scope="module", params=[2, 3, 4])
def cluster(request):
    with Cluster(nodes=request.param, direct_copy=False) as cluster:
        yield cluster


def _excess_pages(cluster, program):
    """Check a program's results, and return by how many pages it exceeded its need."""
    sums, received = zip(*cluster.all(run, program, timeout=120), strict=True)
    expected, needed = expect(program, len(cluster.workers))
    assert list(sums) == expected, program
    return (sum(received) - needed) // PAGE


@pytest.mark.parametrize("consistency", ["sequential", "release"])
@pytest.mark.parametrize("writes", PATTERNS)
def test_every_rank_reads_what_was_written(cluster, writes, consistency):
    _excess_pages(cluster, draw_program(f"{len(cluster.workers)} {writes}", writes, consistency))


@pytest.mark.skipif(not fast_path(os.environ), reason="the short path is switched off")
def test_workers_with_their_own_tiles_stop_taking_each_others_pages():
    program = Program((292, 2048), "tiles", "tiles", "sequential", shift=0, steps=10)
    with Cluster(nodes=2, direct_copy=False) as cluster:
        assert _excess_pages(cluster, program) < 2 * 292 * 4  # twice the matrix, in six steps
