"""Calls CPython's C functions, and passes their addresses to the shim, which does not link to Python."""

import ctypes
from typing import Any

from dsm._native import ffi


def function(name: str, *signature: Any) -> Any:
    """Return a function with these result and argument types, without changing `ctypes.pythonapi`."""
    return ctypes.PYFUNCTYPE(*signature)((name, ctypes.pythonapi))


def pointer(name: str) -> Any:
    """Return a pointer to a function."""
    return ffi.cast("void *", ctypes.cast(ctypes.pythonapi[name], ctypes.c_void_p).value)


def keep(value: object) -> Any:
    """Return a pointer to an object, and keep the object alive even while Python shuts down."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(value))
    return ffi.cast("void *", id(value))


#: ``type_slot(cls, number)`` returns the address in a slot of a type.
type_slot = function("PyType_GetSlot", ctypes.c_size_t, ctypes.py_object, ctypes.c_int)
#: Returns the address of the calling thread's state.
thread_state = function("PyThreadState_Get", ctypes.c_size_t)
