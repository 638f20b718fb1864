"""Read-ahead for writing stays within a worker's share."""

import pytest

from dsm.base.limits import OS_PAGE_BYTES
from dsm.base.settings import settings
from dsm.testing import Cluster

pytestmark = pytest.mark.skipif(not settings.fast_path, reason="the fast path is switched off")

PAGES = 1024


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
