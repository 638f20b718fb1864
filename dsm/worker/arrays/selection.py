"""Converts an index to the addresses of the items that it selects, without reading the array."""

from __future__ import annotations

from types import EllipsisType
from typing import Any, NamedTuple, TypeAlias

import numpy as np

Array: TypeAlias = np.ndarray[Any, Any]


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
        return _select_sliced(array, items) or _select_items(array, index)
    shape, run_items = starts.shape + array.shape[len(items) :], 1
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
    while count and isinstance(items[count - 1], slice | EllipsisType | None):
        count -= 1
    if count == len(items) or (count and _row_starts(array, items[:count]) is None):
        return None
    view = np.asarray(array)[(slice(None),) * count + items[count:]]
    return select(view, items[:count]) if count else select(view[None], 0)


def _select_items(array: Array, index: Any) -> Selection:
    """Let numpy apply the index to each axis's share of the addresses."""
    starts = np.array(np.broadcast_to(np.int64(address_of(array)), array.shape)[index])
    for axis in range(array.ndim if starts.size else 0):
        offsets = np.arange(array.shape[axis]) * array.strides[axis]
        starts += np.broadcast_to(offsets.reshape(-1, *[1] * (array.ndim - axis - 1)), array.shape)[index]
    return Selection(starts.shape, starts.ravel(), 1)
