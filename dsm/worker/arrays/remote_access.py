"""Carries out ``table[rows]`` for short, scattered rows without fetching their pages.

The owners of the pages load or store most rows, and the thread does the others (docs/internals/rows.md).
This module accepts only simple, valid subscripts, whose result it can reproduce exactly.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np

from dsm import _native
from dsm.worker.arrays import remote_choice, rows
from dsm.worker.arrays.selection import Array, Runs, Selection, address_of
from dsm.worker.compat import numpy_allocator

#: The kinds of dtypes whose items are plain bytes.  A store must skip the gaps of a structured one.
_PLAIN_KINDS = "biufcmMSU"
_VALUE_TYPES = frozenset({np.ndarray, *np.ScalarType}) - {np.void, np.object_, memoryview}


def load(
    array: Array, index: object, selection: Selection, is_update: bool, wants_write: bool
) -> Array | None:
    """Return ``array[index]``, or None if numpy should load it."""
    with numpy_allocator.private():
        runs = _rows(array, index, selection)
        if not runs or (is_remote := remote_choice.choose(runs, False, is_update)) is None:
            return None
    result = np.empty(selection.shape, array.dtype)
    rows.call("load", runs, 1, result, is_remote, wants_write)
    return result


def prepare_store(
    array: Array, index: object, selection: Selection, values: Any
) -> Callable[[], None] | None:
    """Return a function that carries out ``array[index] = values``, or None if numpy should do that."""
    _, is_read_only = array.__array_interface__["data"]  # `flags.writeable` can warn
    if is_read_only or type(values) not in _VALUE_TYPES:
        return None
    with numpy_allocator.private():
        runs = _rows(array, index, selection)
        if not runs or (is_remote := remote_choice.choose(runs, True, True)) is None:
            return None
        if (data := _convert(values, array, selection.shape)) is None:
            return None
        starts, nbytes = runs
        if np.diff(starts).min() < nbytes:  # as in numpy, the last value for a row wins
            starts, from_end = np.unique(starts[::-1], return_index=True)
            if (np.diff(starts) < nbytes).any():  # different rows overlap
                return None
            last = len(is_remote) - 1 - from_end
            data, is_remote = data.reshape(len(is_remote), -1).take(last, 0), is_remote.take(last)
    return partial(rows.call, "store", Runs(starts, nbytes), 1, data, is_remote)


def _rows(array: Array, index: object, selection: Selection) -> Runs | None:
    """Return the bytes that an index selects, if it picks contiguous rows along the first axis."""
    first = index[0] if type(index) is tuple else index
    if type(first) is not np.ndarray or first.dtype.kind not in "iu" or array.dtype.kind not in _PLAIN_KINDS:
        return None
    if type(index) is tuple and any(type(each) not in (int, slice) and each is not ... for each in index[1:]):
        return None
    # With other strides, numpy may visit repeated positions in another order.
    if not (first.flags.c_contiguous or (first.ndim == 1 and first.strides[0] > 0)):
        return None
    nbytes = array.itemsize
    for length, stride in reversed(selection.axes):
        if length > 1 and stride != nbytes:
            return None
        nbytes *= length
    is_sampled = selection.starts.shape != first.shape
    return None if is_sampled else Runs(selection.starts.ravel(), nbytes)


def _convert(values: Any, array: Array, shape: tuple[int, ...]) -> Array | None:
    """Return one value for each selected item, in private memory; None to leave an error to numpy."""
    if type(values) is np.ndarray:
        if np.may_share_memory(array, values):  # numpy versions treat that differently
            return None
        is_ready = values.dtype == array.dtype and values.shape == shape and values.flags.c_contiguous
        if is_ready and not _native.region_find(address_of(values)):
            return values
    data = np.empty(shape, array.dtype)
    try:
        data[...] = values
    except ValueError, TypeError, OverflowError:
        return None
    return data
