"""Scans that fill a large array get huge pages, which change no value and break no memory limit."""

from __future__ import annotations

import numpy as np
import pytest

from dsm._native import SLAB_BYTES
from dsm.manager.storage.huge_pages import can_collapse
from dsm.testing import Cluster
from helpers.frames import frame_bytes, frame_files, huge_bytes

MIB = 1 << 20
#: Number of items in a row, which takes 256 KiB.
ROW = MIB // 32

pytestmark = [
    pytest.mark.skipif(not can_collapse(), reason="memory files get no huge pages on request"),
    pytest.mark.usefixtures("slow_managers"),  # these allow huge pages under small memory limits
]


def _create(node, rows):
    node.a = node.array("a", (rows, ROW), "i8", consistency="sequential", home=0)


def _fill(node, rows=slice(None), columns=slice(None), sign=1):
    for number in range(len(node.a))[rows]:
        node.a[number, columns] = sign * (number + 1)


def _rows(node):
    """Return the value of each row, or None if its items differ."""
    with node.lock("order"):
        return [int(row[0]) if (row == row[0]).all() else None for row in node.a]


def _huge_bytes(manager):
    return sum(huge_bytes(path) for path in frame_files(manager.pid))


def test_the_writer_and_the_reader_of_a_large_array_get_huge_pages(monkeypatch):
    monkeypatch.setenv("DSM_FAST_PATH", "on")
    with Cluster(nodes=2) as cluster:
        writer, reader = cluster.workers
        for worker in cluster.workers:
            worker.call(_create, 129)
        writer.call(_fill)
        assert writer.call(_rows) == reader.call(_rows) == list(range(1, 130))
        assert all(_huge_bytes(manager) for manager in cluster.managers)


@pytest.mark.parametrize(
    ("rows", "columns", "setting"),
    [
        pytest.param(128, slice(None), "off", id="turned off"),
        pytest.param(60, slice(None), "on", id="small array"),
        pytest.param(128, slice(0, None, 1024), "on", id="every other page"),
    ],
)
def test_other_frames_stay_in_small_pages(monkeypatch, rows, columns, setting):
    monkeypatch.setenv("DSM_HUGE_PAGES", setting)
    with Cluster(nodes=1) as cluster:
        cluster.workers[0].call(_create, rows)
        cluster.workers[0].call(_fill, slice(None), columns)
        assert _huge_bytes(cluster.managers[0]) == 0


def test_a_scan_allocates_no_slab_beyond_the_one_in_which_it_ends():
    with Cluster(nodes=1) as cluster:
        cluster.workers[0].call(_create, 256)
        cluster.workers[0].call(_fill, slice(4 * 8 + 1))
        assert frame_bytes(cluster.managers[0].pid) <= 5 * SLAB_BYTES


def test_a_stride_that_follows_a_scan_allocates_a_bounded_number_of_slabs():
    with Cluster(nodes=1) as cluster:
        cluster.workers[0].call(_create, 1024)
        cluster.workers[0].call(_fill, slice(8))
        cluster.workers[0].call(_fill, slice(None), 0)
        assert frame_bytes(cluster.managers[0].pid) <= 16 * SLAB_BYTES + 5 * MIB


def _fill_another(node, nbytes):
    other = node.array("other", nbytes // 8, "i8", home=node.node_id)
    other[:] = 7
    return bool(np.all(other == 7))


def test_a_node_that_runs_short_frees_the_obsolete_parts_of_its_huge_pages():
    with Cluster(nodes=2, memory=[64 * MIB, "1G"]) as cluster:
        (small, large), manager = cluster.workers, cluster.managers[0]
        for worker in cluster.workers:
            worker.call(_create, 160)
        small.call(_fill)
        large.call(_fill, slice(0, None, 2), slice(None), -1)
        assert _huge_bytes(manager)
        assert small.call(_fill_another, 48 * MIB)
        assert frame_bytes(manager.pid) <= 64 * MIB
        expected = [number if number % 2 == 0 else -number for number in range(1, 161)]
        assert large.call(_rows) == small.call(_rows) == expected
