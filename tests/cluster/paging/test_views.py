"""A program's slices of a `release` array tell its node which pages to fetch."""

import numpy as np
import pytest

from dsm.base.settings import settings
from dsm.testing import Cluster

PAGE_ITEMS = 512
needs_fast_path = pytest.mark.skipif(not settings.fast_path, reason="the fast path is switched off")


@pytest.fixture(scope="module")
def cluster():
    with Cluster(nodes=3) as cluster:
        yield cluster


def _array(node, name, shape):
    return node.array(name, shape, "i8", consistency="release")


def _read_tiles(node, name, index):
    """Rank 1 reads some of rank 0's tiles, which have 128 pages each.  Returns its faults and pages."""
    tiles = _array(node, name, (40, 16, 8 * PAGE_ITEMS))
    if node.rank == 0:
        tiles[:] = 1
    node.barrier()
    before = node.statistics()
    for tile in np.random.default_rng(0).permutation(40)[:20].tolist():
        assert node.rank != 1 or tiles[tile][index].all()
        node.barrier()
    after = node.statistics()
    return after.faults - before.faults, after.pages_in - before.pages_in


@needs_fast_path
@pytest.mark.parametrize("index", [np.s_[:], np.s_[::-1, ::-1], np.s_[:, 1:-1]], ids=str)
def test_a_tile_arrives_with_one_fault(cluster, index):
    faults, pages = cluster.all(_read_tiles, f"tiles {index}", index)[1]
    assert faults <= 20 * 2.5 and pages <= 20 * 128 * 1.1


def test_a_column_of_a_tile_does_not_fetch_the_tile(cluster):
    assert cluster.all(_read_tiles, "columns", np.s_[:, 0])[1][1] <= 20 * 128 / 2


def _read_block(node):
    """Rank 1 reads two of the eight pages in each of rank 0's rows.  Returns its faults and pages."""
    grid = _array(node, "block", (1000, 8 * PAGE_ITEMS))
    if node.rank == 0:
        grid[:] = 1
    node.barrier()
    before = node.statistics()
    assert node.rank != 1 or grid[:, 2 * PAGE_ITEMS : 4 * PAGE_ITEMS].all()
    node.barrier()
    after = node.statistics()
    return after.faults - before.faults, after.pages_in - before.pages_in


@needs_fast_path
def test_a_block_of_a_wide_array_arrives_without_its_neighbours(cluster):
    faults, pages = cluster.all(_read_block)[1]
    assert faults <= 100 and pages <= 2000 * 1.05


def _touch_tiles(node, name, touch):
    tiles = _array(node, name, (20, 128 * PAGE_ITEMS))
    if node.rank == 0:
        tiles[:] = 1
    node.barrier()
    before = node.statistics().pages_in
    for tile in range(20 * (node.rank == 1)):
        touch(tiles[tile])
    node.barrier()
    return node.statistics().pages_in - before


def _load_one(tile):
    return tile[5]


def _store_one(tile):
    tile[5] = 2


def _load_few(tile):
    return tile[:8].sum()


def _load_listed(tile):
    return tile[[5, -5]]


@pytest.mark.parametrize("touch", [_load_one, _store_one, _load_few, _load_listed])
def test_a_few_elements_of_a_view_do_not_fetch_the_view(cluster, touch):
    assert cluster.all(_touch_tiles, touch.__name__, touch)[1] <= 20 * 128 / 10
