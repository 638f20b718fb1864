"""Tells the shim how to find the Python source line of a page fault (samples.c).

CPython has no function for this that a signal handler may call, so the shim reads the interpreter's frames.
Their layout is checked against a real frame first.  With an unknown layout, samples have no source lines.
"""

import ctypes
import sys
from types import CodeType

from dsm import _native
from dsm.worker.compat import c_api

_WORD = 8
#: The versions of Python that have these offsets.
_VERSIONS = (3, 14), (3, 15)
#: The offset of the innermost frame in a thread's state.
_FRAME = 72
#: The offsets of a frame's code, caller and current instruction.
_CODE, _PREVIOUS, _INSTRUCTION = 0, 8, 56
#: Where a frame object keeps the address of the interpreter's frame.
_FRAME_IN_OBJECT = object.__basicsize__ + _WORD


def knows_frames() -> bool:
    """Return whether this interpreter's frames have a known layout."""
    return sys.version_info[:2] in _VERSIONS and "t" not in sys.abiflags and _matches()


def describe_frames() -> None:
    """Give the shim the layout of this interpreter's frames, if it is known."""
    if not knows_frames():
        return
    example, word = describe_frames.__code__, ctypes.c_size_t.from_address
    fields = {word(id(example) + at).value: at for at in range(0, CodeType.__basicsize__, _WORD)}
    layout = _native.ffi.new("struct dsm_frame_layout *", {"frame": _FRAME})
    layout.code, layout.previous, layout.instruction = _CODE, _PREVIOUS, _INSTRUCTION
    layout.type, layout.file = fields[id(CodeType)], fields[id(example.co_filename)]
    layout.bytecode = CodeType.__basicsize__
    layout.code_type = _native.ffi.cast("void *", id(CodeType))
    _native.lib.dsm_samples_hook(layout)


def _matches() -> bool:
    """Return whether the offsets describe the frame of this call."""
    word, own = ctypes.c_size_t.from_address, _matches.__code__
    at = word(c_api.thread_state() + _FRAME).value
    return bool(
        at == word(id(sys._getframe()) + _FRAME_IN_OBJECT).value
        and word(at + _CODE).value & ~3 == id(own)
        and word(at + _PREVIOUS).value == word(id(sys._getframe(1)) + _FRAME_IN_OBJECT).value
        and 0 <= word(at + _INSTRUCTION).value - id(own) - CodeType.__basicsize__ < len(own.co_code)
    )
