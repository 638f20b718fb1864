"""Twins, and the diffs that are computed from them."""

from __future__ import annotations

import ctypes
import os

import numpy as np
import pytest

from dsm.base.limits import MAX_DIFF_BYTES
from dsm.base.types import RegionInfo, RegionOptions
from dsm.errors import InternalError, LimitError, WireError
from dsm.manager.storage import twins as module
from dsm.manager.storage.frames import Frames
from dsm.manager.storage.twins import Twins

PAGE = 4096


def rows(*runs):
    return np.array(runs, np.int64).reshape(-1, 2)


class Side:
    """One node's frames and twins of a region."""

    def __init__(self, pages=16, page_size=PAGE):
        options = RegionOptions(nbytes=pages * page_size, page_size=page_size, consistency="release")
        self.frames = Frames(RegionInfo(1, options, 0x5900_0000_0000, (0, 1)))
        self.twins = Twins(self.frames)

    @property
    def bytes(self):
        return np.frombuffer(self.frames.view(0, self.frames.region.pages), np.uint8)

    def close(self):
        self.twins.close()
        assert self.frames.close()


@pytest.fixture(params=[False, True], ids=["private map", "file"])
def side(request, monkeypatch):
    monkeypatch.setattr(module, "overcommit_is_strict", lambda: request.param)
    made = []

    def make(**options):
        made.append(Side(**options))
        return made[-1]

    yield make
    for each in made:
        each.close()


def test_the_home_gets_the_changes_of_a_writer(side):
    writer, home = side(), side()
    writer.twins.make(2, 4)
    writer.twins.make(9, 1)
    writer.bytes[2 * PAGE : 6 * PAGE : 7] = 9
    writer.bytes[9 * PAGE + 5] = 8
    [payload], changed = writer.twins.diff(rows((2, 4), (9, 1)))
    assert changed.tolist() == home.frames.named(payload).tolist() == [[2, 4], [9, 1]]
    home.frames.apply(payload)
    assert (home.bytes == writer.bytes).all()


def test_an_unchanged_page_is_not_in_the_diff(side):
    writer = side()
    writer.twins.make(0, 16)
    writer.bytes[PAGE * 3] = 1
    payloads, changed = writer.twins.diff(rows((0, 16)))
    assert len(payloads) == 1 and changed.tolist() == [[3, 1]]
    writer.twins.make(0, 16)
    payloads, changed = writer.twins.diff(rows((0, 16)))
    assert payloads == [] and changed.tolist() == []


def test_a_diff_can_be_stored_in_part_and_forwarded_in_part(side):
    writer, home, other = side(), side(), side()
    writer.twins.make(0, 16)
    writer.bytes[:] = 5
    [payload], _ = writer.twins.diff(rows((0, 16)))
    home.frames.apply(payload, rows((0, 3), (8, 2)))
    other.frames.apply(home.frames.forwarded(payload, rows((3, 5), (10, 6))))
    assert (home.bytes + other.bytes == 5).all()
    assert home.frames.forwarded(payload, rows()) == b""


def test_a_kept_twin_has_the_contents_that_were_sent(side):
    writer = side()
    writer.twins.make(1, 1)
    writer.bytes[PAGE] = 1
    assert len(writer.twins.diff(rows((1, 1)), keep=True)[0]) == 1
    assert writer.twins.diff(rows((1, 1)), keep=True)[0] == []
    writer.bytes[PAGE + 1] = 1
    assert len(writer.twins.diff(rows((1, 1)))[0]) == 1
    with pytest.raises(InternalError, match="has no twin"):
        writer.twins.diff(rows((1, 1)))


def test_a_second_twin_is_an_error(side):
    writer = side()
    writer.twins.make(4, 2)
    with pytest.raises(
        InternalError, match="twins for pages 3 to 4 of region 1: one of them already has a twin"
    ):
        writer.twins.make(3, 2)
    writer.twins.drop(rows((0, 16)))
    writer.twins.make(3, 2)


def test_messages_are_no_larger_than_their_limit(side):
    writer, home = side(pages=6, page_size=2 << 20), side(pages=6, page_size=2 << 20)
    writer.twins.make(0, 6)
    writer.bytes[:] = 1
    payloads, changed = writer.twins.diff(rows((0, 6)))
    assert [len(payload) <= MAX_DIFF_BYTES for payload in payloads] == [True] * 4
    assert changed.tolist() == [[0, 6]]
    for payload in payloads:
        home.frames.apply(payload)
    assert (home.bytes == 1).all()


def test_nothing_of_a_malformed_payload_is_stored(side):
    writer, home = side(), side(pages=3)
    writer.twins.make(0, 16)
    writer.bytes[::PAGE] = 1
    [payload], _ = writer.twins.diff(rows((0, 16)))
    for wrong in (b"", payload, payload[:-1], bytes(8)):
        for use in (home.frames.apply, home.frames.named, lambda data: home.frames.forwarded(data, rows())):
            with pytest.raises(WireError, match="malformed diff"):
                use(wrong)
    assert not home.bytes.any()


def test_twins_of_frames_that_were_never_touched_are_zeros(side):
    writer, home = side(pages=64), side(pages=64)
    writer.bytes[8 * PAGE] = 1  # all other frames are holes
    writer.twins.make(0, 64)
    writer.twins.drop(rows((0, 64)))
    for start, count in [(9, 20), (0, 9), (29, 35)]:
        writer.twins.make(start, count)
    writer.bytes[::5] = 3
    payloads, changed = writer.twins.diff(rows((0, 64)))
    for payload in payloads:
        home.frames.apply(payload)
    home.bytes[8 * PAGE] = writer.bytes[8 * PAGE]
    assert (home.bytes == writer.bytes).all() and changed.tolist() == [[0, 64]]


def test_a_twin_of_zeros_may_replace_an_old_twin(side):
    writer = side(pages=32)
    writer.bytes[:] = 7
    writer.twins.make(0, 32)
    writer.twins.drop(rows((0, 32)))
    writer.frames.reclaim(np.zeros(32, np.uint8))
    writer.twins.make(0, 32)
    assert not writer.bytes.any()
    assert writer.twins.diff(rows((0, 32)))[0] == []


def test_a_diff_can_be_stored_in_frames_whose_memory_was_freed(side):
    writer, home = side(pages=32), side(pages=32)
    for value in (1, 2):
        writer.twins.make(0, 32)
        writer.bytes[::9] = value
        [payload], _ = writer.twins.diff(rows((0, 32)))
        home.frames.apply(payload)
        assert (home.bytes == writer.bytes).all()
        home.frames.reclaim(np.zeros(32, np.uint8))
        assert not home.bytes.any()
        writer.frames.reclaim(np.zeros(32, np.uint8))


def test_the_memory_of_unwritten_frames_with_a_twin_can_be_freed(side):
    writer = side(pages=256)
    writer.twins.make(0, 256)
    writer.twins.drop(rows((0, 256)))
    assert os.fstat(writer.frames.frames_fd).st_blocks
    writer.frames.reclaim(np.zeros(256, np.uint8))
    assert not os.fstat(writer.frames.frames_fd).st_blocks


def _resident(twins):
    """Return how many bytes of the twins' map are in memory."""
    first = np.frombuffer(twins._map, np.uint8).ctypes.data
    pages = np.zeros(len(twins._map) // PAGE, np.uint8)
    arguments = [ctypes.c_void_p(first), ctypes.c_size_t(len(twins._map)), ctypes.c_void_p(pages.ctypes.data)]
    assert ctypes.CDLL(None).mincore(*arguments) == 0
    return int((pages & 1).sum()) * PAGE


def test_the_memory_of_dropped_twins_is_limited(side, monkeypatch):
    monkeypatch.setattr(module, "KEPT_BYTES", 4 << 20)
    writer = side(pages=4096)
    writer.bytes[:] = 1
    for start in range(0, 4096, 256):
        writer.twins.make(start, 256)
        writer.twins.diff(rows((start, 256)))
    assert _resident(writer.twins) <= 4 << 20
    writer.twins.make(0, 4096)
    assert _resident(writer.twins) == 16 << 20
    writer.bytes[::PAGE] = 2
    _, changed = writer.twins.diff(rows((0, 4096)))
    assert changed.tolist() == [[0, 4096]]
    assert _resident(writer.twins) <= 4 << 20


def test_trimming_leaves_only_live_twins_and_diffs_in_flight(side):
    writer = side(pages=4096)
    twins = writer.twins
    writer.bytes[:] = 1
    twins.make(1000, 600)
    writer.bytes[:] = 2
    payloads, _ = twins.diff(rows((1000, 500)))
    twins.trim()
    assert twins.resident_bytes == 100 * PAGE + MAX_DIFF_BYTES
    del payloads
    twins.make(3000, 100)
    assert twins.resident_bytes == _resident(twins) == 200 * PAGE
    assert twins.diff(rows((1500, 100), (3000, 100)))[1].tolist() == [[1500, 100]]


def test_a_region_without_twins_has_no_map_for_them(side, monkeypatch):
    made = []
    real = module.mmap.mmap
    writer = side()
    monkeypatch.setattr(module.mmap, "mmap", lambda *words: made.append(words[1]) or real(*words))
    writer.twins.drop(rows((0, 10)))
    assert writer.twins.diff(rows())[0] == [] and made == []
    writer.twins.make(0, 1)
    assert made == [writer.frames.region.size]


def test_a_lack_of_addresses_for_twins_is_reported(side, monkeypatch):
    def refuse(*arguments):
        raise OSError(12, "Cannot allocate memory")

    writer = side()
    monkeypatch.setattr(module.mmap, "mmap", refuse)
    with pytest.raises(LimitError, match="twins of region 1"):
        writer.twins.make(0, 1)


def test_a_comparison_lists_each_change_once(side):
    home = side(page_size=2 * PAGE)
    home.twins.make(2, 6)
    home.bytes[[6 * PAGE - 1, 6 * PAGE, 14 * PAGE]] = 1
    assert home.twins.diff(rows((2, 6)), keep=True)[1].tolist() == [[2, 2], [7, 1]]
    home.bytes[6 * PAGE] = 0
    assert home.twins.diff(rows((2, 6)))[1].tolist() == [[3, 1]]
    assert not home.twins.has_any(2, 6)
