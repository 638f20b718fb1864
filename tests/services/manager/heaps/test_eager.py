"""Memory of eager heaps is allocated piece by piece."""

from __future__ import annotations

import errno
import os
from types import SimpleNamespace

import pytest

from dsm.base.types import RegionInfo, RegionOptions
from dsm.manager.storage.frames import Frames
from dsm.services.manager.heaps import eager

MIB = 1 << 20


class Node:
    """The frames, timers and claimed pages of a manager."""

    def __init__(self):
        self.timers, self.claims, self.done = [], [], []
        self.frames = {}
        self.backing = eager.Backing(
            self.frames,
            claim=lambda *pages: self.claims.append(pages),
            call_later=lambda seconds, then: self.timers.append(then),
            may_lock=lambda *_: True,
        )

    def add(self, number, nbytes, page_size=4096):
        options = RegionOptions(nbytes=nbytes, page_size=page_size)
        self.frames[number] = Frames(RegionInfo(number, options, number << 40, (0,)))

    def begin(self, number):
        self.backing.begin(number, lambda locked: self.done.append((number, locked)))

    def step(self):
        [then] = self.timers
        self.timers.clear()
        then()

    def backed(self, number):
        return os.fstat(self.frames[number].frames_fd).st_blocks * 512


@pytest.fixture
def node(monkeypatch):
    """A node that allocates one piece in each step, and may lock memory."""
    monkeypatch.setattr(eager, "STEP_NS", 0)
    monkeypatch.setattr(eager, "libc", SimpleNamespace(mlock=lambda address, nbytes: 0))
    node = Node()
    yield node
    for frames in node.frames.values():
        assert frames.close()


def test_a_region_is_allocated_piece_by_piece(node):
    node.add(1, 2 * MIB + 5000)
    size = node.frames[1].region.size
    node.begin(1)
    steps = 0
    while node.timers:
        assert node.done == [] and node.backing.pending == size - node.backed(1)
        before = node.backed(1)
        node.step()
        assert 0 < node.backed(1) - before <= eager.PIECE_BYTES
        steps += 1
    assert steps == 5 and node.done == [(1, size)] and node.backed(1) == size
    assert [page for _, low, count in node.claims for page in range(low, low + count)] == list(
        range(size // 4096)
    )


def test_a_step_ends_in_time(node, monkeypatch):
    monkeypatch.setattr(eager, "STEP_NS", 10)
    clock = iter(range(0, 1000, 4))
    monkeypatch.setattr(eager, "time", SimpleNamespace(monotonic_ns=lambda: next(clock)))
    node.add(1, 16 * eager.PIECE_BYTES)
    node.begin(1)
    node.step()
    assert node.backed(1) == 3 * eager.PIECE_BYTES


def test_a_piece_has_at_least_one_page(node):
    node.add(1, 4 * MIB, page_size=2 * MIB)
    node.begin(1)
    node.step()
    assert node.claims == [(1, 0, 1)] and node.backed(1) == 2 * MIB
    node.step()
    assert node.done == [(1, 4 * MIB)]


def test_regions_take_turns(node):
    node.add(1, 8 * eager.PIECE_BYTES)
    node.add(2, eager.PIECE_BYTES)
    node.begin(1)
    node.begin(2)
    node.step()
    node.step()
    assert node.done == [(2, eager.PIECE_BYTES)]
    while node.timers:
        node.step()
    assert node.done[1:] == [(1, 8 * eager.PIECE_BYTES)] and node.backing.pending == 0


def test_allocation_ends_when_the_region_is_destroyed(node):
    node.add(1, 8 * eager.PIECE_BYTES)
    node.begin(1)
    node.step()
    old = node.frames.pop(1)
    node.step()
    assert old.close()  # the allocation does not refer to it any more
    assert node.done == [(1, 0)] and node.timers == [] and node.backing.pending == 0
    node.begin(1)
    assert node.done == [(1, 0), (1, 0)] and node.timers == []


def test_memory_beyond_the_limit_of_locked_pages_is_still_allocated(node, monkeypatch):
    room = [0, 0, -1]
    monkeypatch.setattr(eager, "libc", SimpleNamespace(mlock=lambda address, nbytes: room.pop(0)))
    node.add(1, 8 * eager.PIECE_BYTES)
    node.begin(1)
    while node.timers:
        node.step()
    assert node.done == [(1, 2 * eager.PIECE_BYTES)] and room == []
    assert node.backed(1) == 8 * eager.PIECE_BYTES


def test_allocation_ends_early_if_the_system_has_no_memory(node, monkeypatch):
    def refuse(fd, low, nbytes):
        raise OSError(errno.ENOSPC, "no room")

    node.add(1, 2 * eager.PIECE_BYTES)
    node.begin(1)
    node.step()
    monkeypatch.setattr(os, "posix_fallocate", refuse)
    node.step()
    assert node.done == [(1, eager.PIECE_BYTES)] and node.timers == []
    assert node.claims == [(1, 0, eager.PIECE_BYTES // 4096)]
