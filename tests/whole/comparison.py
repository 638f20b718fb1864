"""Compares dsm.numpy with numpy on generated arrays.  Every array counts as large, and a block has few rows.

usage: python -m whole.comparison RANKS FIRST_SEED LAST_SEED [GROUP...]
"""

import copy
import enum
import pickle
import re
import sys
import warnings
from collections import Counter
from functools import partial
from random import Random

import numpy

import dsm
import dsm.numpy
from dsm.numpy import blocks, job, memory, table
from whole.statements import GROUPS

DTYPES = ["f8"] * 5 + ["f4", "i8", "i8", "i4", "u1", "i1", "?", "c16", "f2", ">f8", "m8[s]"]
LENGTHS = [1, 2, 3, 4, 5, 8, 9, 13, 17]
#: All other groups must give the same bits.
WITH_SUMS = {"reductions", "products", "others"}
#: The other ranks lack this class.
Level = enum.IntEnum("Level", "HIGH")


class Variables:
    """The same random operands for either library.

    `a` and `c` have one shape, `b` broadcasts to it, and `private` is never shared.  `v` is a vector.
    `mask` selects items of `a`, and `rows` and `index` select its rows.
    """

    def __init__(self, seed, np):
        self._np, self._random, self._numbers = np, Random(seed), numpy.random.default_rng(seed)
        choice, self.wholes = self._random.choice, []
        shape = (choice(LENGTHS[3:]), *(choice(LENGTHS) for _ in range(choice((0, 1, 1, 1, 2, 2)))))
        dtype, dimensions = choice(DTYPES), range(len(shape))
        smaller = [choice((it, it, 1)) for it in shape][choice(dimensions) :]
        self.names = {
            "a": self._array(shape, dtype),
            "b": self._array(smaller, choice((dtype, choice(DTYPES)))),
            "c": self._array(shape, choice((dtype, dtype, choice(DTYPES)))),
            "private": self._array(shape, dtype, numpy),
            "v": self._array([choice((shape[0], shape[-1], 19))], dtype),
            "mask": self._place(self._numbers.random(shape) < 0.5),
            "rows": self._place(self._numbers.random(shape[0]) < 0.5),
            "index": self._place(self._numbers.integers(-shape[0] * choice((0, 1)), shape[0], 21)),
            "tall": self._place(self._numbers.normal(size=(choice((101, 130)), 3))),
            "stack": self._place(self._numbers.normal(size=(choice((8, 17)), 3, 3)) + 5 * numpy.eye(3)),
            "axis": choice(range(-len(shape), len(shape))),
            "axes": choice((None, None, 0, -1, tuple(it for it in dimensions if choice((0, 1))))),
            "keep": choice((False, True)),
            "k": choice((0, 1, 2, -3)),
            "dtype": choice(DTYPES),
            "order": choice("CFAK"),
            "mode": choice(("edge", "wrap", "reflect", "symmetric", "mean")),
        }

    def _array(self, shape, dtype, np=None):
        values = self._numbers.integers(-2, 6, shape) * (0.75 if dtype.strip(">")[0] in "fc" else 1)
        if values.dtype == float and self._random.random() < 0.3:
            values[self._numbers.random(shape) < self._random.choice((0.1, 0.7))] = numpy.nan
        return self._place((values * (1 - 0.5j) if dtype == "c16" else values).astype(dtype), np)

    def _place(self, values, np=None):
        """Return the values in a view with a random order of axes and random steps."""
        order, steps = list(range(values.ndim)), [1] * values.ndim
        if self._random.random() < 0.4:
            self._random.shuffle(order)
        if self._random.random() < 0.3:
            steps = [self._random.choice((1, 2, -1)) for _ in steps]
        whole = numpy.zeros([values.shape[it] * abs(steps[it]) for it in order], values.dtype)

        def view(array):
            return array.transpose(numpy.argsort(order))[tuple(slice(None, None, it) for it in steps)]

        view(whole)[...] = values
        self.wholes.append(whole := (np or self._np).array(whole))
        return view(whole)


def describe(value, wholes):
    """Return the form of a result, and its values."""
    if isinstance(value, tuple | list):
        parts = [describe(it, wholes) for it in value]
        return (type(value).__name__, [it[0] for it in parts]), [x for it in parts for x in it[1]]
    if isinstance(value, numpy.ma.MaskedArray):
        return describe((value.filled(0).copy(), numpy.ma.getmaskarray(value).copy()), [])
    if isinstance(value, numpy.ndarray):
        is_view = [numpy.may_share_memory(numpy.asarray(value), numpy.asarray(it)) for it in wholes]
        compact = value if any(is_view) else numpy.array(value)  # a new array need not have numpy's gaps
        form = value.shape, value.dtype, compact.flags.c_contiguous, compact.flags.f_contiguous, is_view
        return form, [numpy.array(value)]
    return type(value).__name__, [numpy.array(value)]


def outcome(statement, names, wholes, np):
    """Return the form of all that a statement does, and the values."""
    try:
        code = compile(statement, "statement", "eval")
    except SyntaxError:
        code = compile(statement, "statement", "exec")
    with warnings.catch_warnings(record=True, action="always") as caught:
        try:
            result = eval(code, {"np": np, "copy": copy, "pickle": pickle, "Level": Level, **names})
        except Exception as error:
            return (type(error).__name__, str(error)), [numpy.array(it) for it in wholes]
    form, values = describe(result, wholes)
    said = {(it.category, str(it.message).replace("scalar ", "")) for it in caught}
    return (form, said), values + [numpy.array(it) for it in wholes]


def is_close(group, found, expected):
    if group not in WITH_SUMS or expected.dtype.kind not in "fc" or found.shape != expected.shape:
        return found.shape == expected.shape and str(found.tolist()) == str(expected.tolist())
    tolerance = 1000 * numpy.finfo(expected.dtype).eps if expected.dtype.itemsize > 2 else 0.01
    scale = numpy.abs(expected[numpy.isfinite(expected)]).max(initial=1)
    return numpy.allclose(found, expected, tolerance, tolerance * scale, equal_nan=True)


def use_short_blocks():
    original = blocks.blocks
    blocks.blocks = lambda node, bounds, rows: original(node, bounds, min(rows, 3))


def count_divisions():
    """Return the numbers of divided calls, by the function of the table."""
    counts = Counter()

    def counting(pattern):
        def call(function, **arguments):
            result = pattern(function, **arguments)
            counts[function] += 1
            return result

        return call

    table.PATTERNS.update({function: counting(it) for function, it in table.PATTERNS.items()})
    return counts


def report(statement, seed, names, expected, found):
    print(f"seed {seed}: {statement}\n  numpy {expected}\n  dsm   {found}")
    for name in names.keys() & set(re.findall(r"\w+", statement)):
        value = names[name]
        print(
            f"  {name}:",
            *((value.shape, value.strides, value.dtype) if hasattr(value, "strides") else [value]),
        )


def main(ranks, seeds, groups):
    node = dsm.start(workers=ranks, nodes=min(ranks, 2))
    node.parallel(use_short_blocks)
    memory.threshold, counts, failures = 0, count_divisions(), Counter()
    statements = [(group, it) for group in groups for it in GROUPS[group]]
    for seed in seeds:
        for number, (group, statement) in enumerate(statements):
            sides = [(np, Variables(seed * 1000 + number, np)) for np in (numpy, dsm.numpy)]
            (form, values), (found, ours) = (outcome(statement, it.names, it.wholes, np) for np, it in sides)
            if form != found or not all(map(partial(is_close, group), ours, values)):
                failures[statement] += 1
                if failures[statement] == 1:
                    report(statement, seed, sides[0][1].names, form, found)
    if groups == list(GROUPS):
        print("never divided:", *sorted(it.__name__ for it in table.PATTERNS.keys() - counts.keys()))
    print(job.calls, "parallel calls,", failures.total(), "differences")


if __name__ == "__main__":
    ranks, first, last = map(int, sys.argv[1:4])
    main(ranks, range(first, last), sys.argv[4:] or list(GROUPS))
