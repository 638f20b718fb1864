"""Chooses the frame of a stack that the program's author wants to see."""

from __future__ import annotations

import functools
import os
import re
from collections.abc import Iterable

_PACKAGE = os.path.dirname(os.path.dirname(__file__))
_LIBRARY = re.compile(r"/(site|dist)-packages/|/lib(64)?/python3|^<frozen")
_NUMPY_OR_DSM = re.compile(rf"/numpy/|^{re.escape(_PACKAGE)}/")


def program_frame(frames: Iterable[tuple[str, int]]) -> tuple[str, int]:
    """Return the innermost file and line outside libraries or, failing that, outside numpy and dsm."""
    file, line = min(frames, key=lambda it: _distance(it[0]), default=("", 0))
    return ("", 0) if file.endswith("/threading.py") and _LIBRARY.search(file) else (file, line)


def is_library(file: str) -> bool:
    """Return whether a file belongs to Python or to an installed package."""
    return _distance(file)[1]


@functools.lru_cache(1024)
def _distance(file: str) -> tuple[bool, bool]:
    return bool(_NUMPY_OR_DSM.search(file)), bool(_LIBRARY.search(file))
