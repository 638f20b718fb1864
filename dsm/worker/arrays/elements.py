"""Tells the manager the width of the elements that this process may store to `release` memory.

A diff has whole elements, so that two racing stores never mix.  But two nodes may also store different parts
of one element through a narrower view, and must not overwrite each other.  Each page therefore uses the
narrowest element of all writable views that a worker of the node has had of it.
"""

import functools
import sys
from types import FrameType
from typing import Any

import numpy as np

from dsm._native import lib
from dsm.worker.compat import numpy_views

#: The widest element that this process notes; 0 until it has mapped `release` memory.
_widest = 0


def start() -> None:
    """Begin to note widths.  If the program's own views would go unnoticed, all elements count as bytes."""
    global _widest
    _widest = _widest or (8 if numpy_views.wrap(_after_view) else 1)


def note(array: np.ndarray[Any, Any], width: int | None = None) -> None:
    """Note that the program has this array, whose elements have `width` bytes or those of its dtype."""
    if not _widest or not array.size:
        return
    start = end = array.__array_interface__["data"][0]
    offsets = start | (width or _offsets_in(array.dtype)) | _widest
    for size, stride in zip(array.shape, array.strides, strict=True):
        offsets |= stride if size > 1 else 0
        start, end = start + min(0, (size - 1) * stride), end + max(0, (size - 1) * stride)
    lib.dsm_note_width(start, end + array.itemsize, offsets & -offsets)


def note_bytes(address: int, nbytes: int, caller: FrameType | None) -> None:
    """Note that `caller` has got this memory as bytes."""
    if _is_program(caller):
        lib.dsm_note_width(address, address + nbytes, 1)


def _after_view(view: np.ndarray[Any, Any] | memoryview) -> None:
    if sys.is_finalizing() or not _is_program(sys._getframe().f_back):
        return
    if isinstance(view, memoryview):  # numpy does not know every format
        view = np.frombuffer(view, f"V{view.itemsize}")
    if (array := np.asarray(view)).flags.writeable:
        note(array)


def _is_program(caller: FrameType | None) -> bool:
    """Dsm itself views arrays as bytes only to read them, or to fill whole elements."""
    return caller is None or not caller.f_globals.get("__name__", "").startswith(
        ("dsm.worker.", "dsm.services.worker.")
    )


@functools.lru_cache
def _offsets_in(dtype: np.dtype[Any]) -> int:
    """Return the bitwise or of the offsets and sizes of all parts that numpy stores separately."""
    if dtype.subdtype:
        return _offsets_in(dtype.subdtype[0])
    offsets = dtype.itemsize // (2 if dtype.kind == "c" else 1)  # `a.real` is a view
    for field in (dtype.fields or {}).values():
        offsets |= field[1] | _offsets_in(field[0])
    return offsets
