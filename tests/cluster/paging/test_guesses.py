"""Workers change their access in advance, and write-ahead stays within a worker's share."""

from pathlib import Path

import numpy as np
import pytest

from dsm.base.limits import OS_PAGE_BYTES
from dsm.base.settings import settings
from dsm.testing import Cluster

pytestmark = pytest.mark.skipif(not settings.fast_path, reason="the fast path is switched off")

PAGES = 1024
SPARSE = np.random.default_rng(0).permutation(range(0, PAGES, 16)).tolist()


@pytest.fixture
def cluster():
    with Cluster(nodes=2) as cluster:
        yield cluster


def _rows(node):
    return node.array("rows", (PAGES, OS_PAGE_BYTES // 8), "i8")


def _own(node, start, stop):
    node.prefetch(_rows(node)[start:stop], write=True)
    _rows(node)[start:stop] = 1


def _read(node, pages):
    rows = _rows(node)
    return {int(rows[page, 0]) for page in pages}


def _write(node, pages, value):
    rows = _rows(node)
    for page in pages:
        rows[page, 0] = value


def _count(node, name):
    return getattr(node.statistics(), name)


def test_scattered_reads_rarely_interrupt_a_worker_that_has_stopped_writing(cluster):
    writer, reader = cluster.workers
    writer.call(_own, 0, PAGES)
    before = writer.call(_count, "mprotects")
    assert reader.call(_read, SPARSE) == {1}
    assert writer.call(_count, "mprotects") - before < len(SPARSE) / 3
    writer.call(_write, range(PAGES), 2)
    assert reader.call(_read, range(PAGES)) == {2}


def test_a_worker_that_keeps_writing_among_scattered_reads_keeps_its_access(cluster):
    writer, reader = cluster.workers
    writer.call(_own, 0, PAGES)
    faults = 0
    for step in range(12):
        assert reader.call(_read, SPARSE) == {step + 1}
        before = writer.call(_count, "faults_local")
        writer.call(_write, [page + 8 for page in SPARSE], 0)
        faults += writer.call(_count, "faults_local") - before
        writer.call(_write, SPARSE, step + 2)  # these must fault, locally if a turn has fetched them
    assert faults < 5 * len(SPARSE)


def _faults_of_a_pinned_write(node):
    rows = _rows(node)
    if node.rank == 1:
        node.barrier()
        _read(node, SPARSE)
        return node.barrier()
    with node.pin(rows[500:504], write=True):
        node.barrier()
        node.barrier()
        before = _count(node, "faults_local")
        rows[500:504] = 2
        return _count(node, "faults_local") - before


def test_pinned_pages_stay_writable_among_pages_that_another_node_reads(cluster):
    cluster.workers[0].call(_own, 0, PAGES)
    assert cluster.all(_faults_of_a_pinned_write)[0] == 0


@pytest.mark.parametrize("step", [1, -1])
def test_a_worker_that_rewrites_its_share_takes_no_pages_beyond_it(cluster, step):
    writer, neighbour = cluster.workers
    share = range(300, 700)
    neighbour.call(_own, 0, PAGES)
    writer.call(_own, share.start, share.stop)
    neighbour.call(_read, range(PAGES))
    before = writer.call(_count, "pages_in")
    writer.call(_write, share[::step], 2)
    assert neighbour.call(_read, share) == {2}
    assert writer.call(_count, "pages_in") == before


def _signals_of_exchanges(node, steps, reads=1):
    rows, before = _rows(node), _count(node, "faults_local")
    for step in range(steps):
        rows[101 * node.rank] = step  # an even and an odd page
        node.barrier()
        for _ in range(reads):
            assert rows[101 * (1 - node.rank), 0] == step
            node.barrier()
    return _count(node, "faults_local") - before


def test_planned_pages_are_mapped_without_a_signal(cluster):
    cluster.all(_signals_of_exchanges, 50)
    assert max(cluster.all(_signals_of_exchanges, 200)) < 200


def _isolated_pages(node, barriers):
    for _ in range(barriers):
        node.barrier()
    lines = Path("/proc/self/smaps").read_text().splitlines()
    return sum(line.startswith("VmFlags:") and "rr" in line.split() for line in lines)


def test_pages_have_their_own_memory_maps_only_while_they_keep_moving(cluster):
    before = sum(cluster.all(_isolated_pages, 0))
    cluster.all(_signals_of_exchanges, 50, 4)
    assert sum(cluster.all(_isolated_pages, 0)) > before
    assert sum(cluster.all(_isolated_pages, 500)) == before
