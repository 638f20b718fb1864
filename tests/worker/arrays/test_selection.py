"""`locate` finds the items that numpy selects, with memory that does not depend on the array's size."""

import tracemalloc

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dsm.worker.arrays.selection import address_of, locate


class One:
    def __index__(self):
        return 1


_BOUNDS = st.none() | st.integers(-4, 4)
_ITEMS = st.one_of(
    st.builds(slice, _BOUNDS, _BOUNDS, st.sampled_from([None, 2, -1, -3, 2**70])),
    st.sampled_from([slice(None), None, ..., True, np.False_, 0, -1, 3, One(), np.array(2), [], 0.5]),
    st.sampled_from([[2, -3], [[1], [0]], range(2), np.array([2, 0], "u1"), np.array([[-1, 1]], ">i2")]),
    st.sampled_from([[True, False, True], np.arange(9).reshape(3, 3) % 7 == 1]),
)


@settings(max_examples=300)
@given(items=st.lists(_ITEMS, max_size=5).map(tuple), ndim=st.integers(0, 4), step=st.sampled_from([1, -1]))
def test_any_index_selects_what_numpy_selects(items, ndim, step):
    numbers = np.arange(3**ndim)
    array = numbers[::step].reshape((3,) * ndim).T
    try:
        expected = array[items]
    except IndexError:
        assert locate(array, items) is None
        return
    if not (selection := locate(array, items)):
        assert not expected.size
        return
    assert selection.shape == expected.shape
    assert ((selection.runs(8).addresses(8) - address_of(numbers)) // 8).tolist() == expected.ravel().tolist()


@pytest.mark.parametrize("index", [np.s_[..., [5]], np.s_[..., 5], np.s_[None, [5]], np.s_[5, True]], ids=str)
def test_one_item_of_a_long_vector_needs_little_memory(index):
    vector = np.empty(1 << 23, "u1")
    tracemalloc.start()
    try:
        assert locate(vector, index).runs(1).starts.tolist() == [address_of(vector) + 5]
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()
