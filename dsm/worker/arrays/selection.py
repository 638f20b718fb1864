"""Converts an index to the addresses of the items that it selects, without reading the array.

The memory that this needs depends on the index and the result, never on the size of the array.
"""

from __future__ import annotations

import contextlib
import functools
import operator
from types import EllipsisType
from typing import Any, NamedTuple, TypeAlias

import numpy as np

Array: TypeAlias = np.ndarray[Any, Any]

_BASIC = slice | EllipsisType | None


class Selection(NamedTuple):
    """The items of ``array[index]`` in C order, as runs of consecutive items."""

    shape: tuple[int, ...]
    #: The address of each run.
    starts: Array
    run_items: int

    def addresses(self, itemsize: int) -> Array:
        """Return the address of each item."""
        return np.add.outer(self.starts, np.arange(self.run_items) * itemsize).ravel()


def address_of(array: Array) -> int:
    """Return the address of an array's first item."""
    return int(array.__array_interface__["data"][0])


def select(array: Array, index: Any) -> Selection:
    """Return the items of ``array[index]``, or raise numpy's own error for the index."""
    items = index if isinstance(index, tuple) else (index,)
    starts = _row_starts(array, items)
    if starts is None:
        return _select_sliced(array, items) or _select_items(array, items)
    shape, run_items = starts.shape + array.shape[len(items) :], 1
    if 0 in shape:
        return Selection(shape, np.zeros(0, np.int64), 1)
    axes = list(zip(array.shape, array.strides, strict=True))[len(items) :]
    while axes and (axes[-1][0] == 1 or axes[-1][1] == run_items * array.itemsize):
        run_items *= axes.pop()[0]
    for length, stride in axes:
        starts = np.add.outer(starts.ravel(), np.arange(length) * stride)
    return Selection(shape, starts.ravel(), run_items)


def _row_starts(array: Array, items: tuple[Any, ...]) -> Array | None:
    """Return the addresses that valid integers for the first axes select; None for any other index."""
    if not 0 < len(items) <= array.ndim:
        return None
    starts: Any = address_of(array)
    for item, length, stride in zip(items, array.shape, array.strides, strict=False):
        given = np.asarray(item)
        if given.dtype.kind not in "iu" or not given.size or not (given.ndim or int(given) < length):
            return None
        positions = given.astype(np.int64)  # a copy, because another worker may be changing the index
        unsigned = positions.view(np.uint64)
        if unsigned.item(unsigned.argmax()) >= length:  # or negative
            if positions.min() < -length or positions.max() >= length:
                return None
            positions %= length
        positions *= stride
        try:
            starts = starts + positions
        except ValueError:
            return None
    return np.asarray(starts)


def _select_sliced(array: Array, items: tuple[Any, ...]) -> Selection | None:
    """Select rows of a view, if only slices follow the integers; return None for any other index."""
    count = len(items)
    while count and isinstance(items[count - 1], _BASIC):
        count -= 1
    if count == len(items) or (count and _row_starts(array, items[:count]) is None):
        return None
    view = np.asarray(array)[(slice(None),) * count + items[count:]]
    return select(view, items[:count]) if count else select(view[None], 0)


def _select_items(array: Array, items: tuple[Any, ...]) -> Selection:
    """Select single items, by numpy's rules for any mix of slices, masks and arrays of integers."""
    shape = np.broadcast_to(np.False_, array.shape)[items].shape  # numpy checks the index
    if 0 in shape:
        return Selection(shape, np.zeros(0, np.int64), 1)
    advanced = {at: _positions(item) for at, item in enumerate(items) if not isinstance(item, _BASIC)}
    named = sum(isinstance(item, slice) for item in items) + sum(map(len, advanced.values()))
    axes = zip(array.shape, array.strides, strict=True)
    # The advanced indices broadcast together into `picked`.  Each other axis of the result has its offsets.
    picked, place = np.asarray(address_of(array), np.int64), 0
    offsets: list[Array] = []
    for at, item in enumerate((*items, ...)):
        if at in advanced:
            place = len(offsets)
            for positions, (length, stride) in zip(advanced[at], axes, strict=False):
                picked = picked + positions % length * stride
        elif item is None:
            offsets.append(np.zeros(1, np.int64))
        else:
            slices = [slice(None)] * (array.ndim - named) if item is ... else [item]
            for part, (length, stride) in zip(slices, axes, strict=False):
                offsets.append(np.arange(*part.indices(length), dtype=np.int64) * stride)
    is_adjacent = not advanced or max(advanced) - min(advanced) < len(advanced)
    offsets.insert(place if is_adjacent else 0, picked)
    starts = functools.reduce(np.add.outer, offsets)
    return Selection(shape, np.reshape(starts, shape).ravel(), 1)


def _positions(item: Any) -> tuple[Array, ...]:
    """Return the positions that a valid advanced index selects on each axis that it covers."""
    if not isinstance(item, np.ndarray | bool | np.bool_):
        with contextlib.suppress(TypeError):
            item = operator.index(item)
    given = np.asarray(item)
    if given.dtype.kind != "b":
        return (given.astype(np.int64),)
    return given.nonzero() if given.ndim else ()
