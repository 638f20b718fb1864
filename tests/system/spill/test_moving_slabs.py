"""Slabs move between memory and the spill file, and only while memory is short."""

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

from dsm._native import SLAB_BYTES
from dsm.base.types import RegionInfo, RegionOptions
from dsm.inspection import ask_status
from dsm.manager.storage import spill_file
from dsm.manager.storage.frames import Frames
from dsm.manager.storage.spill_maps import SpillDisk
from dsm.testing import Cluster
from helpers.waiting import wait_until

MIB, PAGE = 1 << 20, 4096
SLAB = SLAB_BYTES // PAGE
CONSISTENCIES = ["sequential", "release"]


@pytest.fixture
def frames(small_disk):
    region = RegionInfo(1, RegionOptions(nbytes=4 * SLAB_BYTES + PAGE), 1 << 40, (0,))
    frames = Frames(region, SpillDisk(small_disk.path))
    yield frames
    while not frames.close():
        assert frames.freeing


def read(frames):
    parts = frames.files(0, frames.region.size)
    contents = b"".join(os.pread(fd, high - low, low) for fd, low, high in parts)
    assert contents == frames.view(0, frames.region.pages)
    return contents


def test_a_slab_keeps_its_contents_and_holes_on_its_way_to_the_disk_and_back(frames):
    for page in (3, SLAB - 1, SLAB, 4 * SLAB):
        frames.write(page, memoryview(os.urandom(PAGE)))
    contents = os.pread(frames.memory_fd, frames.region.size, 0)
    frames.start_spilling(())
    for page in (0, SLAB, 4 * SLAB):
        frames.move_to_disk(page)
    assert frames.resident_bytes == 0
    for page in (0, SLAB, 4 * SLAB):
        frames.move_to_memory(page)
    assert not frames.on_disk and frames.resident_bytes == 4 * PAGE
    assert read(frames) == contents


@pytest.mark.parametrize("freed", [1, SLAB])
def test_a_hole_in_memory_does_not_bring_back_old_contents(frames, freed):
    frames.write(0, memoryview(b"a" * PAGE))
    frames.start_spilling(())
    frames.move_to_disk(0)
    frames.move_to_memory(0)
    frames.reserve(0, SLAB)
    frames.free(0, freed)
    frames.page_out(0, SLAB)
    frames.start_spilling(())
    frames.move_to_disk(0)
    assert frames.view(0, 1) == bytes(PAGE)


def test_one_write_can_span_both_files(frames):
    frames.write(0, memoryview(b"a" * PAGE))
    frames.start_spilling(())
    frames.write(SLAB - 1, memoryview(b"b" * 2 * PAGE))
    assert (frames.is_on_disk(0), frames.is_on_disk(SLAB)) == (False, True)
    assert read(frames)[SLAB_BYTES - PAGE :][: 3 * PAGE] == b"b" * 2 * PAGE + bytes(PAGE)


def test_open_and_busy_slabs_stay_where_they_are(frames):
    frames.reserve(0, SLAB)
    frames.start_spilling([SLAB + 7])
    frames.reserve(2 * SLAB, SLAB)
    frames.move_to_memory(2 * SLAB)
    assert [frames.is_on_disk(slab * SLAB) for slab in range(4)] == [False, False, True, True]


def test_scattered_slabs_move_at_once_instead_of_taking_a_memory_map_each(frames, monkeypatch):
    monkeypatch.setattr(spill_file, "_MOST_RUNS", 2)
    for page in (SLAB, 3 * SLAB):
        frames.write(page, memoryview(b"a" * PAGE))
    frames.reserve(SLAB, SLAB)
    frames.start_spilling(())
    assert [frames.is_on_disk(page) for page in (SLAB, 3 * SLAB)] == [False, True]
    assert read(frames).count(b"a") == 2 * PAGE


def test_a_slab_stays_in_memory_if_the_disk_is_full(frames, small_disk):
    frames.write(0, memoryview(b"a" * PAGE))
    frames.start_spilling(())
    small_disk.fill()
    with pytest.raises(OSError, match="No space"):
        frames.move_to_disk(0)
    assert not frames.is_on_disk(0) and frames.view(0, 1) == b"a" * PAGE


def add(node, name, rows, consistency):
    array = node.array(name, (rows, MIB // 8), "i8", consistency=consistency)
    for number, row in enumerate(array):
        row += number + 1
    return array[:, ::4099].tolist() == [[array[0, 0] * (number + 1)] * 32 for number in range(rows)]


def is_spilled(cluster, name):
    [node] = ask_status(cluster.managers[0].socket).nodes
    return any("spilled" in it.obstacles for it in node.regions if it.name == name)


@pytest.mark.parametrize("consistency", CONSISTENCIES)
def test_a_node_with_room_uses_no_disk(directory, consistency):
    with Cluster(1, memory="64M", spill=directory) as cluster:
        [worker] = cluster.workers
        assert worker.call(add, "a", 32, consistency)
        assert not is_spilled(cluster, "a")
        maps = Path(f"/proc/{worker.pid}/maps").read_text().splitlines()
        assert [line.split()[1] for line in maps if directory in line] == ["---s"]


@pytest.mark.parametrize("consistency", CONSISTENCIES)
def test_an_evicted_array_returns_to_memory_when_it_is_used_again(directory, consistency):
    with Cluster(1, memory="32M", spill=directory) as cluster:
        [worker] = cluster.workers
        assert worker.call(add, "hot", 8, consistency)
        assert worker.call(add, "cold", 64, consistency)
        assert is_spilled(cluster, "hot")

        def has_returned():
            assert worker.call(add, "hot", 8, consistency)
            return not is_spilled(cluster, "hot")

        wait_until(has_returned)


def count_in_threads(node, consistency):
    """Increment scattered items and whole rows, while slabs move in both directions."""
    arrays = [node.array(f"a{i}", (10, 4, MIB // 32), "i8", consistency=consistency) for i in range(6)]

    def count(thread):
        column, random = 2 * node.rank + thread, np.random.default_rng([node.rank, thread])
        expected = np.zeros((len(arrays), 10), int)
        for number, row in zip(random.integers(6, size=150), random.integers(10, size=150), strict=True):
            arrays[number][row, column, :: 1 if row % 2 else 1500] += 1
            expected[number, row] += 1
        return all(
            (counts == it[:, column, ::1500].T).all() for it, counts in zip(arrays, expected, strict=True)
        )

    with ThreadPoolExecutor(2) as pool:
        return all(pool.map(count, range(2)))


@pytest.mark.parametrize("consistency", CONSISTENCIES)
def test_threads_of_two_nodes_lose_no_write(directory, consistency):
    with Cluster(2, memory="24M", spill=directory) as cluster:
        assert cluster.all(count_in_threads, consistency) == [True, True]


def save(node, path):
    node.save(path, node.open("a"))


def test_saving_reads_both_files(directory):
    with Cluster(1, memory="32M", spill=directory) as cluster:
        [worker] = cluster.workers
        worker.call(add, "a", 30, "sequential")
        assert is_spilled(cluster, "a")
        worker.call(save, path := f"{directory}/a.npy")
    assert (np.load(path) == np.arange(1, 31)[:, None]).all()
