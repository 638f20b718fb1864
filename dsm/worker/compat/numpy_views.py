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
from dsm.worker.compat.c_api import HEADER, WORD, word

#: Where a descriptor and a built-in function point to their definitions, which begin with a name.
_DESCRIPTOR_AT, _FUNCTION_AT = HEADER + 3 * WORD, HEADER
#: Where a type has tp_new, and that slot's number for PyType_GetSlot.
_NEW_AT, _NEW = HEADER + 37 * WORD, 65
_OFFSETS = {
    "type_at": HEADER - WORD,
    "data_at": HEADER,
    "dtype_at": HEADER + 5 * WORD,
    "buffer_at": HEADER + 5 * WORD,
}


def wrap(after_view: Callable[[Any], None]) -> bool:
    """Pass each new view of `release` memory to a function; return False if the layout is unknown."""
    if not (addresses := find_functions()):
        return False
    *functions, setter = (ffi.cast("void **", it) for it in addresses)
    fields = {"functions": functions, "dtype_setter": setter}
    fields |= {"after_view": c_api.keep(after_view), "memoryview_type": c_api.keep(memoryview)}
    original = word(id(np.ndarray) + _NEW_AT)
    lib.dsm_views_wrap(ffi.new("struct dsm_view_abi *", _OFFSETS | fields))
    _inherit_new(np.ndarray, original)
    return True


def _inherit_new(base: type, original: int) -> None:
    """A subclass copies its base's constructor.  If the two differ, ``ndarray.__new__`` refuses the class."""
    for cls in list[type](type.__subclasses__(base)):
        if (slot := ctypes.c_size_t.from_address(id(cls) + _NEW_AT)).value == original:
            slot.value = word(id(np.ndarray) + _NEW_AT)
        _inherit_new(cls, original)


def find_functions() -> list[int]:
    """Return where the functions are stored, with the setter of `dtype` last; empty if that is unknown."""
    array = np.zeros(1)
    view, data, new = array.data, array.ctypes.data, id(np.ndarray) + _NEW_AT
    of_arrays, cast = vars(np.ndarray), vars(memoryview)["cast"]
    objects = [of_arrays["view"], of_arrays["getfield"], cast, np.frombuffer, of_arrays["dtype"]]
    kinds = [type(it).__name__ for it in objects]
    if (
        "t" in sys.abiflags
        or kinds != [*["method_descriptor"] * 3, "builtin_function_or_method", "getset_descriptor"]
        or word(id(array) + _OFFSETS["data_at"]) != data
        or word(id(array) + _OFFSETS["dtype_at"]) != id(array.dtype)
        or word(id(view) + _OFFSETS["buffer_at"]) != data
        or word(new) != c_api.type_slot(np.ndarray, _NEW)
    ):
        return []
    definitions = [word(id(it) + (_FUNCTION_AT if it is np.frombuffer else _DESCRIPTOR_AT)) for it in objects]
    if [ctypes.string_at(word(it)).decode() for it in definitions] != [it.__name__ for it in objects]:
        return []
    *methods, dtype = definitions
    return [*(it + WORD for it in methods), new, dtype + 2 * WORD] if word(dtype + 2 * WORD) else []
