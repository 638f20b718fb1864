"""An object of the program that gives its values in slices, such as an open zarr array or h5py dataset."""

import contextlib
import io
import os
import pickle
from collections.abc import Iterator
from typing import Any

import numpy as np

from dsm.base import masks
from dsm.worker.files.formats.source import Source, Tile

#: A larger pickle has the values, and not only their place.
_HANDLE_BYTES = 1 << 20
#: These mark arrays, tables, sparse matrices, masked arrays and Dask's collections.
_WHOLE = "__array_interface__", "iloc", "nnz", "filled", "dask"
_DELETED = b" (deleted)"


def is_sliced(value: Any) -> bool:
    """Return whether numpy's slices read parts of an object that is not in memory already."""
    cls = type(value)
    if not hasattr(cls, "__getitem__") or any(hasattr(cls, it) for it in _WHOLE):
        return False
    try:
        if getattr(getattr(value, "variable", value), "_in_memory", False) or value.dtype.hasobject:  # xarray
            return False
        axes = len(value.shape)
        return bool(min(value.shape) > 0 and value[(slice(0, 1),) * axes].shape == (1,) * axes)
    except Exception:
        return False


def _replaced_files() -> Iterator[bytes]:
    """Yield the names of the files that this process has open, although their paths are gone or reused."""
    for fd in os.listdir(b"/proc/self/fd"):
        with contextlib.suppress(OSError):
            path = os.readlink(b"/proc/self/fd/" + fd)
            if path.endswith(_DELETED) and not path.startswith(b"/memfd:"):
                yield os.path.basename(path.removesuffix(_DELETED))


class _ShortFile(io.BytesIO):
    def write(self, data: Any) -> int:
        if self.tell() + memoryview(data).nbytes > _HANDLE_BYTES:
            raise pickle.PicklingError
        return super().write(data)


class Sliced:
    """An opener for such an object.  Its copies on other ranks work only if the object has a short pickle."""

    def __init__(self, value: Any, pickled: bytes = b"") -> None:
        self._value, self._pickled = value, pickled

    def __reduce__(self) -> Any:
        try:
            pickle.dump(self._value, file := _ShortFile(), 5)
        except Exception:
            return Sliced, (None,)
        is_stale = any(it in file.getvalue() for it in _replaced_files())  # a copy would open the new file
        return Sliced, (None, b"" if is_stale else file.getvalue())

    @contextlib.contextmanager
    def __call__(self, path: str, key: str | None) -> Iterator[Source]:
        """Open the object."""
        value = pickle.loads(self._pickled) if self._value is None else self._value

        def read(tile: Tile) -> Any:
            values = value[tile]
            if np.ma.isMaskedArray(values) and values.dtype.kind in "fc":
                return values.filled(np.nan)
            return masks.unmasked_array(values, "share the array")

        dtype = read((slice(0, 1),) * len(value.shape)).dtype  # a netCDF variable reports its packed one
        yield Source(value.shape, dtype, read, _chunks(value))


def _chunks(value: Any) -> Any:
    """Return the shape of an object's chunks, or None.  xarray notes it in the encoding."""
    encoding = it if type(it := getattr(value, "encoding", None)) is dict else {}
    for found in getattr(value, "chunks", None), encoding.get("chunksizes"), encoding.get("chunks"):
        if type(found) is tuple and list(map(type, found)) == [int] * len(value.shape):
            return found
    return None
