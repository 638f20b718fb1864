"""Connects the hook in ``dsm/_native/worker/numpy.c`` to the binary interface of numpy 2."""

import contextlib
import ctypes
import functools
import importlib
from collections.abc import Iterator
from typing import Any

import numpy as np

from dsm._native import ffi, lib
from dsm.errors import UsageError
from dsm.protocol.memory.size_classes import BY_STEP, MAX_SMALL_BYTES
from dsm.worker.compat import c_api

#: Index of PyDataMem_SetHandler in numpy's table of C functions.
_SET_HANDLER = 304
#: Offset of a dtype's flags after its object header.
_FLAGS_AT = 16
#: Positions of tp_dealloc and tp_alloc after the object header of a type, in words.
_TP_DEALLOC, _TP_ALLOC = 4, 36
#: Their numbers for PyType_GetSlot.
_SLOT_NUMBERS = {_TP_DEALLOC: 52, _TP_ALLOC: 47}

#: Until this is true, every array that owns its memory is private.
has_hook = False


@contextlib.contextmanager
def allocating(handler: object) -> Iterator[None]:
    """Set numpy's memory handler for the current context; None selects the default handler."""
    previous = _setter()(ctypes.py_object() if handler is None else handler)
    try:
        yield
    finally:
        _setter()(previous)


def private() -> contextlib.AbstractContextManager[None]:
    """Return a context manager in which new arrays are private.  dsm uses it for temporary arrays."""
    return allocating(None) if has_hook else contextlib.nullcontext()


def keep(array: np.ndarray[Any, Any]) -> None:
    """If the hook allocated the memory of `array`, never free it: other processes may be using it."""
    lib.dsm_numpy_keep(array.__array_interface__["data"][0])


def knows_numpy() -> bool:
    """Return whether the fields that the hook uses are in their expected places."""
    if not np.__version__.startswith("2."):
        return False
    header, dtype = object.__basicsize__, np.dtype(object)
    if ffi.cast("uint8_t *", id(dtype) + header)[_FLAGS_AT] != dtype.flags & 0xFF:
        return False
    slots = ffi.cast("uintptr_t *", id(np.ndarray) + header)
    return all(slots[at] == c_api.type_slot(np.ndarray, number) for at, number in _SLOT_NUMBERS.items())


@functools.cache
def shared_handler() -> object:
    """Install the hook, and return the capsule that numpy accepts as a handler."""
    global has_hook
    if not knows_numpy():
        raise UsageError(
            f"cannot place new arrays in shared memory: numpy {np.__version__} has an unknown binary "
            "interface. Use numpy 2, or node.from_array()"
        )
    has_hook = True
    header, name = object.__basicsize__, b"mem_handler"
    c_api.keep((name, BY_STEP))  # arrays can outlive this module
    classes = ffi.from_buffer("uint8_t[]", BY_STEP)
    abi = ffi.new("struct dsm_numpy_abi *", (header, header + _FLAGS_AT, MAX_SMALL_BYTES, classes))
    slots = ffi.cast("void **", id(np.ndarray) + header)
    handler = lib.dsm_numpy_install(abi, slots + _TP_ALLOC, slots + _TP_DEALLOC)
    new = c_api.function("PyCapsule_New", ctypes.py_object, ctypes.c_void_p, ctypes.c_char_p, ctypes.c_void_p)
    return new(int(ffi.cast("uintptr_t", handler)), name, None)


@functools.cache
def _setter() -> Any:
    core = importlib.import_module("numpy._core._multiarray_umath")
    signature = ctypes.POINTER(ctypes.c_void_p), ctypes.py_object, ctypes.c_char_p
    table = c_api.function("PyCapsule_GetPointer", *signature)(core._ARRAY_API, None)
    return ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.py_object)(table[_SET_HANDLER])
