"""Faults and messages of column walks, random access and prefetching, under every consistency model."""

from __future__ import annotations

import mmap

import numpy as np
import pytest

from dsm.base.limits import OS_PAGE_BYTES
from dsm.system.libc import libc
from dsm.testing import Cluster

ROWS = 512
ORDER = np.random.default_rng(0).permutation(ROWS)
MODELS = {"sequential": {}, "release": {}, "bounded": {"max_staleness": 60}}


def _walk(node, model, width, rows, access):
    """Let rank 0 access a column of rank 1's array; return its node's faults, requests and fetched pages."""
    array = node.array("walk", (ROWS, width), consistency=model, home=1, **MODELS[model])
    expected = np.arange(ROWS, dtype=float)
    if node.rank == 1:
        array[:] = expected[:, None]
    node.barrier()
    before = after = node.statistics()
    if access != "load":
        expected[rows] += 1
    if node.rank == 0:
        if access == "prefetched":
            node.prefetch(array, write=True)
            before = node.statistics()
        for row in np.arange(ROWS)[rows].tolist():
            if access == "load":
                assert array[row, 3] == row
            else:
                array[row, 3] = (array[row, 3] if access == "update" else row) + 1
        after = node.statistics()
    node.barrier()
    if node.rank == 1:
        node.prefetch(array)
        assert (array[:, 3] == expected).all()
        node.destroy("walk")
    node.barrier()
    names = ("faults", "faults_local", "messages_out", "pages_in")
    return {name: getattr(after, name) - getattr(before, name) for name in names}


@pytest.fixture(params=MODELS)
def model(request):
    return request.param


@pytest.fixture
def walk(model, two):
    return lambda *arguments: two.all(_walk, model, *arguments)[0]


@pytest.mark.parametrize(
    ("width", "step", "access"),
    [(512, -1, "load"), (1600, 1, "load"), (512, -1, "store"), (1000, 1, "store"), (512, 1, "update")],
)
def test_a_column_walk_needs_few_faults_and_messages(walk, model, width, step, access):
    counts = walk(width, slice(None, None, step), access)
    assert counts["faults"] < ROWS / 4
    is_sparse = model == "release" and width == 1600  # it subscribes only to the column's own pages
    assert counts["messages_out"] <= (2 * ROWS + 32 if is_sparse else ROWS / 4)  # heartbeats count too


def test_long_steps_fetch_only_their_own_pages(walk):
    assert walk(512, slice(None, None, 16), "load")["pages_in"] == ROWS / 16


def test_dense_random_reads_fetch_blocks(walk):
    counts = walk(512, ORDER, "load")
    assert counts["faults"] < ROWS / 3
    assert counts["messages_out"] < ROWS / 2


def test_sparse_random_reads_fetch_one_page_each(walk):
    counts = walk(512, ORDER[ORDER % 16 == 0], "load")
    assert counts["pages_in"] == ROWS / 16


def _write_alternate_pages(node, passes):
    array = node.array("alternate", (1024, OS_PAGE_BYTES // 8))
    for _ in range(passes):
        before = node.statistics().pages_in
        array[node.rank :: 2] += 1
        node.barrier()
    if node.rank == 0:
        node.destroy("alternate")
    return node.statistics().pages_in - before


def test_writers_of_alternate_pages_stop_taking_each_others_pages(two):
    assert two.all(_write_alternate_pages, 6) == [0, 0]


def _update_at_random(node, pages):
    array = node.array("histogram", (pages, 512), consistency="sequential")
    faults = 0
    for rank in range(node.size):
        before = node.statistics().faults
        for page in np.random.default_rng(rank).permutation(pages).tolist() if node.rank == rank else ():
            array[page, 0] += 1
        faults += node.statistics().faults - before
        node.barrier()
    assert (array[:, 0] == node.size).all()
    node.barrier()
    if node.rank == 0:
        node.destroy("histogram")
    return faults


def test_random_updates_by_one_node_at_a_time_take_whole_chunks(two):
    assert two.all(_update_at_random, 4096)[1] < 4096 * 3 / 4


def _read_sparsely(node, count):
    array = node.array("sparse", (count, 16, 512), home=1)
    if node.rank == 1:
        array[:] = 1
    node.barrier()
    before = node.statistics().python_events
    rows = np.random.default_rng(0).permutation(count).tolist() if node.rank == 0 else []
    assert all(array[row, 0, 0] == 1 for row in rows)
    events = node.statistics().python_events - before
    node.barrier()
    if node.rank == 0:
        node.destroy("sparse")
    return events


def test_random_reads_that_read_ahead_cannot_predict_rarely_run_python(two):
    # Python reads the misses in batches of 64, and takes over a fault in flight whenever a timer wakes it.
    # That only adds events, and more of them on a busy machine.
    assert min(two.all(_read_sparsely, 2048)[0] for _ in range(3)) < 2048 / 16


def test_no_store_faults_after_a_prefetch_for_writing(walk):
    counts = walk(512, ORDER, "prefetched")
    assert counts["faults"] == counts["faults_local"] == 0


def _read_around_a_pin(node):
    array = node.array("pinned", (16, OS_PAGE_BYTES // 8))
    if node.rank == 1:
        array[:] = 1
    with node.pin(array[12] if node.rank == 1 else array[:0]):
        node.barrier()
        total = sum(array[row, 0] for row in (8, 0, 6, 2, 10, 4, 13, 11))
        node.barrier()
    return total


def test_a_pinned_page_does_not_delay_the_rest_of_its_block(two):
    assert two.all(_read_around_a_pin) == [8, 8]


def _write_borders(node, rows):
    """Write the first row and both outer columns; return how many bytes of the array have memory."""
    array = node.array("borders", (rows, 1 << 19))
    array[0] = 1
    for row in array:
        row[0] = row[-1] = 1
    flags = np.empty(array.nbytes // mmap.PAGESIZE, np.uint8)
    assert not libc.mincore(array.ctypes.data, array.nbytes, flags.ctypes.data)
    return np.count_nonzero(flags & 1) * mmap.PAGESIZE


def test_sparse_writes_after_a_scan_allocate_little_memory():
    with Cluster(nodes=1) as cluster:
        assert cluster.workers[0].call(_write_borders, 64) < 16 << 20


def _sum_filled(node):
    before = node.statistics().faults_read
    assert node.array("filled", (16384, 512), fill=1.0).sum() == 16384 * 512
    return node.statistics().faults_read - before


def test_a_scan_of_untouched_pages_with_a_fill_value_needs_few_faults(two):
    """The engine fills these pages, so it interrupts the fast path in the middle of each window."""
    assert two.workers[0].call(_sum_filled) < 16384 / 100


def _initialize_halves(node):
    """Let rank 1 and then rank 0 write half of a new array; return the faults and fetched pages."""
    halves = node.array("halves", (2, 6000, 512))
    before = node.statistics()
    for rank in (1, 0):
        if node.rank == rank:
            halves[rank, :, 0] = 1
        node.barrier()
    after = node.statistics()
    return after.faults - before.faults, after.pages_in - before.pages_in


def test_a_worker_that_initializes_its_share_takes_no_pages_of_the_next_one(two):
    faults, pages = two.all(_initialize_halves)[0]
    assert pages == 0
    assert faults <= 50
