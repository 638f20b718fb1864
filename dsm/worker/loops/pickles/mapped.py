"""Sends an array in a mapped file as a reference to that file."""

import mmap
import os
import weakref
from typing import Any, NamedTuple

import numpy as np

from dsm.errors import UsageError
from dsm.system.processes import proc
from dsm.worker.arrays.selection import address_of

_REMEDY = "Read it with node.load(), which needs the file only on this host, or copy it with np.array()"


class _Mapping(NamedTuple):
    path: str
    inode: int
    #: The position in the file, and the number of bytes.
    offset: int
    size: int
    #: On the same host, the inode identifies the file.  On others, its time must match too.
    host: str
    modified_ns: int
    is_writable: bool


#: For each mapping that this process has sent or opened: its address and description.
_known: weakref.WeakKeyDictionary[mmap.mmap, tuple[int, _Mapping]] = weakref.WeakKeyDictionary()
_opened: weakref.WeakValueDictionary[_Mapping, mmap.mmap] = weakref.WeakValueDictionary()


def locate(array: Any) -> tuple[int, _Mapping] | None:
    """Describe the `numpy.memmap` that an array is a view of, if its file has the array's values."""
    while isinstance(array.base, np.ndarray):
        array = array.base
    if type(memory := array.base) is not mmap.mmap:
        return None
    if memory not in _known:
        if getattr(array, "mode", "c") == "c":  # copy on write
            return None
        address = address_of(np.frombuffer(memory, np.uint8))
        path = next(name for start, end, name in proc.mappings() if start <= address < end)
        offset, (inode, time) = array.offset - address_of(array) + address, _identity(path)
        _known[memory] = address, _Mapping(path, inode, offset, len(memory), _HOST, time, array.mode != "r")
    mapping = _known[memory][1]
    return _known[memory] if mapping.inode == _identity(mapping.path)[0] >= 0 else None


def _identity(path: str) -> tuple[int, int]:
    try:
        status = os.stat(path)
    except OSError:
        return -1, 0
    return status.st_ino, status.st_mtime_ns


def reduce(array: Any) -> Any:
    """Like ``__reduce__``; NotImplemented for any other array."""
    if type(array) not in (np.ndarray, np.memmap) or not (found := locate(array)):
        return NotImplemented
    address, mapping = found
    layout = array.shape, array.dtype, address_of(array) - address, array.strides
    return _open, (tuple(mapping), type(array), *layout)


def _open(fields: tuple[Any, ...], cls: Any, shape: Any, dtype: Any, offset: int, strides: Any) -> Any:
    mapping = _Mapping(*fields)
    if (memory := _opened.get(mapping)) is None:
        if mapping.is_writable and mapping.host != _HOST:
            raise UsageError(f"another host cannot share a writable mapping of {mapping.path}. {_REMEDY}")
        inode, time = _identity(mapping.path)
        if inode != mapping.inode or (mapping.host != _HOST and time != mapping.modified_ns):
            raise UsageError(f"its host does not have the mapped file {mapping.path}. {_REMEDY}")
        access = mmap.ACCESS_WRITE if mapping.is_writable else mmap.ACCESS_READ
        with open(mapping.path, "r+b" if mapping.is_writable else "rb") as file:
            memory = mmap.mmap(file.fileno(), mapping.size, access=access, offset=mapping.offset)
        _opened[mapping], _known[memory] = memory, (address_of(np.frombuffer(memory, np.uint8)), mapping)
    array = np.ndarray.__new__(cls, shape, dtype, memory, offset, strides)
    if cls is np.memmap:
        array._mmap, array.filename, array.mode = memory, mapping.path, "r+" if mapping.is_writable else "r"
        array.offset = mapping.offset + offset
    return array


_HOST = proc.host_identity()
