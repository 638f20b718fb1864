"""Nodes stay within their memory limits, and programs still see the right values."""

from __future__ import annotations

import contextlib
import os
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

import dsm
from dsm.testing import Cluster
from helpers.frames import frame_bytes

MIB = 1 << 20
LIMIT = 16 * MIB
#: Number of items in a row, which takes 1 MiB.
ROW = MIB // 8
MODELS = [
    pytest.param({"consistency": "sequential"}, id="sequential"),
    pytest.param({"consistency": "release"}, id="release"),
    pytest.param({"consistency": "release", "single_writer": "off"}, id="twins"),
    pytest.param({"consistency": "bounded", "max_staleness": 0.05}, id="bounded"),
]


@pytest.fixture(scope="module")
def _uneven():
    with Cluster(nodes=2, workers=1, memory=["1G", LIMIT]) as cluster:
        yield cluster


@pytest.fixture
def uneven(_uneven):
    """A worker on a large node, a worker on a small node, and the process id of the small node's manager."""
    yield *_uneven.workers, _uneven.managers[1].process.pid
    _uneven.workers[0].call(_destroy)


def _create(node, rows, options):
    os.environ["DSM_SINGLE_WRITER"] = options.pop("single_writer", "on")
    node.a = node.array("a", (rows, ROW), "i8", **options)


def _destroy(node):
    with contextlib.suppress(dsm.UnknownNameError):
        node.destroy("a")


def _add(node, manager):
    """Add its number to each row, and return the peak memory."""
    peak = 0
    with node.lock("order"):
        for number, row in enumerate(node.a):
            row += number
            peak = max(peak, frame_bytes(manager))
    return peak


def _check(node, manager, factor=1):
    peak = 0
    with node.lock("order"):
        for number, row in enumerate(node.a):
            assert (row == factor * number).all(), number
            peak = max(peak, frame_bytes(manager))
    return peak


def _fill_remotely(uneven, rows=32, **options):
    large, small, manager = uneven
    large.call(_create, rows, options)
    small.call(_create, rows, options)
    large.call(_add, manager)
    return uneven


@pytest.mark.parametrize("options", MODELS)
def test_a_node_reads_and_updates_an_array_larger_than_its_limit(uneven, options):
    _, small, manager = _fill_remotely(uneven, **options)
    assert MIB <= small.call(_check, manager) <= LIMIT
    assert small.call(_add, manager) <= LIMIT
    assert small.call(_check, manager, 2) <= LIMIT


@pytest.mark.parametrize("options", [*MODELS[:3], pytest.param({"page_size": 2 * MIB}, id="huge")])
def test_only_copies_move_to_a_node_with_room(uneven, options):
    large, small, manager = uneven
    for worker in (large, small):
        worker.call(_create, 32, options)
    assert small.call(_add, manager) <= LIMIT
    large.call(_check, manager)


def _update_randomly(node):
    def update(column):
        random = np.random.default_rng(column)
        places = random.choice(node.a.size // 512, 15, replace=False) * 512 + column
        node.a.ravel()[places] += 1
        return (node.a.ravel()[places] == places // ROW + 1).all()

    with node.lock("order"), ThreadPoolExecutor(20) as pool:
        return all(pool.map(update, range(20)))


@pytest.mark.parametrize("options", MODELS[:3])
def test_more_threads_than_sections_update_random_items(uneven, options):
    assert _fill_remotely(uneven, **options)[1].call(_update_randomly)


def _use_in_bulk(node, path):
    with node.lock("order"):
        node.prefetch(node.a)
        node.a.tofile(path)
        node.prefetch(node.a, write=True)
        node.a[:, ::512] = -1
        with open(path, "rb", buffering=0) as file:
            assert file.readinto(node.a) == node.a.nbytes


def test_prefetches_and_system_calls_can_exceed_the_limit(uneven, tmp_path):
    _, small, manager = _fill_remotely(uneven, 20)
    small.call(_use_in_bulk, tmp_path / "a")
    assert small.call(_check, manager) <= LIMIT


def _pin_everything(node):
    with pytest.raises(dsm.LimitError, match=r"they need 32.* Pin a part"), node.pin(node.a):
        pass
    with node.pin(node.a[:12]):
        spanning = node.a.ravel().view("u1")[20 * MIB - 4 :][:8].view("i8")
        assert spanning[0] == 20 << 32
        with node.pin(node.a[12:14]):
            with pytest.raises(dsm.LimitError, match=r"pages 0 to 3071 of 'a', pages 3072 to 3583 of 'a'"):
                node.a[30, :1].fill(0)
            before = node.statistics().faults
            assert node.a[:14].sum() == 91 * ROW
            assert node.statistics().faults == before
    assert node.a[30, 0] == 30


def test_pins_stay_and_the_error_names_them(uneven):
    _fill_remotely(uneven, consistency="sequential")[1].call(_pin_everything)


def _pin_sparsely(node):
    pinned = node.array("pinned", (24, 2 * ROW), "i8")
    other = node.array("other", 64 * ROW, "i8")
    with contextlib.ExitStack() as stack:
        for row in pinned:
            stack.enter_context(node.pin(row[:512]))
        other[: 20 * ROW] = 1
    return int(other[: 20 * ROW].sum())


def test_a_pin_keeps_one_mib_of_a_large_array_on_a_small_node():
    with Cluster(nodes=1, memory=64 * MIB) as cluster:
        assert cluster.workers[0].call(_pin_sparsely) == 20 * ROW


def _overflow(node):
    sparse = node.array("sparse", (500, ROW), "i8")
    sparse[:, 0] = 1
    assert sparse[:, 0].sum() == 500
    _create(node, 64, {})
    with pytest.raises(dsm.LimitError, match=r"no other node has room.*--memory.*--spill"):
        for number, row in enumerate(node.a):
            row.fill(number)
    assert number > 8
    assert all((node.a[row] == row).all() for row in range(number))
    node.destroy("a")
    assert node.array("b", 8 * ROW, "i8", fill=1).sum() == 8 * ROW


@pytest.mark.parametrize("nodes", [1, 2])
def test_a_full_cluster_raises_an_error_and_keeps_its_data(nodes):
    with Cluster(nodes=nodes, workers=1, memory=LIMIT) as cluster:
        cluster.workers[0].call(_overflow)
        assert all(frame_bytes(manager.process.pid) <= LIMIT for manager in cluster.managers)


def _sort_the_other_half(node):
    a = node.array("a", (2, 16 * ROW), "i8", consistency="release")
    a[node.rank] = np.arange(16 * ROW) * 2654435761 % (16 * ROW)
    node.barrier()
    a[1 - node.rank].sort()
    node.barrier()
    assert np.array_equal(a[node.rank], np.arange(16 * ROW))
    return node.statistics().bytes_moved


@pytest.mark.parametrize("single_writer", ["on", "off"])
def test_nearly_full_nodes_do_not_pass_pages_back_and_forth(single_writer, monkeypatch):
    monkeypatch.setenv("DSM_SINGLE_WRITER", single_writer)
    with Cluster(nodes=2, workers=1, memory="28M") as cluster:
        # Depending on timing, up to about the whole array moves.  Thrashing moves it over ten times.
        assert sum(cluster.all(_sort_the_other_half)) <= 64 * MIB


def test_a_node_writes_four_times_its_limit_in_one_interval(uneven):
    large, small, manager = _fill_remotely(uneven, 64, consistency="release", home=0)
    assert small.call(_add, manager) <= LIMIT
    large.call(_check, manager, 2)


def test_a_large_release_waits_for_a_small_home_to_make_room(uneven):
    large, small, manager = uneven
    for worker in (large, small):
        worker.call(_create, 64, {"consistency": "release", "home": 1})
    large.call(_add, manager)
    assert small.call(_check, manager) <= LIMIT + 24 * MIB  # batches that were sent before the warning


def _use_heap_and_lease(node, kind, manager):
    heap = node.heap(kind, kind=kind)
    with node.lease(18 * MIB, 60) as lease:
        arrays = [heap.array(ROW // 4, "i8") for _ in range(72)] + [lease.array(18 * ROW, "i8")]
        for number, array in enumerate(arrays):
            array.fill(number)
        assert all((array == number).all() for number, array in enumerate(arrays))
        assert frame_bytes(manager) <= LIMIT
    heap.destroy()


@pytest.mark.parametrize("kind", ["lazy", "eager"])
def test_heaps_and_leases_can_exceed_the_limit(uneven, kind):
    _, small, manager = uneven
    small.call(_use_heap_and_lease, kind, manager)


def _write_pieces(node):
    pieces = node.array("pieces", (2, 16, 16 * ROW), "i8", fill=3)[node.rank, :, : 600 * 128]
    node.barrier()
    for piece in pieces:
        piece[:] = 1
    node.barrier()
    return bool((pieces == 1).all())


def test_short_scans_of_a_sparse_array_take_little_more_memory_than_they_write():
    with Cluster(nodes=2, workers=1, memory=LIMIT) as cluster:
        assert cluster.all(_write_pieces) == [True, True]
