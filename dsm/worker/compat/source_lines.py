"""Tells the shim how to find the Python source line of a page fault (samples.c).

CPython has no function for this that a signal handler may call, so the shim reads the interpreter's frames.
Their layout is checked against a real frame first.  With an unknown layout, samples have no source lines.
"""

from __future__ import annotations

import ctypes
import sys
from types import CodeType

from dsm import _native
from dsm.worker.compat import c_api

_WORD = 8
#: Python version -> the offsets that lead from a thread's state to its innermost frame, and the offsets of a
#: frame's code, caller and current instruction.
_LAYOUTS = {
    (3, 11): ((56, 8), 32, 48, 56),
    (3, 12): ((56, 0), 0, 8, 56),
    (3, 13): ((72,), 0, 8, 56),
    (3, 14): ((72,), 0, 8, 56),
    (3, 15): ((72,), 0, 8, 56),
}
#: Where a frame object keeps the address of the interpreter's frame.
_FRAME_IN_OBJECT = object.__basicsize__ + _WORD


def knows_frames() -> bool:
    """Return whether this interpreter's frames have a known layout."""
    layout = _LAYOUTS.get(sys.version_info[:2])
    return layout is not None and "t" not in sys.abiflags and _matches(*layout)


def describe_frames() -> None:
    """Give the shim the layout of this interpreter's frames, if it is known."""
    if not knows_frames():
        return
    path, code, previous, instruction = _LAYOUTS[sys.version_info[:2]]
    example, word = describe_frames.__code__, ctypes.c_size_t.from_address
    fields = {word(id(example) + at).value: at for at in range(0, CodeType.__basicsize__, _WORD)}
    layout = _native.ffi.new("struct dsm_frame_layout *", {"path": path, "steps": len(path)})
    layout.code, layout.previous, layout.instruction = code, previous, instruction
    layout.type, layout.file = fields[id(CodeType)], fields[id(example.co_filename)]
    layout.bytecode = CodeType.__basicsize__
    layout.code_type = _native.ffi.cast("void *", id(CodeType))
    _native.lib.dsm_samples_hook(layout)


def _matches(path: tuple[int, ...], code: int, previous: int, instruction: int) -> bool:
    """Return whether the offsets describe the frame of this call."""
    word, own = ctypes.c_size_t.from_address, _matches.__code__
    at = c_api.thread_state()
    for offset in path:
        at = word(at + offset).value
    return bool(
        at == word(id(sys._getframe()) + _FRAME_IN_OBJECT).value
        and word(at + code).value & ~3 == id(own)
        and word(at + previous).value == word(id(sys._getframe(1)) + _FRAME_IN_OBJECT).value
        and 0 <= word(at + instruction).value - id(own) - CodeType.__basicsize__ < len(own.co_code)
    )
