"""Finds the addresses that a fancy index selects, and announces them (docs/internals/announcements.md).

An announcement is only a prefetch.  So this module skips indices that it does not understand, and leaves
all errors to numpy.  It accepts only exact types, so that it runs none of the program's code.  It passes
sparse indices on to `remote`.
"""

from __future__ import annotations

import math
import opcode
from collections import deque
from collections.abc import Callable
from types import FrameType
from typing import Any, NamedTuple, TypeAlias

import numpy as np

from dsm._native import ffi, lib
from dsm.worker.arrays import remote_access
from dsm.worker.compat import numpy_allocator

Array: TypeAlias = np.ndarray[Any, Any]

#: The smallest page size.  A gap that is shorter than this cannot contain a page.
_PAGE = 4096
#: An index with more ranges for each page of its array is *dense*.  If it is uniformly random, a sample of
#: this size misses one page in 160,000.
_RANGES_PER_PAGE = 12
_MAX_RANGES = 1 << 20
#: The limit of `numpy.broadcast_shapes`.
_MAX_DIMENSIONS = 32
_INTEGERS = frozenset(np.dtype(code).type for code in np.typecodes["AllInteger"])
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


class _Axis(NamedTuple):
    """Positions at equal distances along one axis."""

    stride: int
    length: int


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
    if not (ranges := ranges_of(array, index)):
        return None
    place = (id(caller.f_code), caller.f_lasti) if caller else (0, 0)
    fingerprint = _fingerprint(ranges)
    is_repeated = fingerprint in _unstored
    begins_update = not is_repeated and (place in _updating or _is_augmented(caller))
    _updating.discard(place)
    _loads.append((fingerprint, place))
    if begins_update:
        _unstored.append(fingerprint)

    def fetch(starts: Array, nbytes: int) -> None:
        # After an announcement for writing, only the pages that other nodes also update are missing.
        if not begins_update or _announce(starts, nbytes, True):
            _announce(starts, nbytes, False)

    is_remote = _prefers_remote(ranges, begins_update or is_repeated)
    result = remote_access.load(array, index, fetch) if is_remote else None
    if result is None:
        fetch(*ranges)
    return result


def _is_augmented(caller: FrameType | None) -> bool:
    """Guess whether the load begins ``a[index] += x``, for which Python has just copied both operands."""
    return caller is not None and caller.f_code.co_code[caller.f_lasti - 4 : caller.f_lasti] == _TWO_COPIES


def before_store(array: Array, index: object, values: object) -> Callable[[], None] | None:
    """Fetch the pages of ``array[index]`` for writing, or return a function that stores remotely."""
    if not (ranges := ranges_of(array, index)):
        return None
    if len(_updating) >= _MAX_PLACES:
        _updating.clear()
    fingerprint = _fingerprint(ranges)
    _updating.update([place for loaded, place in tuple(_loads) if loaded == fingerprint])
    _unstored.clear()

    def fetch(starts: Array, nbytes: int) -> None:
        _announce(starts, nbytes, True)

    store = (
        remote_access.prepare_store(array, index, values, fetch) if _prefers_remote(ranges, True) else None
    )
    if store is None:
        fetch(*ranges)
    return store


def _fingerprint(ranges: Ranges) -> tuple[int, int]:
    return int(ranges.starts.sum()), ranges.nbytes


def _announce(starts: Array, nbytes: int, write: bool) -> bool:
    return bool(lib.dsm_announce(ffi.from_buffer("uint64_t[]", starts), len(starts), nbytes, write))


def _prefers_remote(ranges: Ranges, is_update: bool) -> bool:
    starts = ffi.from_buffer("uint64_t[]", ranges.starts)
    return bool(lib.dsm_prefers_remote(starts, len(starts), ranges.nbytes, is_update))


def ranges_of(array: Array, index: object) -> Ranges | None:
    """Return ranges that cover ``array[index]`` and no further page; None for an index that is skipped.

    For a dense index, they cover only a sample.
    """
    if type(array) is not np.ndarray or not array.size:
        return None
    span = sum(abs(stride) * (length - 1) for stride, length in zip(array.strides, array.shape, strict=True))
    limit = min(_RANGES_PER_PAGE * (span // _PAGE + 1), _MAX_RANGES)
    with numpy_allocator.private():
        items = _expand(index, array.shape, limit)
        return None if items is None else _locate(array, items, limit)


def _expand(index: object, shape: tuple[int, ...], limit: int) -> list[Array | range] | None:
    """Convert an index to the positions that it selects along each axis."""
    items: list[Any] = []
    for item in index if type(index) is tuple else (index,):
        if type(item) is list and len(item) <= limit and all(type(each) is int for each in item):
            item = np.array(item)
        if type(item) is np.ndarray and item.dtype.kind == "b" and item.ndim:
            if np.count_nonzero(item) > limit:
                return None
            items += item.nonzero()
        elif item is not None:
            items.append(item)
    ellipses = [at for at, item in enumerate(items) if item is ...]
    at = ellipses[0] if ellipses else len(items)
    items[at : at + 1] = [slice(None)] * (len(shape) - len(items) + len(ellipses))
    if len(items) != len(shape):
        return None
    if limit < _MAX_RANGES:  # a capped sample would miss pages and split long runs
        items = _sample(items, limit)
    found = [_positions(item, length, limit) for item, length in zip(items, shape, strict=True)]
    valid = [each for each in found if each is not None]
    return valid if len(valid) == len(shape) else None


def _sample(items: list[Any], limit: int) -> list[Any]:
    """Reduce the arrays among `items` to `limit` positions, if they all have the same shape."""
    arrays = [item for item in items if type(item) is np.ndarray]
    if len({each.shape for each in arrays}) != 1 or arrays[0].size <= limit:
        return items
    if any(each.dtype.kind not in "iu" or each.ndim > _MAX_DIMENSIONS for each in arrays):
        return items
    size = arrays[0].size
    step = math.ceil(size / limit)
    while math.gcd(step, size) > 1:  # or the sample could skip whole columns
        step += 1
    places = np.arange(limit) * step % size
    return [_flat(item)[places] if type(item) is np.ndarray else item for item in items]


def _flat(array: Array) -> Array | np.flatiter[Array]:
    """Flatten an array without copying it.  A view is faster than an iterator."""
    return array.ravel() if array.flags.c_contiguous else array.flat


def _is_integer(value: object) -> bool:
    return type(value) is int or type(value) in _INTEGERS


def _positions(item: Any, length: int, limit: int) -> Array | range | None:
    if type(item) is slice:
        is_valid = all(each is None or _is_integer(each) for each in (item.start, item.stop, item.step))
        return (range(length)[item] or None) if is_valid and item.step != 0 else None
    if _is_integer(item):
        return range(int(item) % length, length)[:1] if -length <= int(item) < length else None
    if type(item) is not np.ndarray or item.dtype.kind not in "iu" or not 0 < item.size <= limit:
        return None
    if item.ndim > _MAX_DIMENSIONS:
        return None
    low, high = int(item.min()), int(item.max())
    if low < -length or high >= length:
        return None
    positions = item.astype(np.int64)
    return positions % length if low < 0 else positions


def _locate(array: Array, items: list[Array | range], limit: int) -> Ranges | None:
    address, offsets, axes = array.__array_interface__["data"][0], [], []
    for item, stride in zip(items, array.strides, strict=True):
        if isinstance(item, range):
            address += min(item[0] * stride, item[-1] * stride)
            axes.append(_Axis(abs((item[len(item) > 1] - item[0]) * stride), len(item)))
        else:
            offsets.append(item * stride)
    nbytes, outer = array.itemsize, []
    for axis in sorted(axes):
        if axis.stride - nbytes < _PAGE:
            nbytes += axis.stride * (axis.length - 1)
        else:
            outer.append(axis)
    try:
        shape = np.broadcast_shapes(*(np.shape(each) for each in offsets))
    except ValueError:
        return None
    if math.prod(shape) * math.prod(axis.length for axis in outer) > limit:
        return None
    starts = np.ravel(sum(offsets, np.int64(address)))
    for axis in outer:
        starts = np.add.outer(starts, np.arange(axis.length) * axis.stride).ravel()
    starts.sort()
    return Ranges(starts, nbytes)
