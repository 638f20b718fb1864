"""Turns objects into the values of contributions, and back."""

from __future__ import annotations

import io
import pickle
import sys
from typing import Any

import numpy as np

from dsm._native import region_find
from dsm.worker.compat import numpy_allocator
from dsm.worker.runtime.deferred import DeferredModule
from dsm.worker.synchronization.contributions import LargeObject, NumpyNumber, SmallArray, Value, WholeObject

_reference = DeferredModule("dsm.worker.arrays.reference")

#: The most bytes that MessagePack needs for a length.
_LENGTH_BYTES = 9
#: The dtypes that `SmallArray` can name.
_DTYPES = [np.dtype(code) for code in "?bhilqBHILQefdgFDG"]
_NUMBERS = {type(dtype): number for number, dtype in enumerate(_DTYPES)}


class _Pickler(pickle.Pickler):
    def reducer_override(self, what: Any) -> Any:
        # The test saves most programs the import of heaps and leases.
        may_be_shared = is_shared(what) if isinstance(what, np.ndarray) else "torch" in sys.modules
        if may_be_shared:
            return _reference.reduce(what)
        if type(what) is not np.ndarray or what.dtype.hasobject or not what.nbytes:
            return NotImplemented
        # numpy would copy dates, extension dtypes and strided arrays into the pickle.
        order: Any = "F" if what.flags.fnc else "C"
        data = pickle.PickleBuffer(what.ravel(order).view("u1").data)
        return np.ndarray, (what.shape, what.dtype, data, 0, None, order)


def encode(obj: Any, room: int) -> tuple[Value, list[Any]]:
    """Return a value of at most `room` bytes and, if that is a `LargeObject`, its buffers."""
    kind = type(obj)
    if obj is None or kind is float or (kind is int and obj.bit_length() < 64):
        return obj, []
    if kind is np.float64:
        return NumpyNumber(float(obj)), []
    if kind is np.int64:
        return NumpyNumber(int(obj)), []
    if kind is np.ndarray and obj.nbytes + obj.ndim * _LENGTH_BYTES <= room and not is_shared(obj):
        number = _NUMBERS.get(type(dtype := obj.dtype), 0)
        if dtype is _DTYPES[number] and obj.flags.carray:
            return SmallArray(number, obj.shape, obj.tobytes()), []
    file = io.BytesIO()
    buffers: list[pickle.PickleBuffer] = []
    _Pickler(file, 5, buffer_callback=buffers.append).dump(obj)
    parts: list[Any] = [file.getvalue(), *(buffer.raw() for buffer in buffers)]
    if sum(map(len, parts)) + len(parts) * _LENGTH_BYTES <= room:
        return WholeObject(parts), []
    return LargeObject(len(parts)), parts


def decode(value: Value) -> Any:
    """Return the object in a small value."""
    if type(value) is NumpyNumber:
        return np.float64(value.number) if type(value.number) is float else np.int64(value.number)
    if type(value) is SmallArray:
        return np.ndarray(value.shape, _DTYPES[value.dtype], value.data)
    if type(value) is WholeObject:
        return pickle.loads(value.parts[0], buffers=value.parts[1:])
    return value


def is_shared(array: np.ndarray[Any, Any]) -> bool:
    """Return whether an array's memory is in a region."""
    owner = array if array.base is None else array.base
    if type(owner) is np.ndarray and owner.flags.owndata and not numpy_allocator.has_hook:
        return False  # this test is much faster
    return region_find(array.__array_interface__["data"][0]) is not None
