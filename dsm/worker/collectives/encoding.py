"""Turns objects into the values of contributions, and back."""

import dataclasses
import io
import pickle
from typing import Any, Protocol

import numpy as np

from dsm._native import region_find
from dsm.worker.compat import numpy_allocator
from dsm.worker.runtime.deferred import DeferredModule
from dsm.worker.synchronization.contributions import (
    LargeArray,
    LargeObject,
    NumpyNumber,
    SmallArray,
    Value,
    WholeObject,
)

_reference = DeferredModule("dsm.worker.arrays.reference")

#: A pickle, followed by its out-of-band buffers.
type Parts = list[Any]

#: Copying a smaller array into the pickle takes less time than sending it separately.
_SEPARATE_BYTES = 32 * 1024
#: The most bytes that MessagePack needs for a length.
_LENGTH_BYTES = 9
#: The dtypes that `SmallArray` can name.
_DTYPES = [np.dtype(code) for code in "?bhilqBHILQefdgFDG"]
_NUMBERS = {type(dtype): number for number, dtype in enumerate(_DTYPES)}


@dataclasses.dataclass
class Stacked:
    """A list or tuple as one array.  `allreduce` splits it again if other ranks' items differ."""

    array: Any


class Codec(Protocol):
    """Replaces plain `pickle` in a serial program, whose classes and functions only rank 0 has defined."""

    def pickled(self, obj: Any, copies: bool) -> Parts:
        """See the function."""

    def unpickled(self, parts: Parts) -> Any:
        """See the function."""


codec: Codec | None = None


def reduce(what: Any, copies: bool) -> Any:
    """Like ``__reduce__`` for arrays and shared memory; NotImplemented for other objects."""
    # The test saves most programs the import of heaps and leases.
    may_be_shared = (
        is_shared(what) if isinstance(what, np.ndarray) else type(what).__module__ == "torch.storage"
    )
    if may_be_shared and not copies:
        return _reference.reduce(what)
    if type(what) is not np.ndarray or what.dtype.hasobject or not what.nbytes:
        return NotImplemented
    # numpy would copy dates, extension dtypes and strided arrays into the pickle.
    order: Any = "F" if what.flags.fnc else "C"
    if what.nbytes < _SEPARATE_BYTES or may_be_shared:
        data: Any = bytearray(what.tobytes(order))
    else:  # not of a memoryview, which crashes the garbage collector if both are in a cycle
        items: Any = what.ravel(order).view("u1")
        data = pickle.PickleBuffer(items)
    return np.ndarray, (what.shape, what.dtype, data, 0, None, order)


class _Pickler(pickle.Pickler):
    copies = False

    def reducer_override(self, what: Any) -> Any:
        return reduce(what, self.copies)


def pickled(obj: Any, copies: bool = False) -> Parts:
    """Return an object's pickle and buffers.  With `copies`, they contain the values of shared arrays."""
    if codec:
        return codec.pickled(obj, copies)
    file = io.BytesIO()
    buffers: list[pickle.PickleBuffer] = []
    pickler = _Pickler(file, 5, buffer_callback=buffers.append)
    pickler.copies = copies
    pickler.dump(obj)
    return [file.getvalue(), *(buffer.raw() for buffer in buffers)]


def unpickled(parts: Parts) -> Any:
    """Undo `pickled`.  The object's arrays use the buffers."""
    return codec.unpickled(parts) if codec else pickle.loads(parts[0], buffers=parts[1:])


def size_of(parts: Parts) -> int:
    """Return the most bytes that the parts need in a contribution."""
    return sum(map(len, parts)) + (len(parts) + 1) * _LENGTH_BYTES


def encode(obj: Any, room: int, copies: bool = False) -> tuple[Value, Parts]:
    """Return a value of at most `room` bytes and, if that is a `LargeObject`, its buffers."""
    kind = type(obj)
    if obj is None or kind is float or (kind is int and obj.bit_length() < 64):
        return obj, []
    if kind is np.float64:
        return NumpyNumber(float(obj)), []
    if kind is np.int64:
        return NumpyNumber(int(obj)), []
    if kind is LargeArray and len(obj.dtype) + len(obj.shape) * _LENGTH_BYTES <= room:
        return obj, []
    array = obj.array if kind is Stacked else obj
    if type(array) is np.ndarray and array.nbytes + array.ndim * _LENGTH_BYTES <= room:
        number = _NUMBERS.get(type(dtype := array.dtype), 0)
        if dtype is _DTYPES[number] and array.flags.carray and not is_shared(array):
            data: Any = array.tobytes()
            return SmallArray(number, array.shape, data, kind is Stacked), []
    parts = pickled(obj, copies)
    return (WholeObject(parts), []) if size_of(parts) <= room else (LargeObject(), parts)


def decode(value: Value) -> Any:
    """Return the object in a small value."""
    if type(value) is NumpyNumber:
        return np.float64(value.number) if type(value.number) is float else np.int64(value.number)
    if type(value) is SmallArray:
        array: Any = np.ndarray(value.shape, _DTYPES[value.dtype], value.data)
        return Stacked(array) if value.is_stacked else array
    if type(value) is WholeObject:
        return unpickled(value.parts)
    return value


def is_shared(array: np.ndarray[Any, Any]) -> bool:
    """Return whether an array's memory is in a region."""
    owner = array if array.base is None else array.base
    if type(owner) is np.ndarray and owner.flags.owndata and not numpy_allocator.has_hook:
        return False  # this test is much faster
    return region_find(array.__array_interface__["data"][0]) is not None
