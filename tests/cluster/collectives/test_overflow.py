"""Sums and products of narrow integers give numpy's result."""

import numpy as np
import pytest


def reduce(node, values, op):
    return node.allreduce(values[node.rank % len(values)], op)


@pytest.mark.parametrize("size", [(), 3, 100_000])
@pytest.mark.parametrize(
    "dtypes", [["u1"], ["i1"], ["u2"], ["i4"], ["u1", "i1"], ["u1", "u1", "f4"], ["u1", "u1", "i8"]], ids=str
)
@pytest.mark.parametrize("op", [np.sum, np.prod])
def test_arrays_and_scalars_do_not_wrap_around(four, size, dtypes, op):
    values = [np.full(size, 120, dtype)[()] for dtype in dtypes]
    expected = op([values[rank % len(values)] for rank in range(4)], axis=0)
    for result in four.all(reduce, values, op):
        assert result.dtype == expected.dtype and np.array_equal(result, expected)


@pytest.mark.parametrize("size", [3, 100_000])
def test_a_rank_without_data_may_pass_zero(four, size):
    image = np.full(size, 200, "u1")
    assert all((it["a"] == 400).all() for it in four.all(reduce, [0, {"a": image}], "sum"))


def test_other_ops_keep_the_dtype(two):
    assert {it.dtype for it in two.all(reduce, [np.ones(3, "u1")], "max")} == {np.dtype("u1")}


def test_masked_arrays_do_not_wrap_around(two):
    masked = np.ma.masked_equal(np.array([200, 0], "u1"), 0)
    assert [it.tolist() for it in two.all(reduce, [masked], "sum")] == [[400, None]] * 2


def test_frames_and_series_do_not_wrap_around(two):
    pandas = pytest.importorskip("pandas")
    frame = pandas.DataFrame({"a": np.array([200], "u1"), "b": pandas.array([100], "Int8"), "c": [0.5]})
    assert two.all(reduce, [frame], "sum")[0].iloc[0].tolist() == [400, 200, 1]
    assert two.all(reduce, [frame["a"]], "sum")[0].tolist() == [400]
