"""Pickles an object without the contents of its arrays, and rebuilds it around other arrays.

Each array becomes a persistent id: its position in a list.  Out-of-band buffers would not be enough, because
numpy and PyTorch keep strided arrays, dates, masked arrays and tensors in the pickle.

Checkpoints contain these pickles, so the ids are part of their format.
"""

import functools
import io
import pickle
import sys
from collections.abc import Callable, Iterable
from typing import IO, Any

import numpy as np

from dsm._native import ffi
from dsm.worker.arrays.readonly import ReadOnlyArray
from dsm.worker.compat import tensors

Array = np.ndarray[Any, Any]

PROTOCOL = 5
#: These classes have no state to preserve, so they become plain arrays.
_PLAIN = (np.ndarray, np.memmap, ReadOnlyArray)
#: Package and name of the array classes that pickle no more than their items and attributes.
_TRANSPARENT = {
    ("builtins", "object"), ("numpy", "ndarray"), ("numpy", "MaskedArray"), ("astropy", "Quantity"),
}  # fmt: skip
_PICKLING_HOOKS = {"__reduce__", "__reduce_ex__", "__getstate__", "__setstate__", "__slots__"}


def bytes_at(address: int, nbytes: int) -> Array:
    """Return memory as an array.  The caller must keep the memory's owner alive."""
    return np.frombuffer(ffi.buffer(ffi.cast("char *", address), nbytes), np.uint8)


def _set_attributes(array: Array, attributes: dict[str, Any]) -> None:
    vars(array).update(attributes)


def _storage(memory: Array, dtype: Any) -> Any:
    torch = sys.modules["torch"]  # unpickling `dtype` has imported it
    untyped = torch.from_numpy(memory).untyped_storage()
    return torch.storage.TypedStorage(wrap_storage=untyped, dtype=dtype, _internal=True)


def _noted_storage(widths: dict[int, int], memory: Array, dtype: Any) -> Any:
    widths[id(memory)] = tensors.width_of(dtype)
    return _storage(memory, dtype)


#: These have persistent ids too, so that pickles do not depend on the name of this module.
_FUNCTIONS: dict[str, Callable[..., Any]] = {"attributes": _set_attributes, "storage": _storage}
_FUNCTION_IDS = {id(function): name for name, function in _FUNCTIONS.items()}


def _name_of(cls: type) -> tuple[str, str]:
    return str(cls.__module__).partition(".")[0], cls.__name__


def is_plain_array(obj: Any) -> bool:
    """Return whether `obj` is an array that its shape, dtype and bytes describe completely."""
    return type(obj) in _PLAIN and not obj.dtype.hasobject


class ArrayPickler(pickle.Pickler):
    """Collects the arrays of an object.  It keeps their memory alive for as long as it exists."""

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file, PROTOCOL)
        self.arrays: list[Array] = []
        #: Size of the arrays that stay in the pickle because their classes pickle themselves.
        self.opaque_bytes = 0
        #: ``id(array)`` -> its position in `arrays`, or None if it must stay in the pickle.
        self._positions: dict[int, int | None] = {}

    def persistent_id(self, obj: Any) -> int | str | None:
        """Return the id of an array or of one of this module's functions; None for anything else."""
        if not is_plain_array(obj):
            return _FUNCTION_IDS.get(id(obj))
        if id(obj) not in self._positions:
            self._positions[id(obj)] = len(self.arrays)
            self.arrays.append(obj)
        return self._positions[id(obj)]

    def reducer_override(self, obj: Any) -> Any:
        """Expose the plain arrays inside objects that would otherwise hide them."""
        cls: type = type(obj)
        reduce = _reducer_for(cls)
        return reduce(self, obj) if reduce else NotImplemented

    def _reduce_subclass(self, array: Any) -> Any:
        cls, plain = type(array), np.asarray(array)
        if cls in _PLAIN or not is_plain_array(plain):
            return NotImplemented
        if any(_PICKLING_HOOKS & set(vars(it)) and _name_of(it) not in _TRANSPARENT for it in cls.__mro__):
            self.opaque_bytes += plain.nbytes
            return NotImplemented
        attributes = dict(getattr(array, "__dict__", ()))
        if isinstance(array, np.ma.MaskedArray):
            # numpy creates these two on demand.  A mask created later would be private, and a fill value
            # must not count as an array in only some workers.
            attributes["_mask"] = np.ma.getmaskarray(array)
            self._positions[id(attributes["_fill_value"])] = None
            if attributes["_baseclass"] in _PLAIN:
                attributes.update(_baseclass=np.ndarray, _optinfo={}, _basedict={})
                attributes.pop("_mmap", None)  # a masked array inherits the attributes of a memmap
        return np.ndarray.view, (plain, cls), attributes or None, None, None, _set_attributes

    def _reduce_storage(self, storage: Any) -> Any:
        """PyTorch's own pickles also turn an untyped storage into a typed one of bytes."""
        untyped = getattr(storage, "_untyped_storage", storage)
        if untyped.device.type != "cpu" or not untyped.nbytes():
            self.opaque_bytes += untyped.nbytes()
            return NotImplemented
        dtype = sys.modules["torch"].uint8 if untyped is storage else storage.dtype
        return _storage, (bytes_at(untyped.data_ptr(), untyped.nbytes()), dtype)

    def _reduce_frame(self, frame: Any) -> Any:
        """Separate columns that pandas has copied lazily.  Otherwise a store to one would change both."""
        return frame.copy(deep=True).__reduce_ex__(PROTOCOL)

    def _reduce_index(self, index: Any) -> Any:
        """Keep an index in the pickle.  It is immutable, and pandas copies or discards many of them."""
        return pickle.loads, (pickle.dumps(index, PROTOCOL),)


_Reducer = Callable[[ArrayPickler, Any], Any]
_REDUCERS: dict[tuple[str, str], _Reducer] = {
    ("numpy", "ndarray"): ArrayPickler._reduce_subclass,
    ("pandas", "Index"): ArrayPickler._reduce_index,
    ("pandas", "NDFrame"): ArrayPickler._reduce_frame,
    ("torch", "TypedStorage"): ArrayPickler._reduce_storage,
    ("torch", "UntypedStorage"): ArrayPickler._reduce_storage,
}


@functools.lru_cache
def _reducer_for(cls: type) -> _Reducer | None:
    return next((_REDUCERS[name] for name in map(_name_of, cls.__mro__) if name in _REDUCERS), None)


class ArrayUnpickler(pickle.Unpickler):
    """Rebuilds an object around `arrays`, which replace those of the `ArrayPickler`."""

    def __init__(self, file: IO[bytes], arrays: list[Array]) -> None:
        super().__init__(file)
        self._arrays = arrays
        #: For each array of bytes that has become a tensor's storage: its id -> the width of the elements.
        self.storage_widths: dict[int, int] = {}

    def objects(self) -> Iterable[object]:
        """Return the objects that `load` has created, at any depth."""
        return self.memo.copy().values()

    def persistent_load(self, pid: int | str) -> Any:
        """Return the array or function with that id."""
        if pid == "storage":
            return functools.partial(_noted_storage, self.storage_widths)
        return _FUNCTIONS[pid] if isinstance(pid, str) else self._arrays[pid]
