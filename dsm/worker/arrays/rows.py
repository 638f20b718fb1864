"""`Node.take` and `Node.add_at`: checks and converts their arguments, and passes the rows to the manager.

Managers do all additions (docs/internals/rows.md).  They cannot add an item that lies on two pages, or whose
dtype they do not know.  Every worker updates such items under the same lock instead.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import numpy as np

from dsm import _native
from dsm._native import ffi, lib
from dsm.base.dtypes import is_extension
from dsm.base.limits import REMOTE_EXPIRY_NS
from dsm.base.masks import unmasked_array
from dsm.errors import (
    LimitError,
    NotOwnerError,
    OwnerDiedError,
    PageLostError,
    PageTimeoutError,
    Status,
    UsageError,
)
from dsm.worker.arrays.readonly import ReadOnlyArray
from dsm.worker.arrays.regions import RegionTable
from dsm.worker.arrays.selection import Array, Runs, address_of, locate
from dsm.worker.compat import numpy_allocator, tensors
from dsm.worker.runtime import calls, region_labels

if TYPE_CHECKING:
    from dsm.worker.synchronization.locks import Lock

_LOCK_NAME = "dsm.add_at"
_NO_MEMORY = 0xFFFFFFFF
_FIRST = np.zeros(1, np.intp)
#: For error messages: what an operation does, and what its failure leaves behind.
_WORDS = {"take": ("read", ""), "load": ("read", ""), "store": ("write", ". Some rows may have been written")}
_WORDS_OF_ADDITIONS = "add to", ". Each value is added at most once, so do not simply repeat the call"
_FAILURES = {
    Status.PAGE_TIMEOUT: (PageTimeoutError, "did not serve them in time (see `dsm status`)"),
    Status.PAGE_LOST: (PageLostError, "has died (see docs/failures.md)"),
}


def take(array: Array, index: Any) -> Any:
    """Return a private copy of ``array[index]``; see `Node.take`."""
    index = _plain_index(index)
    with numpy_allocator.private():
        if tensors.is_tensor(array):
            return tensors.like(array, np.asarray(take(tensors.view_of(array), index)))
        # Other subclasses, such as masked arrays, have their own subscripts.
        if _region_number(array, "take") is None or type(array) not in (np.ndarray, ReadOnlyArray):
            result = array[index]
            return result.copy() if isinstance(result, np.ndarray | np.void) else result
        result = _load(*_select(array, index), array.dtype)
        if result.ndim or any(item is ... for item in (index if isinstance(index, tuple) else (index,))):
            return result
        return result[()]


def add_at(regions: RegionTable, lock: Callable[[str], Lock], array: Array, index: Any, values: Any) -> None:
    """Add values to the selected items; see `Node.add_at`.  `lock` is `Node.lock`."""
    index, values, is_bfloat16 = _plain_index(index), tensors.values_of(values), False
    if tensors.is_tensor(array):
        array, is_bfloat16 = tensors.view_of(array), _is_bfloat16(array)
    number = _region_number(array, "add_at")
    region = None if number is None else regions.get(number)
    if region and not region.writable:
        raise region_labels.store_refused(region.number, "add to")
    if not array.flags.writeable:
        raise ValueError("output array is read-only")
    if number is None:
        (_add_bfloat16 if is_bfloat16 else np.add.at)(array, index, values)
        return
    if _has_unit(array) or _has_unit(values):
        raise UsageError("cannot call add_at: it does not convert units. Pass plain arrays in the same unit")
    if region and region.options.consistency == "release":
        calls.check_unpinned("cannot call add_at")
    with numpy_allocator.private():
        shape, runs = _select(array, index)
        values = unmasked_array(values, "add the array")
        values, types = (
            (values.astype("<f4"), "bfloat16 <f4") if is_bfloat16 else _convert(array.dtype, values)
        )
        values = _broadcast(values, shape)
        if not values.size:
            return
        if not types:
            _add_under_lock(lock(_LOCK_NAME), array.dtype, runs.addresses(array.itemsize), values)
            return
        if _may_straddle(array):
            starts = runs.addresses(array.itemsize)
            is_split = starts % lib.DSM_PIECE_BYTES + array.itemsize > lib.DSM_PIECE_BYTES
            if is_split.any():
                _add_under_lock(lock(_LOCK_NAME), array.dtype, starts[is_split], values[is_split])
            runs, values = Runs(starts[~is_split], 1), values[~is_split]
        elif values.dtype == array.dtype and array.dtype.kind in "iu" and runs.items == 1:
            runs, values = _combine(runs, values)
        call(types, runs, array.itemsize, values)


def _plain_index(index: Any) -> Any:
    """Numpy would take a tensor with one item for an integer."""
    return tuple(map(tensors.values_of, index)) if isinstance(index, tuple) else tensors.values_of(index)


def _is_bfloat16(tensor: Any) -> bool:
    if not tensors.has_numpy_dtype(tensor) and tensor.element_size() != 2:
        raise UsageError(f"cannot call add_at on a tensor of {tensor.dtype}. Use bfloat16 or a wider type")
    return not tensors.has_numpy_dtype(tensor)


def _add_bfloat16(bits: Array, index: Any, values: Any) -> None:
    """Add to a private tensor, whose items are the upper halves of float32 values."""
    wide = bits.astype(np.int32) << 16
    np.add.at(wide.view(np.float32), index, values)
    bits[...] = wide + 0x7FFF + (wide >> 16 & 1) >> 16  # rounds to even


def _select(array: Array, index: Any) -> tuple[tuple[int, ...], Runs]:
    """Return the shape and the items of ``array[index]``, or raise numpy's own error for the index."""
    if selection := locate(array, index):
        return selection.shape, selection.runs(array.itemsize)
    result = np.broadcast_to(np.False_, array.shape)[index]
    if result.size:
        raise IndexError("the index has changed during the call")
    return result.shape, Runs(np.zeros(0, np.int64), 1)


def _region_number(array: object, method: str) -> int | None:
    """Return the region of a shared array; None for a private or empty one."""
    if not isinstance(array, np.ndarray):
        raise UsageError(f"cannot call {method} on a {type(array).__name__}. Pass a numpy array or a tensor")
    found = _native.region_find(address_of(array)) if array.nbytes and not array.dtype.hasobject else None
    return found[0] if found else None


# -- values ------------------------------------------------------------------------------------------------


def _has_unit(value: object) -> bool:
    return hasattr(value, "unit") or hasattr(value, "units")


def _convert(dtype: np.dtype[Any], values: Array) -> tuple[Array, str]:
    """Cast values to the dtype in which numpy would add them, or raise numpy's error.

    Also return the types for the manager, which are empty if it cannot add to `dtype`.
    """
    if values.dtype.hasobject:
        values = (np.zeros(1, dtype).astype(object) + values).astype(dtype).reshape(values.shape)
    if values.dtype != dtype or dtype.kind not in "biufc":
        item = np.zeros(1, dtype)
        sample = np.zeros(1, values.dtype)
        np.add.at(item.copy(), _FIRST, sample)
        if dtype.kind not in "mMSU":
            values = values.astype(np.add(item, sample).dtype, copy=False)
        if values.dtype.kind == "c" and dtype.kind not in "bc":
            values = values.real
    if is_extension(dtype):
        if dtype.name != "bfloat16" or not dtype.isnative:
            return values, ""
        if values.dtype == dtype:
            return values, "bfloat16 bfloat16"
        name = "<f4" if values.itemsize <= 4 else "<f8"
        return values.astype(name, copy=False), f"bfloat16 {name}"
    if dtype.kind not in "biufcmM":
        return values, ""
    if dtype.kind in "iu" and values.dtype.kind in "iu" and dtype.isnative:  # sums wrap around
        unsigned = dtype.str.replace("i", "u")
        return values.astype(dtype, copy=False), f"{unsigned} {unsigned}"
    if is_extension(values.dtype):
        values = values.astype(np.float32)
    return values, f"{dtype.str} {values.dtype.str}"


def _broadcast(values: Array, shape: tuple[int, ...]) -> Array:
    """Return one value for each selected item, in private memory."""
    if values.shape != shape:
        try:
            values = np.broadcast_to(values, shape)
        except ValueError:
            raise ValueError("array is not broadcastable to correct shape") from None
    return values.flatten() if _native.region_find(address_of(values)) else values.ravel()


def _may_straddle(array: Array) -> bool:
    return bool(math.gcd(lib.DSM_PIECE_BYTES, address_of(array), *array.strides) % array.itemsize)


def _combine(runs: Runs, values: Array) -> tuple[Runs, Array]:
    """Sum the integers for each item first, if items repeat as in a histogram.  Floats would round."""
    lowest, size = runs.starts.min(), values.itemsize
    span = (runs.starts.max() - lowest) // size + 1
    if span >= len(values):
        return runs, values
    sums, places = np.zeros(span, values.dtype), runs.starts - lowest
    places //= size
    np.add.at(sums, places, values)
    changed = np.flatnonzero(sums)
    return Runs(lowest + changed * size, 1), sums[changed]


def _add_under_lock(lock: Lock, dtype: np.dtype[Any], addresses: Array, values: Array) -> None:
    """Load items, add to them here, and let the managers add the difference of each byte."""
    starts, places = np.unique(addresses, return_inverse=True)
    try:
        try:
            lock.acquire()
        except OwnerDiedError:  # its manager has finished its last batch, so there is nothing to repair
            lock.consistent()
        try:
            old = _load(starts.shape, Runs(starts, 1), dtype)
            new = old.copy()
            np.add.at(new, places, values)
            call("|u1 |u1", Runs(starts, dtype.itemsize), 1, new.view(np.uint8) - old.view(np.uint8))
        finally:
            lock.release()
    except UsageError:  # in a signal handler, the lock may belong to the interrupted call
        raise
    except BaseException:  # Ctrl-C can arrive just after the acquire, or during the release
        with contextlib.suppress(NotOwnerError):
            lock.release()
        raise


# -- calls -------------------------------------------------------------------------------------------------


def _load(shape: tuple[int, ...], runs: Runs, dtype: np.dtype[Any]) -> Array:
    result = np.empty(shape, dtype)
    call("take", Runs(runs.starts, runs.items * dtype.itemsize), 1, result)
    return result


def call(
    operation: str,
    runs: Runs,
    item_bytes: int,
    data: Array,
    is_remote: Array | None = None,
    wants_write: bool = True,
) -> None:
    """Perform an operation on rows.  See `struct dsm_row_call`."""
    verb, outcome = _WORDS.get(operation, _WORDS_OF_ADDITIONS)
    starts, memory = ffi.from_buffer("uint64_t[]", runs.starts), ffi.from_buffer(data)
    sizes = len(starts), runs.items, item_bytes, 1 if operation in _WORDS else data.itemsize
    flags = ffi.NULL if is_remote is None else ffi.from_buffer("_Bool[]", is_remote)
    writes, expiry_ns = operation not in ("take", "load"), REMOTE_EXPIRY_NS * (operation == "store")
    fields = starts, *sizes, memory, operation.encode(), writes, flags, wants_write, expiry_ns
    native = ffi.new("struct dsm_row_call *", fields)
    while native.done < len(starts) * runs.items:
        if status := lib.dsm_rows_continue(native):
            raise _failure(status, native.result, starts[0], verb, outcome)


def _failure(status: Status, result: int, address: int, verb: str, outcome: str) -> Exception:
    number, _ = region_labels.find(address) or (0, 0)
    what = f"cannot {verb} rows of {region_labels.label(number)}"
    if status == _NO_MEMORY:
        return MemoryError(f"{what}: out of memory{outcome}")
    if status == Status.LIMIT and result:
        return LimitError(f"{what}: {_native.worker_refusal(result)}{outcome}")
    if status in _FAILURES:
        kind, reason = _FAILURES[status]
        error = kind(f"{what}: node {result} {reason}{outcome}")
        error.region, error.peer = region_labels.name_of(number), result
        return error
    if lib.dsm_worker_lost():
        return calls.failure(Status.NODE_LOST, what)
    return region_labels.lease_over(number) or calls.failure(status, what)
