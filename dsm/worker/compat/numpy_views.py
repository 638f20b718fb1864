"""Connects the wrappers in ``elements.c`` to the C functions that give memory another type.

The functions are replaced inside their method tables, so their Python objects keep their identities.  The
layout is checked against real objects first.
"""

import ctypes
import sys
from collections.abc import Callable
from typing import Any

import numpy as np

from dsm._native import ffi, lib
from dsm.worker.compat import c_api

_WORD = 8
_HEADER = object.__basicsize__
#: Where a descriptor and a built-in function point to their definitions, which begin with a name.
_DESCRIPTOR_AT, _FUNCTION_AT = _HEADER + 3 * _WORD, _HEADER
#: Where a type has tp_new, and that slot's number for PyType_GetSlot.
_NEW_AT, _NEW = _HEADER + 37 * _WORD, 65
_OFFSETS = {
    "type_at": _HEADER - _WORD,
    "data_at": _HEADER,
    "dtype_at": _HEADER + 5 * _WORD,
    "buffer_at": _HEADER + 5 * _WORD,
}


def wrap(after_view: Callable[[Any], None]) -> bool:
    """Pass each new view of `release` memory to a function; return False if the layout is unknown."""
    if not (addresses := find_functions()):
        return False
    *functions, setter = (ffi.cast("void **", it) for it in addresses)
    fields = {"functions": functions, "dtype_setter": setter}
    fields |= {"after_view": c_api.keep(after_view), "memoryview_type": c_api.keep(memoryview)}
    original = _word(id(np.ndarray) + _NEW_AT)
    lib.dsm_views_wrap(ffi.new("struct dsm_view_abi *", _OFFSETS | fields))
    _inherit_new(np.ndarray, original)
    return True


def _inherit_new(base: type, original: int) -> None:
    """A subclass copies its base's constructor.  If the two differ, ``ndarray.__new__`` refuses the class."""
    for cls in list[type](type.__subclasses__(base)):
        if (slot := ctypes.c_size_t.from_address(id(cls) + _NEW_AT)).value == original:
            slot.value = _word(id(np.ndarray) + _NEW_AT)
        _inherit_new(cls, original)


def find_functions() -> list[int]:
    """Return where the functions are stored, with the setter of `dtype` last; empty if that is unknown."""
    array = np.zeros(1)
    view, data, new = array.data, array.ctypes.data, id(np.ndarray) + _NEW_AT
    objects = [
        vars(np.ndarray)["view"],
        vars(np.ndarray)["getfield"],
        vars(memoryview)["cast"],
        np.frombuffer,
    ]
    objects.append(vars(np.ndarray)["dtype"])
    kinds = [type(it).__name__ for it in objects]
    if (
        "t" in sys.abiflags
        or kinds != [*["method_descriptor"] * 3, "builtin_function_or_method", "getset_descriptor"]
        or _word(id(array) + _OFFSETS["data_at"]) != data
        or _word(id(array) + _OFFSETS["dtype_at"]) != id(array.dtype)
        or _word(id(view) + _OFFSETS["buffer_at"]) != data
        or _word(new) != c_api.type_slot(np.ndarray, _NEW)
    ):
        return []
    definitions = [
        _word(id(it) + (_FUNCTION_AT if it is np.frombuffer else _DESCRIPTOR_AT)) for it in objects
    ]
    if [ctypes.string_at(_word(it)).decode() for it in definitions] != [it.__name__ for it in objects]:
        return []
    *methods, dtype = definitions
    return [*(it + _WORD for it in methods), new, dtype + 2 * _WORD] if _word(dtype + 2 * _WORD) else []


def _word(address: int) -> int:
    return ctypes.c_size_t.from_address(address).value
