"""A ufunc's result overwrites an operand only if the program can never see that again."""

import functools
import operator

import numpy as np
import pytest

from dsm.numpy import operators, temporaries


@operators.define
class Array(np.ndarray):
    def __array_ufunc__(self, ufunc, method, *inputs, **options):
        return temporaries.find(ufunc, inputs, self)


def new():
    return Array(1)


def results(expression):
    """Python specializes an instruction after some runs."""
    names = {"new": new, "np": np, "operator": operator, "partial": functools.partial, "kept": new()}
    function = eval(f"lambda local, items: {expression}", names)
    return {tuple(function(new(), [new()])) for _ in range(100)}


@pytest.mark.parametrize(
    ("expression", "positions"),
    {
        "new() + new()": (0, 1), "new() * 2.5": (0,), "1 - new()": (1,), "local / new()": (1,),
        "new() + kept": (0,), "(plain := np.zeros(1)) + new()": (1,),
        "new() ** 2": (0,), "-new()": (0,), "abs(new())": (0,), "np.exp(new())": (0,),
        "np.maximum(local, new())": (1,),
    }.items(),
)  # fmt: skip
def test_the_operands_of_an_expression_are_temporary(expression, positions):
    assert results(expression) == {positions}


@pytest.mark.parametrize(
    "expression",
    [
        "local + 1", "1 - local", "2 ** (named := new())", "(named := new()) ** 2", "local + items[0]",
        "(plain := np.zeros(1)) + items[0]",
        "local * local", "np.exp(local)", "-kept", "items[0] + 1", "(named := new()) + 1",
        "(lambda it: it + 1)(new())", "next(it + 1 for it in [new()])", "np.exp(*items)",
        # C code has the operand, and could use it again.
        "operator.neg(new())", "partial(np.add, 1)(new())", "sum([1], new())", "np.add.outer(new(), 1)",
        "np.exp(new(), dtype=float)",
    ],
)  # fmt: skip
def test_other_operands_are_not(expression):
    assert results(expression) == {()}


def test_an_item_of_an_object_array_is_not():
    items = np.empty(1, object)
    items[0] = new()
    assert (items + np.arange(2)).tolist() == [[], []]
