"""Frames and backups in spill files, also on a full disk."""

import mmap
import os
from types import SimpleNamespace

import numpy as np
import pytest

from dsm._native import SLAB_BYTES
from dsm.base.types import RegionInfo, RegionOptions
from dsm.errors import LimitError, UsageError
from dsm.manager.storage.backup_pages import BackupPages
from dsm.manager.storage.frames import Frames
from dsm.manager.storage.spill_maps import SpillDisk
from dsm.system.files import spill

PAGE = 4096
SLAB = SLAB_BYTES // PAGE
DATA = memoryview(b"x" * PAGE)
REGION = RegionInfo(1, RegionOptions(nbytes=(1 << 32) + PAGE, fill=b"x"), 1 << 40, (0,))


def close(frames):
    while not frames.close():
        assert frames.freeing


@pytest.fixture
def frames(small_disk):
    frames = Frames(REGION, SpillDisk(small_disk.path))
    frames.start_spilling(())
    yield frames
    close(frames)


@pytest.fixture
def backups(small_disk):
    backups = BackupPages({1: SimpleNamespace(region=REGION, overflow_bytes=0)}, SpillDisk(small_disk.path))
    yield backups
    backups.drop_region(1)
    while backups.deleted:
        backups.free_part()
    assert backups.resident_bytes == 0 and backups.nbytes < SLAB_BYTES
    os.close(backups._fd)


@pytest.mark.parametrize(
    ("path", "reason"),
    [("/dev/shm", "keeps its files in memory"), ("/no/such/place", "No such"), (__file__, "Not a dir|tmpfs")],
    ids=["memory", "missing", "file"],
)
def test_unsuitable_directories_are_refused(path, reason):
    with pytest.raises(UsageError, match=f"cannot spill to .*({reason}).*--spill"):
        spill.check_directory(path)


def test_the_managers_writes_wait_in_memory_until_the_disk_has_room(small_disk, frames):
    pages = [0, SLAB, 2 * SLAB, 3 * SLAB, REGION.pages - 1]
    small_disk.fill()
    frames.write(pages[0], DATA)
    frames.store(pages[1], DATA)
    frames.fill(pages[2], 1)
    frames.write(pages[3], DATA)
    frames.view(pages[4], 1)[:] = DATA
    frames.page_out(0, REGION.pages)
    assert frames.resident(0, 4 * SLAB) == 4 * SLAB_BYTES
    assert all(frames.copy(page, 1) == DATA for page in pages)
    with pytest.raises(LimitError, match="No space left"):
        frames.reserve(0, SLAB)

    small_disk.make_room()
    for page in pages:
        frames.reserve(page, 1)
        assert os.pread(frames.frames_fd, PAGE, page * PAGE) == DATA
    assert frames.overflow_bytes == 0


def test_frames_that_workers_may_write_keep_their_space(small_disk, frames):
    frames.reserve(0, 3 * SLAB)
    frames.page_out(SLAB // 2, 3 * SLAB)
    frames.reclaim(np.zeros(REGION.pages, np.uint8))
    assert os.fstat(frames.frames_fd).st_blocks * 512 // SLAB_BYTES == 1
    small_disk.fill()
    with mmap.mmap(frames.frames_fd, SLAB_BYTES) as worker:
        for value in (b"a", b"b"):
            worker[:] = value * SLAB_BYTES
            worker.flush()
    assert frames.copy(0, 1) == b"b" * PAGE


def test_backups_survive_a_full_disk(small_disk, backups):
    shelf = backups.shelf(0, 1)
    shelf.write(0, DATA)
    assert backups.resident_bytes == 0
    small_disk.fill()
    shelf.write(SLAB - 1, bytes(DATA) * 3)
    shelf.free(SLAB + 1, 1)
    backups.shelf(1, 1).write(3, DATA)
    assert backups.resident_bytes == 2 * SLAB_BYTES
    assert shelf.read(SLAB - 1, 3) == b"x" * 2 * PAGE + bytes(PAGE)
    assert shelf.read(0, 1) == backups.shelf(1, 1).read(3, 1) == DATA


def test_a_backup_store_frees_a_slab_with_its_last_page(backups):
    contents = backups.backup_store_contents(1, 0)
    contents.update({1: b"a" * PAGE, 2: b"b" * PAGE})
    del contents[1]
    assert contents == {2: b"b" * PAGE}
    del contents[2]
    assert len(contents) == backups.nbytes == 0


def test_companies_keep_their_own_versions_of_a_page(backups):
    backups.shelf(0, 1).write(5, DATA)
    backups.shelf(2, 1).write(5, b"y" * PAGE)
    assert backups.shelf(0, 1).read(4, 2) == bytes(PAGE) + DATA


def test_a_new_shelf_reuses_the_range_of_a_deleted_one_and_is_empty(backups):
    backups.shelf(0, 1).write(5, DATA)
    for company in range(1, 20):
        assert backups.shelf(company, 1).read(5, 1) == bytes(PAGE)
        backups.shelf(company, 1).write(5, DATA)
        backups.forget(company - 1, 1)
        while backups.free_part():
            pass
        assert backups.shelf(company, 1).read(5, 1) == DATA
    assert os.fstat(backups._fd).st_size < 3 * REGION.size
