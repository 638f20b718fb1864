"""Calls CPython's C functions, and passes their addresses to the shim, which does not link to Python."""

import ctypes
from typing import Any

from dsm._native import ffi, lib

#: The size of a pointer, and that of the fields with which every object begins.
WORD, HEADER = 8, object.__basicsize__


def function(name: str, *signature: Any) -> Any:
    """Return a function with these result and argument types, without changing `ctypes.pythonapi`."""
    return ctypes.PYFUNCTYPE(*signature)((name, ctypes.pythonapi))


def word(address: int) -> int:
    """Return the pointer or size that is stored at an address."""
    return ctypes.c_size_t.from_address(address).value


def keep(value: object) -> Any:
    """Return a pointer to an object, and keep the object alive even while Python shuts down."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(value))
    return ffi.cast("void *", id(value))


def _fill_table() -> None:
    """Fill `struct dsm_python`, whose fields have the names of the functions."""
    for name, field in ffi.typeof("struct dsm_python").fields:
        if field.type.kind == "function":
            address = ctypes.cast(ctypes.pythonapi[name], ctypes.c_void_p).value
            setattr(lib.dsm_python, name, ffi.cast("void *", address))
    lib.dsm_python.none = keep(None)


_fill_table()

#: ``type_slot(cls, number)`` returns the address in a slot of a type.
type_slot = function("PyType_GetSlot", ctypes.c_size_t, ctypes.py_object, ctypes.c_int)
#: Returns the address of the calling thread's state.
thread_state = function("PyThreadState_Get", ctypes.c_size_t)
