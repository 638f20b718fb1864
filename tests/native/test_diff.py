"""Diffs are compared with a simple reference: exactly the changed bytes, in the shortest encoding."""

from __future__ import annotations

import struct

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from helpers import diffs as reference
from helpers.diffs import Shim, aligned
from helpers.matrix import repeats

PAGE = 4096
SHIM = Shim()


class Space:
    """Frames and twins of a small region, in ordinary memory."""

    def __init__(self, pages=8, seed=0):
        self.frames, self.twins = aligned(pages * PAGE), aligned(pages * PAGE)
        self.twins[:] = self.frames[:] = np.random.default_rng(seed).integers(0, 256, pages * PAGE, np.uint8)

    def diff(self):
        return SHIM.diff(self.frames, self.twins)


def check(space):
    """Diff, compare with the reference, patch a copy of the twins, and return the encodings."""
    before, sent = space.twins.copy(), space.frames.copy()
    expected = reference.payload(sent, before, PAGE, [(0, sent.size // PAGE)])
    assert space.diff() == expected
    assert (space.twins == sent).all() and (space.frames == sent).all()
    for is_writable in (False, True):
        target, twins = before.copy(), before.copy()
        SHIM.patch(target, expected, twins, is_writable=is_writable)
        assert (target == sent).all() and (twins == sent).all()
    assert space.diff() == b""
    return [encoding for _, encoding, _ in reference.parse(expected)]


def test_unchanged_pages_produce_no_payload():
    assert Space().diff() == b""


@pytest.mark.parametrize(
    ("step", "encoding"),
    [(1, reference.FULL)]
    + [(step, reference.MASK) for step in (2, 8, 31)]
    + [(step, reference.RUNS) for step in (33, 4096)],
)
def test_the_encoding_depends_on_the_distance_of_changes(step, encoding):
    space = Space()
    space.frames[::step] ^= 0xFF
    assert check(space) == [encoding] * 8


def test_alternating_words_need_a_short_mask():
    space = Space(pages=1, seed=0)
    space.frames.view("u8")[::2] += np.uint64(1)
    payload = SHIM.diff(space.frames, space.twins, 8)
    assert len(payload) == 8 + 64 + 2048 and reference.parse(payload)[0][1] == reference.WORDS


def test_a_mask_is_used_for_more_than_127_runs():
    for count, encoding in [(127, reference.RUNS), (128, reference.MASK)]:
        space = Space(pages=1)
        space.frames[5 : 5 + 30 * count : 30] ^= 1
        assert check(space) == [encoding]


@pytest.mark.parametrize(("lines", "encoding"), [(54, reference.MASK), (55, reference.DENSE)])
def test_a_block_is_sent_whole_once_three_quarters_of_it_have_changed(lines, encoding):
    space = Space(pages=1)
    space.frames.reshape(-1, 8)[: 8 * lines, :7] ^= 1
    assert check(space) == [encoding]


def test_runs_do_not_join_across_pages_or_words():
    space = Space(pages=3)
    space.frames[PAGE - 3 : PAGE + 67] ^= 7
    space.frames[3 * PAGE - 1] ^= 7
    payload = space.diff()
    assert [list(values) for _, _, values in reference.parse(payload)] == [
        [4093, 4094, 4095], list(range(67)), [4095],
    ]  # fmt: skip


PATTERNS = st.lists(
    st.tuples(
        st.integers(0, 4 * PAGE - 1), st.integers(1, 3 * PAGE), st.integers(1, 70), st.integers(1, 255)
    ),
    max_size=12,
)


@given(PATTERNS, st.integers(0, 1 << 32))
@settings(max_examples=repeats(150), deadline=None)
def test_any_pattern_of_changes_matches_the_reference(patterns, seed):
    space = Space(pages=4, seed=seed)
    for start, length, step, value in patterns:
        space.frames[start : start + length : step] ^= value
    check(space)


@given(st.floats(0, 1), st.integers(0, 1 << 32))
@settings(max_examples=repeats(60), deadline=None)
def test_any_density_of_changes_matches_the_reference(density, seed):
    space = Space(pages=2, seed=seed)
    random = np.random.default_rng(seed)
    space.frames[random.random(space.frames.size) < density] ^= 0x55
    check(space)


def test_truncated_entries_are_rejected():
    space = Space(pages=3)
    space.frames[:PAGE] ^= 1
    space.frames[PAGE + 7 : PAGE + 30] ^= 1
    space.frames[2 * PAGE :: 8] ^= 1
    entries = SHIM.entries(space.diff())
    assert len(entries) == 3
    assert all(SHIM.entries(entry[:size]) is None for entry in entries for size in range(1, len(entry)))


def _runs_body(*runs, data=None, count=None):
    size = sum(length for _, length in runs)
    pairs = b"".join(struct.pack("<HH", *run) for run in runs)
    return (
        struct.pack("<H", len(runs) if count is None else count)
        + pairs
        + (bytes(size) if data is None else data)
    )


def _mask_body(bits, data):
    mask = np.zeros(PAGE, bool)
    mask[bits] = True
    return np.packbits(mask, bitorder="little").tobytes() + data


ENTRY = reference.entry
GOOD = ENTRY(1, reference.RUNS, _runs_body((0, 4)))
MALFORMED = {
    "half a header": bytes(4),
    "zeros": bytes(8),
    "encoding 0": ENTRY(0, 0, bytes(8)),
    "encoding 5": ENTRY(0, 5, bytes(4096)),
    "a page too short": ENTRY(0, reference.FULL, bytes(4095)),
    "a page too long": ENTRY(0, reference.FULL, bytes(4097)),
    "runs without a count": ENTRY(0, reference.RUNS, b""),
    "no runs": ENTRY(0, reference.RUNS, _runs_body()),
    "more runs than there are": ENTRY(0, reference.RUNS, _runs_body((0, 4), count=2)),
    "65535 runs": ENTRY(0, reference.RUNS, _runs_body((0, 4), count=65535)),
    "an empty run": ENTRY(0, reference.RUNS, _runs_body((8, 0))),
    "a run over the end": ENTRY(0, reference.RUNS, _runs_body((4093, 4))),
    "a run far after the end": ENTRY(0, reference.RUNS, _runs_body((65535, 4))),
    "a run of 65535 bytes": ENTRY(0, reference.RUNS, _runs_body((0, 65535), data=bytes(100))),
    "runs that overlap": ENTRY(0, reference.RUNS, _runs_body((0, 4), (3, 2))),
    "runs that touch": ENTRY(0, reference.RUNS, _runs_body((0, 4), (4, 2))),
    "runs that descend": ENTRY(0, reference.RUNS, _runs_body((10, 4), (0, 2))),
    "runs with a byte too few": ENTRY(0, reference.RUNS, _runs_body((0, 4), data=bytes(3))),
    "runs with a byte too many": ENTRY(0, reference.RUNS, _runs_body((0, 4), data=bytes(5))),
    "a dense block without its mask": ENTRY(0, reference.DENSE, bytes(4096)),
    "words without their bytes": ENTRY(0, reference.WORDS, b"\1" * 64 + bytes(8)),
    "half a mask": ENTRY(0, reference.MASK, bytes(256)),
    "an empty mask": ENTRY(0, reference.MASK, bytes(512)),
    "a mask with a byte too few": ENTRY(0, reference.MASK, _mask_body([1, 2], bytes(1))),
    "a mask with a byte too many": ENTRY(0, reference.MASK, _mask_body([1, 2], bytes(3))),
    "a body after the end": struct.pack("<IHH", 0, reference.FULL, 4096),
    "padding that is not zero": GOOD[:-1] + b"\1",
    "missing padding": GOOD[:-2],
}


@pytest.mark.parametrize("what", MALFORMED)
def test_malformed_entries_are_rejected(what):
    assert SHIM.entries(GOOD) == [GOOD]
    assert SHIM.entries(MALFORMED[what]) is None


@given(st.data())
@settings(max_examples=repeats(300), deadline=None)
def test_a_corrupted_entry_is_rejected_or_changes_only_its_block(data):
    space = Space(pages=1)
    space.frames[3 :: data.draw(st.sampled_from([2, 50]))] ^= 1
    broken = bytearray(space.diff())
    places = st.integers(4, len(broken) - 1)  # the receiver checks the number of the block
    for at, value in data.draw(st.lists(st.tuples(places, st.integers(0, 255)), max_size=4)):
        broken[at] = value
    guarded = aligned(3 * PAGE)
    if len(SHIM.entries(broken) or ()) == 1:
        SHIM.patch(guarded[PAGE:], broken)
    assert not guarded[:PAGE].any() and not guarded[2 * PAGE :].any()


@pytest.mark.parametrize("alignment", range(8))
def test_a_payload_may_have_any_alignment(alignment):
    space = Space(pages=4)
    space.frames[::8] ^= 1
    space.frames[:PAGE] ^= 2
    target = space.twins.copy()
    SHIM.patch(target, memoryview(bytearray(alignment) + space.diff())[alignment:])
    assert (target == space.frames).all()


@pytest.mark.parametrize("step", [1, 2, 100])
def test_bytes_with_later_changes_are_kept(step):
    space, kept = Space(pages=1), np.arange(PAGE) % 3 == 0
    before = space.twins.copy()
    space.frames[::step] ^= 1
    target, twins = before.copy(), before.copy()
    SHIM.patch(target, space.diff(), twins, kept)
    assert (target == np.where(kept, before, space.frames)).all() and (twins == target).all()


@pytest.mark.parametrize("width", [2, 4, 8])
@pytest.mark.parametrize("changes", [1, 100, 1500, 4000])
def test_a_diff_has_whole_elements(width, changes):
    space = Space(pages=1, seed=changes)
    space.frames[np.random.default_rng(width).choice(PAGE, changes, replace=False)] += 1
    is_changed = (space.frames != space.twins).reshape(-1, width).any(axis=1).repeat(width)
    [(_, _, values)] = reference.parse(SHIM.diff(space.frames, space.twins, width | 8))
    assert values == {at: space.frames[at] for at in np.flatnonzero(is_changed)}
