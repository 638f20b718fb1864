"""Diffs of values of every dtype, with the instructions of this processor and with portable code."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from helpers import diffs as reference
from helpers.diffs import aligned
from helpers.matrix import repeats

PAGE = 4096
STRUCTURED = np.dtype([("key", "u1"), ("value", "f8"), ("point", "f4", (3,)), ("name", "S7")])
DTYPES = [
    "?", "i1", "u1", "i2", "u2", "i4", "u4", "i8", "u8", "f2", "f4", "f8", "c8", "c16", "S5", "U3", "M8[ns]",
    STRUCTURED,
]  # fmt: skip


def _carry(machine, old, new):
    """Store the diff of a frame in a copy of its twin, and return the copy."""
    frames, twins, target = (aligned(new.size) for _ in range(3))
    frames[:], twins[:], target[:] = new, old, old
    payload = machine.diff(frames, twins)
    assert payload == reference.payload(new, old, PAGE, [(0, new.size // PAGE)])
    if payload:
        machine.patch(target, payload)
    assert (twins == new).all()
    return target


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
def test_values_of_every_dtype_arrive(machine, dtype):
    dtype = np.dtype(dtype)

    @given(st.data())
    @settings(max_examples=15, deadline=None)
    def check(data):
        random = np.random.default_rng(data.draw(st.integers(0, 1 << 32)))
        size = 2 * PAGE // dtype.itemsize
        raw = data.draw(st.binary(min_size=16 * dtype.itemsize, max_size=16 * dtype.itemsize))
        few = np.array([each & 1 for each in raw], bool) if dtype.kind == "b" else np.frombuffer(raw, dtype)
        old, new = few[random.integers(0, 16, size)], few[random.integers(0, 16, size)]
        where = random.random(size) < data.draw(st.sampled_from([0.001, 0.1, 0.9, 1.0]))
        new = np.where(where, new, old)
        full = [np.zeros(2 * PAGE, np.uint8) for _ in range(2)]
        for page, values in zip(full, (old, new), strict=True):
            page[: size * dtype.itemsize] = np.frombuffer(values.astype(dtype).tobytes(), np.uint8)
        assert (_carry(machine, *full) == full[1]).all()

    check()


@given(st.integers(0, 1 << 32), st.integers(1, 64), st.integers(1, 64), st.integers(0, 63))
@settings(max_examples=repeats(150), deadline=None)
def test_runs_of_every_length_and_distance_arrive(machine, seed, length, gap, start):
    old = np.random.default_rng(seed).integers(0, 256, 2 * PAGE, np.uint8)
    new = old.copy()
    new[start:][np.arange(2 * PAGE - start) % (length + gap) < length] ^= 0x80
    assert (_carry(machine, old, new) == new).all()


@given(st.integers(0, 1 << 32), st.floats(0, 1))
@settings(max_examples=repeats(60), deadline=None)
def test_random_bytes_arrive(machine, seed, density):
    random = np.random.default_rng(seed)
    old = random.integers(0, 256, 2 * PAGE, np.uint8)
    new = np.where(random.random(2 * PAGE) < density, random.integers(0, 256, 2 * PAGE, np.uint8), old)
    assert (_carry(machine, old, new.astype(np.uint8)) == new).all()


@pytest.mark.parametrize("same", [126, 127, 128])
def test_the_largest_entries_arrive(machine, same):
    old = np.zeros(PAGE, np.uint8)
    new = np.ones(PAGE, np.uint8)
    new[1 : 1 + 2 * same : 2] = 0
    assert (_carry(machine, old, new) == new).all()


def test_every_selection_of_bytes_in_a_word_is_stored_exactly(machine):
    changed = np.unpackbits(np.tile(np.arange(256, dtype=np.uint8), 2)).astype(bool)
    frames, twins, home = (aligned(len(changed)) for _ in range(3))
    frames[changed] = np.arange(changed.sum()) % 200 + 1
    home[:] = 255
    machine.patch(home, machine.diff(frames, twins))
    assert np.array_equal(home, np.where(changed, frames, 255))
