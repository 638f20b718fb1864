"""A memory limit costs nothing while a node has room, and only the evicted arrays pay for it otherwise."""

from __future__ import annotations

import numpy as np
import pytest

from dsm.cli import status
from dsm.inspection import ask_status
from dsm.manager.storage.huge_pages import can_collapse
from dsm.testing import Cluster
from helpers.frames import frame_bytes, frame_files, huge_bytes
from helpers.waiting import wait_until

MIB = 1 << 20
CONSISTENCIES = ["sequential", "release"]


@pytest.fixture(autouse=True)
def _fast_paths(monkeypatch):
    monkeypatch.setenv("DSM_FAST_PATH", "on")


def _declare(node):
    node.array("unused", 1 << 40, "u1")


def _exchange(node, consistency, cold=None):
    """Return the faults and events in Python of 40 steps that read another node's data by index."""
    pair = [node.array(name, 200_000, consistency=consistency) for name in ("old", "new")]
    mine, index = node.part(pair[0]), np.random.default_rng(node.rank).integers(200_000, size=50_000)
    before = node.statistics()
    for step in range(40):
        pair[step % 2][mine] = pair[1 - step % 2][index].mean() + 1
        if cold:
            node.open(cold)[node.rank, step] += 1
        node.barrier()
    after = node.statistics()
    return after.faults - before.faults + after.python_events - before.python_events


@pytest.mark.parametrize("consistency", CONSISTENCIES)
def test_an_unused_array_slows_down_no_other(consistency):
    with Cluster(nodes=3, memory="256M") as cluster:
        alone = sum(cluster.all(_exchange, consistency))
        cluster.all(_declare)
        assert sum(cluster.all(_exchange, consistency)) < alone + 200


def _fill_cold(node, consistency):
    node.array("cold", (node.size, 64, MIB // 8), consistency=consistency)[node.rank] = 1


def _obstacles(cluster, name):
    nodes = ask_status(cluster.managers[0].socket).nodes
    return {obstacle for node in nodes for it in node.regions if it.name == name for obstacle in it.obstacles}


@pytest.mark.parametrize("consistency", CONSISTENCIES)
def test_a_hot_array_keeps_its_fast_paths_beside_one_that_is_being_evicted(consistency, tmp_path):
    with Cluster(nodes=2, memory="32M", spill=str(tmp_path)) as cluster:
        cluster.all(_fill_cold, consistency)
        cost = sum(cluster.all(_exchange, consistency, "cold"))
        assert "spilled" in _obstacles(cluster, "cold")
        assert not _obstacles(cluster, "old")
        assert cost < 2000  # with one fault for each page, it would be 16,000


def _fill(node, consistency, mib):
    part = node.array("large", (1 << 20, MIB), "u1", consistency=consistency)[node.rank << 19 :][:mib]
    before = node.statistics()
    part[:] = 1
    after = node.statistics()
    return after.python_events - before.python_events


@pytest.mark.parametrize("consistency", CONSISTENCIES)
def test_c_opens_the_sections_of_a_scan_and_they_get_huge_pages(consistency):
    with Cluster(nodes=2, memory="1G") as cluster:
        assert max(cluster.all(_fill, consistency, 128)) < 64
        assert not _obstacles(cluster, "large")
        assert not can_collapse() or any(map(huge_bytes, frame_files(cluster.managers[0].pid)))


def _gather(node, consistency):
    table = node.array("table", (96, MIB // 8), consistency=consistency)
    if node.rank == 0:
        table[:] = 1
    node.barrier()
    if node.rank == 1:
        table.reshape(-1, 512)[np.arange(0, 96 * 256, 2)] += 1
    node.barrier()


@pytest.mark.parametrize("consistency", CONSISTENCIES)
def test_announced_pages_stay_within_the_limit(consistency):
    with Cluster(nodes=2, memory=["1G", "32M"]) as cluster:
        cluster.all(_gather, consistency)
        assert frame_bytes(cluster.managers[1].pid) <= 32 * MIB


def _overwrite_copies(node):
    table = node.array("table", (40 * 256, 512), consistency="release", home=0)
    if node.rank == 0:
        table[:] = 1
    node.barrier()
    if node.rank == 1:
        assert table[300:].sum() == table[300:].size
        rows = np.r_[0:16, 300 : len(table)]
        table[rows, 0] = 2
    used = node.statistics().memory_used
    node.barrier()
    return used


def test_announced_writes_make_no_more_twins_than_fit():
    with Cluster(nodes=2, memory=["1G", "64M"]) as cluster:
        assert cluster.all(_overwrite_copies)[1] <= 64 * MIB


def _scan(node):
    return int(node.array("large", (1 << 20, MIB), "u1", consistency="sequential")[:64].sum())


def test_the_status_names_the_paths_that_are_off_while_they_are_off():
    with Cluster(nodes=2, memory=["1G", "16M"]) as cluster:
        cluster.workers[0].call(_fill, "sequential", 64)

        def is_reported():
            assert cluster.workers[1].call(_scan) == 64 * MIB
            text = status.render(ask_status(cluster.managers[0].socket))
            return "on node 1: no announcements, full read-ahead, long windows or huge pages" in text

        wait_until(is_reported)
        wait_until(lambda: "evicting" not in _obstacles(cluster, "large"))
