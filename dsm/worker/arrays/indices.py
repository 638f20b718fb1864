"""Announces the pages that a fancy index selects (docs/internals/announcements.md).

An announcement is only a prefetch.  So this module skips indices that it does not understand, and leaves
all errors to numpy.  It accepts only exact types, so that it runs none of the program's code.  It passes
sparse indices on to `remote_access`.
"""

from __future__ import annotations

import math
import opcode
from collections import deque
from collections.abc import Callable
from types import FrameType
from typing import Any, NamedTuple

import numpy as np

from dsm._native import ffi, lib
from dsm.worker.arrays import remote_access
from dsm.worker.arrays.selection import Array, Selection, locate
from dsm.worker.compat import numpy_allocator

#: The smallest page size.  A gap that is shorter than this cannot contain a page.
_PAGE = 4096
#: An index with more ranges for each page of its array is *dense*.  If it is uniformly random, a sample of
#: this size misses one page in 160,000.
_RANGES_PER_PAGE = 12
_MAX_RANGES = 1 << 20
#: The limit of `numpy.broadcast_shapes`.
_MAX_DIMENSIONS = 32
_INTEGERS = frozenset({int, *(np.dtype(code).type for code in np.typecodes["AllInteger"])})
#: Maximum number of places in the program to remember.
_MAX_PLACES = 1024
#: A store may follow its load after this many other loads.
_RECENT_LOADS = 4
_TWO_COPIES = bytes([opcode.opmap.get("COPY", 0), 2]) * 2


class Ranges(NamedTuple):
    """Ranges of addresses that all have the same length."""

    #: In ascending order.
    starts: Array
    nbytes: int


#: The places in the program whose latest load was followed by a store to the same addresses.
_updating: set[tuple[int, int]] = set()
#: The latest loads, as (fingerprint of the addresses, place).
_loads: deque[tuple[tuple[int, int], tuple[int, int]]] = deque(maxlen=_RECENT_LOADS)
#: The fingerprints of the loads that were announced for writing since the latest store.
_unstored: deque[tuple[int, int]] = deque(maxlen=_RECENT_LOADS)


def before_load(array: Array, index: object, caller: FrameType | None) -> Array | None:
    """Fetch the pages of ``array[index]``, for writing if a store will probably follow.

    Returns the subscript's result if it was loaded remotely instead.
    """
    if not (selection := select(array, index)):
        return None
    place = (id(caller.f_code), caller.f_lasti) if caller else (0, 0)
    fingerprint = _fingerprint(selection)
    is_repeated = fingerprint in _unstored
    begins_update = not is_repeated and (place in _updating or _is_augmented(caller))
    _updating.discard(place)
    _loads.append((fingerprint, place))
    if begins_update:
        _unstored.append(fingerprint)
    result = remote_access.load(array, index, selection, begins_update or is_repeated, begins_update)
    if result is None:
        _announce(array, selection, begins_update)
    return result


def _is_augmented(caller: FrameType | None) -> bool:
    """Guess whether the load begins ``a[index] += x``, for which Python has just copied both operands."""
    return caller is not None and caller.f_code.co_code[caller.f_lasti - 4 : caller.f_lasti] == _TWO_COPIES


def before_store(array: Array, index: object, values: object) -> Callable[[], None] | None:
    """Fetch the pages of ``array[index]`` for writing, or return a function that stores remotely."""
    if not (selection := select(array, index)):
        return None
    if len(_updating) >= _MAX_PLACES:
        _updating.clear()
    fingerprint = _fingerprint(selection)
    _updating.update([place for loaded, place in tuple(_loads) if loaded == fingerprint])
    _unstored.clear()
    store = remote_access.prepare_store(array, index, selection, values)
    if store is None:
        _announce(array, selection, True)
    return store


def _fingerprint(selection: Selection) -> tuple[int, int]:
    return int(selection.starts.sum()), selection.starts.size


def _announce(array: Array, selection: Selection, write: bool) -> None:
    if ranges := ranges_of(array, selection):
        lib.dsm_announce(
            ffi.from_buffer("uint64_t[]", ranges.starts), len(ranges.starts), ranges.nbytes, write
        )


def _limit(array: Array) -> int:
    """Return the most ranges that are worth announcing."""
    span = sum(abs(stride) * (length - 1) for stride, length in zip(array.strides, array.shape, strict=True))
    return min(_RANGES_PER_PAGE * (span // _PAGE + 1), _MAX_RANGES)


def select(array: Array, index: object) -> Selection | None:
    """Return the items of ``array[index]``, or a sample for a dense index; None to skip the index."""
    if type(array) is not np.ndarray or not array.size:
        return None
    limit, items = _limit(array), index if type(index) is tuple else (index,)
    if not all(_is_plain(item, limit) for item in items):
        return None
    with numpy_allocator.private():
        items = tuple(np.array(item) if type(item) is list else item for item in items)
        if _count_positions(items) > limit and not (items := _sample(items, limit)):
            return None
        selection = locate(array, items)
    return selection if selection and 0 not in selection.shape else None


def _is_plain(item: Any, limit: int) -> bool:
    if type(item) is np.ndarray:
        return item.ndim <= _MAX_DIMENSIONS
    if type(item) is list:
        return len(item) <= limit and all(type(each) is int for each in item)
    parts = (item.start, item.stop, item.step) if type(item) is slice else (item,)
    return item is ... or all(each is None or type(each) in _INTEGERS for each in parts)


def _count_positions(items: tuple[Any, ...]) -> float:
    """Return the size to which the arrays of an index broadcast."""
    arrays = (item for item in items if type(item) is np.ndarray)
    shapes = {(np.count_nonzero(each),) if each.dtype.kind == "b" else each.shape for each in arrays}
    try:
        return math.prod(shapes.pop() if len(shapes) == 1 else np.broadcast_shapes(*shapes))
    except ValueError:
        return math.inf


def _sample(items: tuple[Any, ...], limit: int) -> tuple[Any, ...]:
    """Reduce arrays of integers with the same shape to `limit` positions, or return nothing."""
    arrays = [item for item in items if type(item) is np.ndarray]
    if len({each.shape for each in arrays}) != 1 or any(each.dtype.kind not in "iu" for each in arrays):
        return ()
    if limit == _MAX_RANGES:  # a capped sample would miss pages and split long runs
        return ()
    size = arrays[0].size
    step = math.ceil(size / limit)
    while math.gcd(step, size) > 1:  # or the sample could skip whole columns
        step += 1
    places = np.arange(limit) * step % size
    return tuple(_flat(item)[places] if type(item) is np.ndarray else item for item in items)


def _flat(array: Array) -> Array | np.flatiter[Array]:
    """Flatten an array without copying it.  A view is faster than an iterator."""
    return array.ravel() if array.flags.c_contiguous else array.flat


def ranges_of(array: Array, selection: Selection) -> Ranges | None:
    """Return ranges that cover a selection and no further page; None if they would be too many."""
    lowest, nbytes, outer = 0, array.itemsize, []
    for length, stride in sorted(selection.axes, key=lambda axis: abs(axis[1])):
        lowest += min(0, stride * (length - 1))
        if abs(stride) - nbytes < _PAGE:
            nbytes += abs(stride) * (length - 1)
        else:
            outer.append((length, abs(stride)))
    if outer and selection.starts.size * math.prod(length for length, _ in outer) > _limit(array):
        return None
    with numpy_allocator.private():
        starts = selection.starts.ravel() + lowest
        for length, stride in outer:
            starts = np.add.outer(starts, np.arange(length) * stride).ravel()
        starts.sort()
    return Ranges(starts, nbytes)
