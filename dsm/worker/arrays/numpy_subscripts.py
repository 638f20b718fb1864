"""Connects the wrappers in ``subscripts.c`` to the subscript slots of numpy's arrays.

The shim reads a few fields of Python objects directly.  Their layout is checked against real objects first.
With an unknown layout, indices are not announced.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import numpy as np

from dsm._native import ffi, lib
from dsm.errors import LimitError
from dsm.worker.compat import c_api
from dsm.worker.compat.c_api import HEADER, WORD, word
from dsm.worker.runtime.deferred import DeferredModule

if TYPE_CHECKING:
    from dsm.worker.arrays import indices
else:
    indices = DeferredModule("dsm.worker.arrays.indices")

#: Where a type points to its table of mapping slots: length, load and store.
_MAPPING_AT = HEADER + 12 * WORD
#: The numbers of the last two for PyType_GetSlot.
_LOAD, _STORE = 5, 3
_OFFSETS = {
    "type_at": HEADER - WORD,
    "length_at": HEADER,
    "items_at": tuple.__basicsize__,
    "data_at": HEADER,
}


def wrap() -> None:
    """Announce the fancy indices of shared arrays from now on.  Call this once per process."""
    if not (slots := find_slots()):
        return
    objects: dict[str, object] = {"array_type": np.ndarray, "list_type": list, "tuple_type": tuple}
    objects |= {"slice_type": slice, "before_load": _before_load, "before_store": _before_store}
    pointers = {name: c_api.keep(each) for name, each in objects.items()}  # arrays can outlive this module
    pointers |= {"load": slots[0], "store": slots[1]}
    lib.dsm_subscripts_wrap(ffi.new("struct dsm_subscript_abi *", _OFFSETS | pointers), slots, slots + 1)


def delegate(index_type: type, load: Callable[[Any, Any], Any]) -> None:
    """Let ``load(array, index)`` replace the subscripts of plain arrays whose index has this type."""
    lib.dsm_subscripts_delegate(c_api.keep(index_type), c_api.keep(load))


def find_slots() -> Any:
    """Return a pointer to ndarray's two subscript slots; None if objects have an unknown layout."""
    if "t" in sys.abiflags:
        return None
    array = np.zeros(1)
    pair = array, None
    expected = [c_api.type_slot(np.ndarray, slot) for slot in (_LOAD, _STORE)]
    fields = [
        (array, _OFFSETS["type_at"], id(np.ndarray)),
        (array, _OFFSETS["data_at"], array.__array_interface__["data"][0]),
        (pair, _OFFSETS["length_at"], 2),
        (pair, _OFFSETS["items_at"], id(array)),
    ]
    if any(word(id(each) + offset) != value for each, offset, value in fields):
        return None
    table = word(id(np.ndarray) + _MAPPING_AT)
    if not table or [word(table + WORD), word(table + 2 * WORD)] != expected:
        return None
    return ffi.cast("void **", table + WORD)


def _before_load(array: np.ndarray[Any, Any], index: object) -> object:
    return _call("before_load", array, index, sys._getframe().f_back)


def _before_store(array: np.ndarray[Any, Any], index: object, values: object) -> object:
    store = _call("before_store", array, index, values)
    if store is not None:
        store()  # no error may be suppressed from here on, because numpy would store the rows again
    return store


def _call(name: str, *arguments: object) -> Any:
    """Call a function of `indices` unless resources are short.  Let interrupts and page errors through."""
    if sys.is_finalizing():
        return None
    with contextlib.suppress(MemoryError, RecursionError):
        try:
            function = getattr(indices, name)
        except LimitError:  # the module cannot be imported
            return None
        return function(*arguments)
    return None
