"""Carries out ``table[rows]`` for short, scattered rows without fetching their pages.

The owners of the pages load or store most rows, and the thread does the others
(docs/internals/remote-access.md).
This module accepts only simple, valid subscripts, whose result it can reproduce exactly.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeAlias

import numpy as np

from dsm._native import ffi, lib
from dsm.base.limits import REMOTE_EXPIRY_NS
from dsm.errors import PageLostError, PageTimeoutError, Status
from dsm.worker.compat import numpy_allocator
from dsm.worker.runtime import calls, region_labels

Array: TypeAlias = np.ndarray[Any, Any]
#: ``fetch(addresses, nbytes)`` announces the rows that no other node has served.
Fetch: TypeAlias = Callable[[Array, int], object]

# These call numpy's own code, and not the wrappers of its slots.
_load: Callable[[Array, Any], Array] = np.ndarray.__getitem__
_store: Callable[[Array, Any, Any], None] = np.ndarray.__setitem__

#: The kinds of dtypes whose items are plain bytes.  A store must skip the gaps of a structured one.
_PLAIN_KINDS = "biufcmMSU"
_VALUE_TYPES = frozenset({np.ndarray, *np.ScalarType}) - {np.void, np.object_, memoryview}
_FAILURES = {
    Status.PAGE_TIMEOUT: (PageTimeoutError, "did not answer in time. Check that it is running"),
    Status.PAGE_LOST: (PageLostError, "died before it answered. Use replicas to survive that"),
}


def load(array: Array, index: object, fetch: Fetch) -> Array | None:
    """Return ``array[index]``, or None for an unsuitable subscript."""
    if not (found := _select(array, index)):
        return None
    table, positions = found
    result = np.empty(positions.shape + table.shape[1:], table.dtype)
    with numpy_allocator.private():
        _access(table, positions.ravel(), result, False, fetch)
    return result


def prepare_store(array: Array, index: object, values: Any, fetch: Fetch) -> Callable[[], None] | None:
    """Return a function that carries out ``array[index] = values``, or None for an unsuitable subscript."""
    _, is_read_only = array.__array_interface__["data"]  # `flags.writeable` can warn
    if is_read_only or type(values) not in _VALUE_TYPES:
        return None
    # numpy versions treat overlapping values differently.
    overlaps = type(values) is np.ndarray and np.may_share_memory(array, values)
    if overlaps or not (found := _select(array, index)):
        return None
    table, positions = found
    with numpy_allocator.private():
        # numpy converts and broadcasts the values, and decides between those for the same row.
        distinct, places = _distinct(positions.ravel())
        rows = np.empty(distinct.shape + table.shape[1:], table.dtype)
        _store(rows, places.reshape(positions.shape), values)

    def store() -> None:
        with numpy_allocator.private():
            _access(table, distinct, rows, True, fetch)

    return store


def _distinct(positions: Array) -> tuple[Array, Array]:
    """Return the distinct positions, and the place of each position among them."""
    if (positions[1:] > positions[:-1]).all():
        return positions, np.arange(len(positions))
    return np.unique(positions, return_inverse=True)


def _select(array: Array, index: object) -> tuple[Array, Array] | None:
    """Split a subscript into a view with separate, contiguous rows, and positions on its first axis."""
    first, *others = index if type(index) is tuple else (index,)
    if type(first) is not np.ndarray or first.dtype.kind not in "iu" or not first.ndim:
        return None
    # With other strides, numpy may visit repeated positions in another order.
    if not (first.flags.c_contiguous or (first.ndim == 1 and first.strides[0] > 0)):
        return None
    if any(type(each) not in (int, slice) and each is not ... for each in others):
        return None
    if array.dtype.kind not in _PLAIN_KINDS:
        return None
    table = _load(array, (slice(None), *others))
    if not table[:1].flags.c_contiguous or not 0 < table[:1].nbytes <= abs(table.strides[0]):
        return None
    with numpy_allocator.private():
        positions = first.astype(np.int64)  # another worker may be changing the index
        lowest = positions.min()
        if lowest < -len(table) or positions.max() >= len(table):
            return None
        return table, positions % len(table) if lowest < 0 else positions


def _access(table: Array, positions: Array, rows: Array, is_store: bool, fetch: Fetch) -> None:
    """Load or store `rows`: through other nodes if they agree, otherwise through their pages."""
    address, nbytes = table.__array_interface__["data"][0], table[:1].nbytes
    addresses, served = address + positions * table.strides[0], np.zeros(len(positions), np.bool_)
    starts, flags = ffi.from_buffer("uint64_t[]", addresses), ffi.from_buffer("uint8_t[]", served)
    memory, node = ffi.cast("uint8_t *", rows.__array_interface__["data"][0]), ffi.new("uint64_t *")
    status = lib.dsm_access_remote(
        starts, len(starts), nbytes, memory, flags, is_store, REMOTE_EXPIRY_NS, node
    )
    if status not in (Status.OK, Status.CANCELLED):
        raise _failure(status, node[0], address, is_store)
    fetch(np.sort(addresses[~served]), nbytes)
    lib.dsm_rows_copy(starts, len(starts), nbytes, memory, is_store, flags)


def _failure(status: Status, node: int, address: int, is_store: bool) -> Exception:
    region, _ = region_labels.find(address) or (0, 0)
    what = f"cannot {'write' if is_store else 'read'} rows of {region_labels.label(region)}"
    if status not in _FAILURES:
        return calls.failure(status, what)
    error, reason = _FAILURES[status]
    return error(f"{what}: node {node} {reason}" + ". Some rows may have been written" * is_store)
