"""Dense changes may travel as whole lines, of which only the changed bytes are stored."""

import struct

import numpy as np
import pytest

from dsm._native import diffs
from dsm.errors import WireError
from helpers.diffs import LINES, MASK, PAGE, Plain, Shim, aligned, entry


@pytest.fixture(scope="module", params=["shim", "plain"])
def coder(request, tmp_path_factory):
    return Shim() if request.param == "shim" else Plain(tmp_path_factory.mktemp("plain"))


def _changes(density, low=0, high=PAGE, seed=0):
    """Return a page of zeros in which random bytes of a range are set."""
    page, random = aligned(PAGE), np.random.default_rng(seed)
    page[low:high] = random.integers(1, 256, high - low) * (random.random(high - low) < density)
    return page


def _diff(coder, page):
    return coder.diff(page, aligned(PAGE), lines=True)


@pytest.mark.parametrize(("density", "encoding"), [(0.2, MASK), (0.5, LINES), (0.99, LINES)])
def test_only_dense_changes_travel_as_lines(coder, density, encoding):
    assert struct.unpack_from("<IH", _diff(coder, _changes(density))) == (0, encoding)


@pytest.mark.parametrize(("low", "high"), [(0, PAGE), (3, 61), (1001, 3003), (4040, PAGE)])
def test_lines_leave_the_bytes_of_other_writers(coder, low, high):
    page, twin, target = _changes(0.7, low, high), aligned(PAGE), _changes(1, seed=1)
    expected = np.where(page, page, target)
    coder.patch(target, coder.diff(page, twin, keep=True, lines=True))
    assert (target == expected).all() and (twin == page).all()


@pytest.mark.parametrize(("present", "size"), [(0, 0), (1, 0), (1, 71), (1, 144), (3, 72)])
def test_lines_that_do_not_match_their_bitmap_are_rejected(present, size):
    with pytest.raises(WireError):
        diffs.pages_of(1, PAGE, entry(0, LINES, struct.pack("<Q", present) + bytes(size)))
