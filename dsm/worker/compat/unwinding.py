"""Tells whether Python frees an object because an exception is leaving its loop or function.

Python hides that exception from ``__del__`` and from generators, but not from the destructor of a capsule.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable

from dsm._native import ffi, lib
from dsm.worker.compat import c_api

_FUNCTIONS = {
    "pointer_of": "PyCapsule_GetPointer",
    "fetch": "PyErr_Fetch",
    "normalize": "PyErr_NormalizeException",
    "restore": "PyErr_Restore",
    "call": "PyObject_CallFunctionObjArgs",
    "thread": "PyThread_get_thread_ident",
    "make_pending": "PyThreadState_SetAsyncExc",
    "release": "Py_DecRef",
}
_new_capsule = c_api.function("PyCapsule_New", ctypes.py_object, *[ctypes.c_void_p] * 3)
_DESTRUCTOR = int(ffi.cast("uintptr_t", ffi.addressof(lib, "dsm_capsule_freed")))

lib.dsm_capsule_hook(
    ffi.new(
        "struct dsm_capsule_abi *",
        {field: c_api.pointer(name) for field, name in _FUNCTIONS.items()} | {"none": c_api.keep(None)},
    )
)


def watch(on_freed: Callable[[BaseException | None], None]) -> object:
    """Return an object that calls `on_freed` with the exception in flight when it is freed.

    If that raises an error, the thread gets it at its next call or loop iteration.
    """

    def call(cause: BaseException | None) -> type | None:
        try:
            on_freed(cause)
        except BaseException as error:
            return _raising(error) if cause is None else None
        return None

    return _new_capsule(int(ffi.cast("uintptr_t", c_api.keep(call))), None, _DESTRUCTOR)


def _raising(error: BaseException) -> type:
    """Python can only make a class pending.  Calling this one returns `error`."""
    return type(type(error).__name__, (type(error),), {"__new__": lambda *_: error})
