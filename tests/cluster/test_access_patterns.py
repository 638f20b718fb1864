"""Generated access patterns give exact results."""

from __future__ import annotations

import pytest

from dsm.testing import Cluster
from helpers.access_patterns import PATTERNS, draw_program, expect, run


@pytest.fixture(scope="module", params=[2, 3, 4])
def cluster(request):
    with Cluster(nodes=request.param, direct_copy=False) as cluster:
        yield cluster


@pytest.mark.parametrize("consistency", ["sequential", "release"])
@pytest.mark.parametrize("writes", PATTERNS)
def test_every_rank_reads_what_was_written(cluster, writes, consistency):
    program = draw_program(f"{len(cluster.workers)} {writes}", writes, consistency)
    sums = [sums for sums, _ in cluster.all(run, program, timeout=120)]
    assert sums == expect(program, len(cluster.workers))[0], program
