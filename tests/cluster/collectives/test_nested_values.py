"""`allreduce` of containers, objects and numbers that stand for arrays, and with functions as op."""

import collections
import fractions
import operator

import numpy as np
import pandas as pd
import pytest

LARGE = 100_000
Point = collections.namedtuple("Point", ["x", "y"])


def reduce(node, by_rank, *op):
    """Reduce this rank's value, or the last one."""
    return node.allreduce(by_rank[min(node.rank, len(by_rank) - 1)], *op)


def assert_same(found, expected):
    assert type(found) is type(expected)
    if isinstance(expected, dict):
        assert list(found) == list(expected)
        assert_same(list(found.values()), list(expected.values()))
    elif isinstance(expected, list | tuple):
        for pair in zip(found, expected, strict=True):
            assert_same(*pair)
    else:
        assert getattr(found, "dtype", None) == getattr(expected, "dtype", None)
        assert np.array_equal(found, expected)


def ones(times, items=3, dtype="f4"):
    return np.full(items, times, dtype)


SUMS = {
    "a dict": ([{"loss": 1.5, "hits": 2}], {"loss": 6.0, "hits": 8}),
    "an ordered dict": ([collections.OrderedDict(b=1, a=ones(1))], collections.OrderedDict(b=4, a=ones(4))),
    "an empty dict": ([{}], {}),
    "a list of different shapes": ([[ones(1, (2, 3)), ones(1)]], [ones(4, (2, 3)), ones(4)]),
    "a list of equal shapes": ([[ones(1), ones(2)]], np.array([ones(4), ones(8)])),
    "a list of dicts": ([[{"a": 1}, {"a": 2}]], [{"a": 4}, {"a": 8}]),
    "a named tuple": ([Point(ones(1), 5)], Point(ones(4), 20)),
    "large leaves": (
        [{"a": [ones(1, LARGE), ones(2, LARGE + 1, "i2")], "b": 1}],
        {"a": [ones(4, LARGE), ones(8, LARGE + 1, "i8")], "b": 4},
    ),
    "large leaves of different dtypes": (
        [{"a": ones(1, LARGE, "f8")}, {"a": ones(1, LARGE)}],
        {"a": ones(4, LARGE, "f8")},
    ),
    "a number and arrays": ([0, ones(1)], ones(3)),
    "numbers and a large array": ([2, ones(1, LARGE), 0], ones(3, LARGE)),
    "a fraction and large integers": ([0.5, ones(1, LARGE, "i4")], ones(3.5, LARGE, "f8")),
    "a number and dicts": ([0, {"a": ones(1)}], {"a": ones(3)}),
    "numbers in a tuple": ([(0, 0), (ones(1), 5)], (ones(3), 15)),
    "numbers in a tuple of equal shapes": ([(0, 0), (ones(1, LARGE),) * 2], ones(3, (2, LARGE))),
    "fractions": ([fractions.Fraction(1, 3)], fractions.Fraction(4, 3)),
    "counters": ([collections.Counter("ab"), collections.Counter("bc")], collections.Counter(a=1, b=4, c=3)),
    "text": (["a", "b"], "abbb"),
}


@pytest.mark.parametrize("cluster", [(2, 2)], indirect=True, ids=str)
@pytest.mark.parametrize(("by_rank", "expected"), SUMS.values(), ids=SUMS)
def test_values_are_summed_leaf_by_leaf(cluster, by_rank, expected):
    for found in cluster.all(reduce, by_rank):
        assert_same(found, expected)


@pytest.mark.parametrize("cluster", [(1, 1)], indirect=True, ids=str)
@pytest.mark.parametrize("value", [{"a": [ones(1, LARGE), 2]}, fractions.Fraction(1, 3), "text"])
def test_a_single_rank_gets_its_value(cluster, value):
    assert_same(*cluster.all(reduce, [value]), value)


def test_labels_and_masks_are_respected(two):
    series = pd.Series([1, 2], ["a", "b"]), pd.Series([10, 20], ["b", "a"])
    assert two.all(reduce, series)[1].to_dict() == {"a": 21, "b": 12}
    assert two.all(reduce, series, "max")[1].to_dict() == {"a": 20, "b": 10}
    masked = np.ma.masked_equal(np.arange(LARGE), 0), np.ones(LARGE, int)
    assert two.all(reduce, masked)[1][:2].tolist() == [None, 2]


@pytest.mark.parametrize(
    ("by_rank", "op", "expected"),
    [
        ([(5.0, 0), (4.0, 1)], min, (4.0, 1)),
        ([[0], [1]], operator.add, [0, 1]),
        ([{1}, {2}], set.union, {1, 2}),
        ([7, 2], operator.sub, 5),
        ([5, 0], np.max, 5),
    ],
)
def test_a_function_gets_whole_values_in_the_order_of_the_ranks(two, by_rank, op, expected):
    assert two.all(reduce, by_rank, op) == [expected] * 2


def add_in_place(node, items):
    shared, private = node.array(None, items, fill=1), np.ones(items)
    for array in shared, private:
        assert (node.allreduce(array, operator.iadd) == node.size).all()
        assert (array == 1).all()


@pytest.mark.parametrize("items", [3, LARGE])
def test_a_function_cannot_change_the_values_of_the_program(two, items):
    two.all(add_in_place, items)
