"""Chooses the frame of a stack that the program's author wants to see."""

import functools
import os
import re
import sys
import traceback
from collections.abc import Iterable
from types import FrameType

_PACKAGE = os.path.dirname(os.path.dirname(__file__))
MAX_PATH_LENGTH = 300
_LIBRARY = re.compile(r"/(site|dist)-packages/|/lib(64)?/python3|^<frozen")
_NUMPY_OR_DSM = re.compile(rf"/numpy/|^{re.escape(_PACKAGE)}/")


def program_frame(frames: Iterable[tuple[str, int]]) -> tuple[str, int]:
    """Return the innermost file and line outside libraries or, failing that, outside numpy and dsm."""
    file, line = min(frames, key=lambda it: _distance(it[0]), default=("", 0))
    return ("", 0) if file.endswith("/threading.py") and _LIBRARY.search(file) else (file, line)


def program_place(innermost: FrameType) -> tuple[str, int]:
    """Like `program_frame` for a live stack, but fast.  The file's name can be sent, and may be empty."""
    frame: FrameType | None = innermost
    while frame and _distance(frame.f_code.co_filename) != (False, False):
        frame = frame.f_back
    if hasattr(sys, "ps1") and not (frame and (frame.f_back or frame.f_code.co_filename.startswith("<"))):
        # A shell is at its prompt.  Its own script, such as bin/ipython, is no line of the program.
        return "", 0
    if frame:
        return as_text(frame.f_code.co_filename), frame.f_lineno or 0
    stack = ((it.f_code.co_filename, line or 0) for it, line in traceback.walk_stack(innermost))
    file, line = program_frame(stack)
    return ("", 0) if file.startswith("<frozen") or _distance(file)[0] else (as_text(file), line)


def calling_line() -> str:
    """Return the program's line that has led to this call, as ``heat.py:12``; empty if it is unknown."""
    file, line = program_place(sys._getframe(1))
    return f"{os.path.basename(file)}:{line}" if file else ""


@functools.lru_cache(1024)
def as_text(path: str) -> str:
    """Return the end of a path as valid text, which fits into any message."""
    return path[-MAX_PATH_LENGTH:].encode(errors="replace").decode()


def is_library(file: str) -> bool:
    """Return whether a file belongs to Python or to an installed package."""
    return _distance(file)[1]


@functools.lru_cache(1024)
def _distance(file: str) -> tuple[bool, bool]:
    return bool(_NUMPY_OR_DSM.search(file)), bool(_LIBRARY.search(file))
