"""Nodes that run with ``--spill``."""

import os
import re
from pathlib import Path

import pytest

import dsm
from dsm.testing import Cluster
from helpers.companies import kill_node, wait_protected
from helpers.waiting import wait_until

MIB = 1 << 20


def create(node, name, rows, options=None):
    node.array(name, (rows, MIB // 8), "i8", **options or {})


def write(node, name, rows, base=1):
    array = node.open(name)
    for row in rows:
        array[row] = base + row
    node.release()


def is_intact(node, name, rows, base=1):
    node.acquire()
    array = node.open(name)
    return all((array[row] == base + row).all() for row in rows)


def destroy(node, name):
    node.destroy(node.open(name))


def mapped_bytes(pid, directory):
    maps = Path(f"/proc/{pid}/smaps").read_text()
    return 1024 * sum(map(int, re.findall(rf"{re.escape(directory)}/#.*?Rss: +(\d+)", maps, re.DOTALL)))


def test_processes_map_no_more_than_the_limit(directory):
    with Cluster(2, memory="16M", spill=directory) as cluster:
        first, second = cluster.workers
        first.call(create, "a", 64)
        first.call(write, "a", range(64))
        assert second.call(is_intact, "a", range(64))
        for process in (*cluster.workers, *cluster.managers):
            assert mapped_bytes(process.pid, directory) <= 16 * MIB
        assert mapped_bytes(second.pid, directory) > 0


def count_backward_faults(node):
    array = node.open("a")
    before = node.statistics().faults_local
    assert array.ravel()[::-512].tolist() == [row for row in range(len(array), 0, -1) for _ in range(256)]
    return node.statistics().faults_local - before


def test_a_backward_scan_does_not_fault_on_every_page(directory):
    with Cluster(1, memory="16M", spill=directory) as cluster:
        [worker] = cluster.workers
        worker.call(create, "a", 32)
        worker.call(write, "a", range(32))
        assert worker.call(count_backward_faults) < 100


def test_a_full_disk_fails_only_the_access_that_needs_space(small_disk):
    with Cluster(1, memory="16M", spill=small_disk.path) as cluster:
        [worker] = cluster.workers
        worker.call(create, "a", 1000)
        worker.call(write, "a", range(24))
        small_disk.fill()
        with pytest.raises(dsm.LimitError, match=r"No space left.*--spill"):
            worker.call(write, "a", [500])
        assert worker.call(is_intact, "a", range(24))
        worker.call(write, "a", range(24), 2)
        small_disk.make_room()
        worker.call(write, "a", [500], 2)
        assert worker.call(is_intact, "a", [*range(24), 500], 2)


def test_a_home_with_a_full_disk_keeps_the_writes_of_other_nodes(small_disk, directory, monkeypatch):
    monkeypatch.setenv("DSM_SPILL", small_disk.path)
    add_node = Cluster.add_node

    def add_and_change_disk(cluster):
        add_node(cluster)
        monkeypatch.setenv("DSM_SPILL", directory)

    monkeypatch.setattr(Cluster, "add_node", add_and_change_disk)
    with Cluster(3) as cluster:
        home, writer, reader = cluster.workers
        writer.call(create, "a", 6, {"consistency": "release", "home": 0})
        small_disk.fill()
        writer.call(write, "a", range(6))
        assert reader.call(is_intact, "a", range(6))
        with pytest.raises(dsm.LimitError, match="No space left"):
            home.call(is_intact, "a", range(6))
        small_disk.make_room()
        assert home.call(is_intact, "a", range(6))


def test_backups_on_disk_replace_a_dead_node(directory):
    models = ("sequential", "release")
    with Cluster(3, replicas=1, spill=directory) as cluster:
        reader, writer, _ = cluster.workers
        wait_protected(cluster)
        for model in models:
            writer.call(create, model, 5, {"consistency": model})
            writer.call(write, model, range(5))
        kill_node(cluster, 1)
        assert all(reader.call(is_intact, model, range(5)) for model in models)


def peak_bytes(pid):
    return 1024 * int(re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[1])


def test_a_backup_batch_does_not_gather_the_whole_array_in_memory(directory):
    with Cluster(2, replicas=1, memory="16M", spill=directory) as cluster:
        wait_protected(cluster)
        cluster.workers[0].call(create, "a", 96)
        before = {manager.pid: peak_bytes(manager.pid) for manager in cluster.managers}
        cluster.workers[0].call(write, "a", range(96))
        assert max(peak_bytes(pid) - peak for pid, peak in before.items()) < 64 * MIB


def test_destroying_an_array_or_killing_its_node_frees_the_disk(small_disk):
    free, names = small_disk.free_bytes, os.listdir(small_disk.path)
    with Cluster(1, spill=small_disk.path) as cluster:
        [worker] = cluster.workers
        for name, rows in (("a", 20), ("b", 4)):
            worker.call(create, name, rows)
            worker.call(write, name, range(rows))
        assert small_disk.free_bytes <= free - 23 * MIB
        worker.call(destroy, "a")
        wait_until(lambda: small_disk.free_bytes > free - 5 * MIB)
        kill_node(cluster, 0)
        wait_until(lambda: small_disk.free_bytes > free - MIB)
        assert os.listdir(small_disk.path) == names
