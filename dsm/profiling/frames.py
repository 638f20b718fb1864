"""Chooses the frame of a stack that the program's author wants to see."""

from __future__ import annotations

import functools
import os
import re
import sys
from collections.abc import Iterable
from types import FrameType

_PACKAGE = os.path.dirname(os.path.dirname(__file__))
_MAX_NAME = 100
_LIBRARY = re.compile(r"/(site|dist)-packages/|/lib(64)?/python3|^<frozen")
_NUMPY_OR_DSM = re.compile(rf"/numpy/|^{re.escape(_PACKAGE)}/")


def program_frame(frames: Iterable[tuple[str, int]]) -> tuple[str, int]:
    """Return the innermost file and line outside libraries or, failing that, outside numpy and dsm."""
    file, line = min(frames, key=lambda it: _distance(it[0]), default=("", 0))
    return ("", 0) if file.endswith("/threading.py") and _LIBRARY.search(file) else (file, line)


def program_place(frame: FrameType) -> tuple[str, int]:
    """Return the innermost file and line of the program in a live stack, or else its outermost one."""
    while _distance(frame.f_code.co_filename) != (False, False) and frame.f_back:
        frame = frame.f_back
    return frame.f_code.co_filename, frame.f_lineno or 0


def calling_line() -> str:
    """Return the program's line that has led to this call, as ``heat.py:12``."""
    file, line = program_place(sys._getframe(1))
    return "" if is_library(file) else f"{os.path.basename(file)[-_MAX_NAME:]}:{line}"


def is_library(file: str) -> bool:
    """Return whether a file belongs to Python or to an installed package."""
    return _distance(file)[1]


@functools.lru_cache(1024)
def _distance(file: str) -> tuple[bool, bool]:
    return bool(_NUMPY_OR_DSM.search(file)), bool(_LIBRARY.search(file))
