"""Generated access patterns give exact results, and move few pages that they do not need."""

from __future__ import annotations

from itertools import pairwise

import numpy as np
import pytest

from dsm.base.settings import settings
from dsm.testing import Cluster
from helpers.access_patterns import PAGE, PATTERNS, Program, draw_program, expect, run

#: For each node, the messages of barriers and heartbeats.
BARRIER_BYTES = 4096
#: The bytes that may move for each one that is needed.  Under `release`, a page that is read once also gets
#: four updates before its node unsubscribes.
FACTORS = {"sequential": 3, "release": 5}


@pytest.fixture(scope="module", params=[2, 3, 4])
def cluster(request):
    with Cluster(nodes=request.param) as cluster:
        yield cluster


@pytest.mark.parametrize("consistency", ["sequential", "release"])
@pytest.mark.parametrize("writes", PATTERNS)
def test_a_program_is_exact_and_moves_few_needless_bytes(cluster, writes, consistency):
    program = draw_program(f"{len(cluster.workers)} {writes}", writes, consistency)
    # Random reads of a sixteenth of the pages make read-ahead keep whole chunks subscribed.
    keeps_chunks = (len(cluster.workers), *program[1:4]) == (2, "cyclic_rows", "random_rows", "release")
    check(cluster, program, 20 if keeps_chunks else None)


@pytest.mark.parametrize("consistency", ["sequential", "release"])
@pytest.mark.parametrize(
    ("writes", "reads", "first_steps", "width"),
    [("cyclic_rows", "cyclic_rows", 8, 2048), ("blocks", "columns", 4, 8192)],
)
def test_interleaved_pages_stay_with_their_users(cluster, writes, reads, first_steps, width, consistency):
    """Cyclic rows need no page at all.  On a busy machine, wrong guesses take up to six steps to die out.

    The columns are 16 pages apart, because read-ahead also fetches gaps of up to four pages.
    """
    check(cluster, Program((600_000 // width, width), writes, reads, consistency, 0, first_steps))


@pytest.mark.parametrize("width", [5000, 6500])
def test_a_relay_of_columns_leaves_the_pages_between_their_borders(cluster, width):
    check(cluster, Program((120, width), "columns", "columns", "sequential", 0))


def check(cluster, program, factor=None):
    sums, received = zip(*cluster.all(run, program, timeout=120), strict=True)
    expected, needed = expect(program, len(sums))
    assert list(sums) == expected, program
    if settings.fast_path:
        excess = sum(received) - (factor or FACTORS[program.consistency]) * needed
        # A heartbeat can interrupt a relay in any one step, and the run then moves once more.
        assert np.median(excess) <= BARRIER_BYTES * len(sums), program


ROWS, FIRST_ROWS = 120, 40


def _eliminate(node, row_pages):
    """Subtract each row from those below it.  Return the sum, and the pages received after `FIRST_ROWS`."""
    matrix = node.array("rows", (ROWS, row_pages * PAGE // 8), "i8")
    matrix[node.rank :: node.size] = np.arange(ROWS)[node.rank :: node.size, None]
    received = []
    for k in range(ROWS):
        node.barrier()
        received.append(node.statistics().pages_in)
        matrix[k + 1 + (node.rank - k - 1) % node.size :: node.size] -= matrix[k].copy()
    received = node.statistics().pages_in - received[FIRST_ROWS]
    total = matrix[node.rank :: node.size].sum()
    node.barrier()
    if node.rank == 0:
        node.destroy("rows")
    return total, received


@pytest.mark.skipif(not settings.fast_path, reason="only the fast path distinguishes steps")
@pytest.mark.parametrize("row_pages", [1, 2, 8])
def test_a_moving_row_is_fetched_with_few_of_the_rows_ahead(cluster, row_pages):
    """On a busy machine, a rare run moves more, so judge the median."""
    totals, received = np.sum([cluster.all(_eliminate, row_pages) for _ in range(3)], axis=1).T
    assert (totals == (ROWS - 1) * row_pages * PAGE // 8).all()
    assert np.median(received) <= 2.5 * (ROWS - FIRST_ROWS) * row_pages * (len(cluster.workers) - 1), received


def _read_slowly(node, step_pages):
    """Read a page of another node after each barrier, and return the number of faults."""
    matrix = node.array("input", (ROWS, step_pages * PAGE // 8), "i8")
    if node.rank == 0:
        matrix[:] = 1
    node.barrier()
    before = node.statistics().faults
    for row in matrix[1:]:
        assert row[0] == 1
        node.barrier()
    return node.statistics().faults - before


@pytest.mark.parametrize("step_pages", [1, 4, 10, 20])
def test_a_slow_walk_over_unchanged_pages_keeps_its_read_ahead(step_pages):
    with Cluster(nodes=2) as cluster:
        assert cluster.all(_read_slowly, step_pages)[1] < ROWS // 4


def _exchange_columns(node, consistency, steps=16):
    """Return the node's statistics after each step."""
    grid, history = node.array("grid", (1500, 2, 1024), consistency=consistency), []
    for step in range(steps):
        grid[:, node.rank] = step
        node.barrier()
        assert (grid[:, 1 - node.rank, 0] == step).all()
        history.append(node.statistics())
        node.barrier()
    return history


@pytest.mark.skipif(not settings.fast_path, reason="only the fast path runs plans")
def test_a_plan_for_thousands_of_single_pages_saves_faults_and_transfers():
    """On a busy machine, a plan forms later and workers overtake it.  So judge the best of the late steps."""
    with Cluster(nodes=2) as cluster:
        histories = cluster.all(_exchange_columns, "sequential", 32, timeout=120)
    counts = [[(it.faults_write, it.pages_in) for it in history[16:]] for history in histories]
    faults, pages = np.diff(counts, axis=1).transpose(2, 0, 1)  # by node and step
    assert (faults.min(axis=1) < 10).all(), faults  # read-ahead alone takes about 30
    assert pages.sum(axis=0).min() < 5000, pages  # 3000 are needed, and read-ahead alone moves 6000


def test_thousands_of_subscribed_single_pages_need_few_signals():
    with Cluster(nodes=2) as cluster:
        for history in cluster.all(_exchange_columns, "release"):
            assert min(after.faults_local - it.faults_local for it, after in pairwise(history[7:])) < 500
