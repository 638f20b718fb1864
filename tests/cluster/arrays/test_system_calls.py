"""System calls on pages that other nodes own, take away, or lose."""

from __future__ import annotations

import os
import re
from pathlib import Path

import numpy as np
import pytest

import dsm
from dsm.testing import Cluster

WORDS = 300_000


def copy_through_a_file(node, consistency):
    array = node.array(consistency, WORDS, "i8", consistency=consistency)
    over = node.atomic(consistency)
    node.barrier()
    if node.rank:
        while not over.load():
            int(array[np.random.randint(WORDS)])  # revokes the writer's access
        return np.array_equal(array, np.arange(WORDS) + 9)
    with open(os.memfd_create("data"), "w+b", buffering=0) as file:
        counts = set()
        for step in range(10):
            os.pwrite(file.fileno(), np.arange(WORDS) + step, 0)
            file.seek(0)
            counts.add(file.readinto(array))
    over.store(1)
    return counts == {array.nbytes}


@pytest.mark.parametrize("consistency", ["sequential", "release"])
def test_a_read_is_complete_while_another_node_takes_pages(two, consistency):
    assert two.all(copy_through_a_file, consistency) == [True, True]


def fill(node):
    node.array("a", WORDS)[:] = 1


def faults_of_a_write(node):
    before = node.statistics().faults
    with open(os.devnull, "wb", buffering=0) as file:
        file.write(node.open("a"))
    return node.statistics().faults - before


def test_a_write_reads_ahead(two):
    two.workers[1].call(fill)
    assert two.workers[0].call(faults_of_a_write) < 8 * WORDS / 4096 / 4


def save_lost(node, path):
    with open(path, "wb", buffering=0) as file, pytest.raises(OSError, match="Bad address"):
        file.write(node.open("a"))
    node.check()
    with pytest.raises(dsm.PageLostError):
        node.open("a").copy()


def test_a_lost_page_fails_the_call_and_no_poison_is_written(tmp_path):
    with Cluster(nodes=2) as cluster:
        cluster.workers[1].call(fill)
        cluster.managers[1].process.kill()
        cluster.workers[0].call(save_lost, tmp_path / "a")
    assert (tmp_path / "a").read_bytes() == b""


def test_core_dumps_leave_out_the_pages_of_regions(two):
    two.workers[0].call(fill)
    for process in (two.workers[0], two.managers[0]):
        maps = Path(f"/proc/{process.pid}/smaps").read_text()
        flags = re.findall(r"dsm-frames.*?VmFlags:([^\n]*)", maps, re.DOTALL)
        assert flags and all("dd" in each.split() for each in flags)
