"""Litmus tests on real processes: outcomes that `sequential` forbids never occur.

The variables are in one page, or each in its own.  Workers of one node share memory in hardware, where store
buffering is allowed (x86 TSO).  Between nodes it is not.
"""

from __future__ import annotations

import pytest

from dsm.testing import Cluster
from helpers import sequential_programs

ROUNDS = 60
ONE_PAGE, OWN_PAGES = 1, sequential_programs.ITEMS


def _cluster(nodes, workers, fast_path):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DSM_FAST_PATH", str(fast_path))
        cluster = Cluster(nodes=nodes, workers=workers)
    with cluster:
        cluster.nodes = nodes
        yield cluster


def _name(shape):
    return f"{shape[0]}x{shape[1]}" + ("" if shape[2] else "-python")


@pytest.fixture(scope="module", params=[(1, 4, 1), (2, 2, 1), (4, 1, 1), (2, 2, 0)], ids=_name)
def cluster(request):
    yield from _cluster(*request.param)


@pytest.fixture(scope="module", params=[(1, 2, 1), (2, 1, 1), (2, 1, 0)], ids=_name)
def pair(request):
    yield from _cluster(*request.param)


@pytest.mark.parametrize("apart", [ONE_PAGE, OWN_PAGES])
def test_store_buffering(pair, apart):
    zero, one = pair.all(sequential_programs.store_buffering, ROUNDS, apart)
    if pair.nodes > 1:
        assert all(a or b for a, b in zip(zero, one, strict=True))


@pytest.mark.parametrize("apart", [ONE_PAGE, OWN_PAGES])
def test_message_passing(pair, apart):
    pair.all(sequential_programs.message_passing, ROUNDS, apart)


@pytest.mark.parametrize("apart", [ONE_PAGE, OWN_PAGES])
def test_all_readers_see_two_writes_in_the_same_order(cluster, apart):
    *_, third, fourth = cluster.all(sequential_programs.independent_reads, ROUNDS, apart)
    for a, b in zip(third, fourth, strict=True):
        assert not (a == (1, 0) and b == (1, 0))


def test_a_counter_never_decreases(cluster):
    cluster.all(sequential_programs.coherent_reads, 300)


@pytest.mark.parametrize("apart", [ONE_PAGE, OWN_PAGES])
def test_two_writers_of_two_cells(pair, apart):
    finals = pair.all(sequential_programs.both_write, ROUNDS, apart)
    assert finals[0] == finals[1]
    assert (1, 1) not in finals[0]
