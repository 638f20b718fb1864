"""The ranges of a fancy index cover exactly the pages that numpy touches."""

import numpy as np
import pytest

from dsm.worker.arrays import indices

PAGE = 4096
BASE = np.zeros((60, 50, 700), "i8")
BASE.flat = BASE.ctypes.data + 8 * np.arange(BASE.size)  # each item is its own address
VIEWS = [BASE, BASE[::-1, 3:, ::2], BASE.T, BASE[5], BASE[:, ::-3, 9], BASE.reshape(-1)]


def ranges_of(array, index):
    selection = indices.select(array, index)
    return selection and indices.ranges_of(array, selection)


def _draw_item(random, length, count):
    positions = random.integers(-length, length, count)
    start = int(random.integers(length))
    mask = np.zeros(length, bool)
    mask[random.choice(length, count, replace=False)] = True
    return [
        positions,
        positions.tolist(),
        (positions % length).astype("u4"),
        positions[:, None],
        mask,
        np.int16(start % 1000),
        -start - 1,
        slice(None),
        slice(start, start + 3),
        slice(start, None, -7),
    ][random.integers(10)]


def _pages(ranges):
    ends = ranges.starts + ranges.nbytes - 1
    return {
        page
        for low, high in zip(ranges.starts // PAGE, ends // PAGE, strict=True)
        for page in range(low, high + 1)
    }


@pytest.mark.parametrize("seed", range(len(VIEWS)))
def test_the_ranges_cover_the_selected_pages_and_no_others(seed):
    random, view, covered = np.random.default_rng(seed), VIEWS[seed], 0
    for _ in range(100):
        items = [_draw_item(random, length, 5) for length in view.shape]
        at = random.integers(view.ndim + 1)
        items[at : at + random.integers(2)] = [...]
        items.insert(random.integers(len(items) + 1), None)
        if ranges := ranges_of(view, tuple(items)):
            covered += 1
            assert _pages(ranges) == set(np.unique(view[tuple(items)] // PAGE).tolist()), items
            assert (np.diff(ranges.starts) >= 0).all()
    assert covered > 80


class Position:
    def __index__(self):
        raise AssertionError("only numpy may run the program's code")


ROWS = np.arange(3)


@pytest.mark.parametrize(
    "index",
    [
        np.array([60]),
        np.array([-61]),
        np.array([2**63], "u8"),
        np.array([1.0]),
        np.array([], int),
        np.array(["a"]),
        np.zeros((1,) * 33, int),
        [],
        [2**70],
        [[1], [2, 3]],
        [Position()],
        (ROWS, 50),
        (ROWS, True),
        (ROWS, type("Subclass", (np.int64,), {})(1)),
        (ROWS, "field"),
        (ROWS, Position()),
        (ROWS, slice(Position())),
        (ROWS, slice(None, None, 0)),
        (ROWS, slice(0)),
        (ROWS, np.arange(4)),
        (ROWS, ..., ...),
        (ROWS, 0, 0, 0),
        (ROWS, ..., 0, 0, 0),
    ],
    ids=lambda _: "",
)
def test_an_invalid_empty_or_unusual_index_is_left_to_numpy(index):
    assert ranges_of(BASE, index) is None


@pytest.mark.parametrize("order", ["C", "F"])
def test_a_sample_of_a_dense_index_finds_nearly_all_its_pages_and_no_others(order):
    random = np.random.default_rng(0)
    first, second, third = (random.integers(0, end, (8, 50_000)).copy(order) for end in (30, 50, 700))
    index = 2 * first, second, third
    ranges, touched = ranges_of(BASE, index), set(np.unique(BASE[index] // PAGE))
    assert len(ranges.starts) < first.size / 4
    assert _pages(ranges) <= touched
    assert len(_pages(ranges)) > 0.99 * len(touched)


def test_a_dense_mask_is_left_to_read_ahead():
    assert ranges_of(BASE, BASE > 0) is None


def test_a_sample_includes_every_column_of_an_index():
    items = BASE.reshape(-1)[:51_200]
    assert len(_pages(ranges_of(items, np.tile([0, 50_000], (2400, 1))))) == 2


def test_a_sample_is_complete_if_the_size_of_the_index_has_many_divisors():
    items = BASE.reshape(-1)
    pages = items.nbytes // PAGE
    index = np.random.default_rng(0).integers(0, items.size, 210 * (pages // 16))
    assert len(ranges_of(items, index).starts) >= 12 * pages
