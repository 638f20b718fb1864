"""An owner copies exactly the bytes of a row, and a gated owner allocates no frames for it."""

from __future__ import annotations

import numpy as np
import pytest

from dsm._native import ffi
from dsm.base.limits import MAX_REMOTE_BYTES
from dsm.base.types import RegionInfo, RegionOptions
from dsm.manager.arrays.remote_access import _FrameRows
from dsm.manager.storage.frames import Frames
from dsm.manager.storage.huge_pages import gets_huge_pages_unasked


@pytest.fixture
def frames():
    frames = Frames(RegionInfo(1, RegionOptions(nbytes=3 * 4096, page_size=4096), 1 << 40, (0,)))
    yield frames
    assert frames.close()


def test_the_protocol_accepts_a_full_control_block_of_rows():
    assert len(ffi.new("struct dsm_remote_area *").rows) == MAX_REMOTE_BYTES


@pytest.mark.parametrize("size", [1, 2, 3, 7, 8, 13, 38])
def test_rows_with_any_alignment_are_stored_and_loaded(frames, size):
    memory, offsets = _FrameRows(frames.address, size, None), np.arange(8) * 65
    rows = np.random.default_rng(0).integers(1, 256, (8, size), np.uint8)
    memory.store(offsets, rows.view(f"V{size}").ravel())
    assert bytes(frames.view(0, 1)[: 8 * 65]) == np.pad(rows, [(0, 0), (0, 65 - size)]).tobytes()
    assert memory.load(offsets).tobytes() == rows.tobytes()


@pytest.mark.skipif(gets_huge_pages_unasked(), reason="needs frames that are allocated one by one")
def test_a_gated_owner_declines_rows_that_touch_a_hole(frames):
    frames.write(1, memoryview(bytes(4096)))
    closed = _FrameRows(frames.address, 8, lambda offsets: offsets < 0)
    flags = closed.accessible(np.array([0, 4089, 4096, 8184, 8185]))
    assert flags.tolist() == [False, False, True, True, False]
