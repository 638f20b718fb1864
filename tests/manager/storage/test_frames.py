"""Freeing the memory of frames must not delay page faults."""

from __future__ import annotations

import os
import select
import socket
from unittest import mock

import numpy as np
import pytest

from dsm._native import SLAB_BYTES, ControlBlock, Tables, lib, node_control_block_bytes
from dsm.base.types import RegionInfo, RegionOptions
from dsm.manager.arrays import files
from dsm.manager.storage import frames
from dsm.manager.storage.frames import Frames
from dsm.manager.storage.huge_pages import can_collapse, gets_huge_pages_unasked
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.page_table.states import State
from dsm.protocol.wire.files import FileAnswer
from dsm.system.libc import libc
from helpers.frames import MADV_COLLAPSE, aligned_map
from helpers.waiting import wait_until

MIB = 1 << 20


def _region(nbytes, page_size=4096):
    return RegionInfo(7, RegionOptions(nbytes=nbytes, page_size=page_size), 1 << 40, (0,))


def _allocated(fd):
    return os.fstat(fd).st_blocks * 512


@pytest.mark.parametrize("ahead", [False, True])
def test_memory_of_a_region_is_freed_in_parts(monkeypatch, ahead):
    monkeypatch.setattr(frames, "FREE_BYTES", MIB)
    memory = Frames(_region(8 * MIB))
    file = os.dup(memory.frames_fd)
    if ahead:
        os.posix_fallocate(memory.frames_fd, 0, 8 * MIB)
        memory.allocates_ahead = True
    else:
        for page in (0, 5, 600, 2047):  # most of it is a hole
            memory.write(page, memoryview(b"\1" * 4096))
    before = [_allocated(file)]
    while not memory.close():
        assert memory.freeing
        before.append(_allocated(file))
        assert before[-2] - before[-1] <= MIB + 4096  # one step also cuts off the last page
    assert _allocated(file) == os.fstat(file).st_size == 0
    assert len(before) == (15 if ahead else 5)
    os.close(file)


@pytest.mark.skipif(gets_huge_pages_unasked(), reason="this kernel gives memory files huge pages")
@pytest.mark.parametrize("closes", [False, True])
def test_freeing_frames_leaves_their_contents_in_a_socket(closes):
    memory, data = Frames(_region(4 * 4096)), os.urandom(4 * 4096)
    memory.write(0, memoryview(data))
    sender, receiver = socket.socketpair()
    with sender, receiver:
        assert os.sendfile(sender.fileno(), memory.send_fd, 0, len(data)) == len(data)
        if closes:
            assert memory.close()
        else:
            memory.reclaim(np.zeros(4, np.uint8))
        assert receiver.recv(len(data), socket.MSG_WAITALL) == data
    assert closes or memory.close()


@pytest.fixture
def huge():
    """Frames with 20 huge pages and a small last slab, and their contents."""
    if not can_collapse():
        pytest.skip("memory files get no huge pages on request")
    memory, data = Frames(_region(21 * SLAB_BYTES)), os.urandom(21 * SLAB_BYTES)
    try:
        memory.allows_huge = True
        memory.write(0, memoryview(data))
        os.pwrite(memory.wanted_fd, b"\1" * 20, memory._flag_offset(0))
        with aligned_map(memory.frames_fd) as start:
            if libc.madvise(start, 20 * SLAB_BYTES, MADV_COLLAPSE):
                pytest.skip("the kernel has no free huge pages")
        yield memory, data
    finally:
        if not memory._map.closed:
            _close(memory)


def _close(memory):
    while not memory.close():
        pass


def _reclaim(memory):
    states = np.ones(memory.region.pages, np.uint8)
    states[500:1030] = 0
    memory.reclaim(states)
    assert _allocated(memory.frames_fd) == 20 * SLAB_BYTES


def _split(memory):
    memory.split(0, np.arange(512) < 5)


@pytest.mark.parametrize("free", [_reclaim, _split, _close])
def test_freeing_huge_pages_leaves_their_contents_in_a_socket(huge, free):
    memory, data = huge
    starts = [page * 4096 for page in (500, 511, 512, 1029, 8 * 512, memory.region.pages - 1)]
    sender, receiver = socket.socketpair()
    with sender, receiver:
        for start in starts:
            assert os.sendfile(sender.fileno(), memory.send_fd, start, 4096) == 4096
        free(memory)
        for start in starts:
            assert receiver.recv(4096, socket.MSG_WAITALL) == data[start : start + 4096]


@pytest.mark.parametrize("extra_pages", [0, 1, 5])
def test_frames_know_which_slab_has_asked_for_a_huge_page(extra_pages):
    """C sets the flag, and Python reads it.  With another slab's flag, freeing would zero pages in flight."""
    memory = Frames(_region(8 * SLAB_BYTES + extra_pages * 4096))
    with open(os.memfd_create("node"), "r+b") as node, open(os.eventfd(0), "rb") as doorbell:
        node.truncate(node_control_block_bytes())
        control_block = ControlBlock(node.fileno(), doorbell.fileno())
    tables = Tables(control_block, 7, memory.region.pages, memory.wanted_fd)
    try:
        memory.allow_huge_pages()
        lib.dsm_allow_huge(tables.native)
        memory.write(4 * 512, memoryview(b"\1" * SLAB_BYTES))

        def scan():  # slow requests cause a pause
            lib.dsm_fill_slabs(tables.native, memory.address, 4096, 5 * SLAB_BYTES, 6 * SLAB_BYTES)
            return [slab for slab in range(8) if memory.may_be_huge(slab * 512)]

        wait_until(scan)
        memory.write(5 * 512, memoryview(b"\2" * SLAB_BYTES))
        sender, receiver = socket.socketpair()
        with sender, receiver:
            assert os.sendfile(sender.fileno(), memory.frames_fd, 5 * SLAB_BYTES, 4096) == 4096
            memory.free(5 * 512, 1)
            assert receiver.recv(4096, socket.MSG_WAITALL) == b"\2" * 4096
        assert scan() == [5]
    finally:
        tables.close()
        control_block.close()
        _close(memory)


def test_splitting_a_huge_page_frees_all_but_the_kept_frames(huge):
    memory, data = huge
    memory.split(512, np.isin(np.arange(512, 1024), [512, 600, 601, 602]))
    assert memory.resident(512, 512) == 4 * 4096
    assert memory.view(512, 1) == data[512 * 4096 : 513 * 4096]
    assert memory.view(600, 3) == data[600 * 4096 : 603 * 4096]
    memory.free(601, 1)
    assert memory.resident(512, 512) == 3 * 4096


@pytest.mark.parametrize("splits", [False, True])
def test_saving_fails_if_a_huge_page_is_split_during_the_copy(monkeypatch, huge, splits):
    """The copying thread may have read holes.  The worker then writes the range itself."""
    memory, _ = huge
    engine, loop, answers = Engine(0, 1), mock.Mock(), []
    engine.add_region(memory.region)
    engine.regions[7].table.states[:] = State.EXCLUSIVE
    pages = mock.Mock(frames={7: memory}, engine=engine)
    requests = files.FileRequests(mock.Mock(loop=loop, settings=mock.Mock(page_timeout=None)), pages)
    monkeypatch.setattr(files, "_write_stripes", lambda question, fd: None)
    requests._write(mock.Mock(region=7, start=0, stop=MIB), answers.append)
    if splits:
        memory.split(0, np.arange(512) < 256)
    done_fd, finish = loop.watch.call_args.args
    assert select.select([done_fd], [], [], 60)[0]
    finish(0)
    assert answers == [FileAnswer(not splits)]


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("enabled", "always madvise [never]"),
        ("shmem_enabled", "always never [deny]"),
        ("shmem_enabled", "[always] never deny"),
        ("hpage_pmd_size", "536870912"),
    ],
)
def test_huge_pages_are_requested_only_if_the_settings_suit(tmp_path, name, text):
    usual = {"enabled": "always [madvise] never", "shmem_enabled": "[never]", "hpage_pmd_size": "2097152\n"}
    for each, content in (usual | {name: text}).items():
        (tmp_path / each).write_text(content)
    assert not can_collapse(str(tmp_path))


@pytest.mark.parametrize(
    ("general", "specific", "expected"),
    [
        ("always [never] deny", "always [inherit] never", False),
        ("always [never] deny", "[always] inherit never", True),
        ("always [advise] never", "always inherit [never]", True),
        (None, "always inherit [never]", True),
    ],
)
def test_huge_pages_are_assumed_unless_every_setting_forbids_them(tmp_path, general, specific, expected):
    (tmp_path / "hugepages-64kB").mkdir()
    (tmp_path / "hugepages-64kB/shmem_enabled").write_text(specific)
    if general:
        (tmp_path / "shmem_enabled").write_text(general)
    assert gets_huge_pages_unasked(str(tmp_path)) == expected


def test_memory_that_is_being_sent_is_not_freed(monkeypatch):
    monkeypatch.setattr(frames, "FREE_BYTES", MIB)
    memory = Frames(_region(4 * MIB))
    for page in range(1024):
        memory.write(page, memoryview(b"\1" * 4096))
    sending = memory.view(100, 2)
    for _ in range(10):
        assert not memory.close()
    assert not memory.freeing, "there is nothing to do before the memory has been sent"
    assert bytes(sending) == b"\1" * 8192
    del sending
    while not memory.close():
        assert memory.freeing


@pytest.mark.parametrize(("reclaim_pages", "freed_pages"), [(16, 72), (18, 64)])
def test_medium_runs_are_freed_only_if_they_add_up_and_short_ones_never(
    monkeypatch, reclaim_pages, freed_pages
):
    monkeypatch.setattr(frames, "RECLAIM_BYTES", reclaim_pages * 4096)
    memory, states = Frames(_region(MIB)), np.ones(256, np.uint8)
    memory.write(0, memoryview(bytes(MIB)))
    states[1] = states[10:17] = states[20:28] = states[100:164] = 0
    memory.reclaim(states, frees_all=False)
    assert _allocated(memory.frames_fd) == MIB - freed_pages * 4096
    assert os.lseek(memory.frames_fd, 0, os.SEEK_HOLE) >= 20 * 4096
    assert memory.close()


def test_scattered_frames_are_reclaimed_with_one_search_for_each_hole():
    memory = Frames(_region(8 * MIB))
    for page in 0, 1024:
        memory.write(page, memoryview(bytes(2 * MIB)))
    with mock.patch("os.lseek", wraps=os.lseek) as lseek:
        memory.reclaim(np.arange(2048, dtype=np.uint8) % 2)
    assert _allocated(memory.frames_fd) == 2 * MIB
    assert [call.args[2] for call in lseek.call_args_list].count(os.SEEK_HOLE) == 2
    assert memory.close()
