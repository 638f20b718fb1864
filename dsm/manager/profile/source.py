"""Finds the program's line in a worker's stack, and the text of that line."""

from __future__ import annotations

import functools
import linecache
import os
import re

from dsm._native import stack_lines

_MAX_TEXT = 200
_PACKAGE = os.path.dirname(os.path.dirname(os.path.dirname(__file__)))
_LIBRARY = re.compile(r"/(site|dist)-packages/|/lib(64)?/python3|^<frozen")
_NUMPY_OR_DSM = re.compile(rf"/numpy/|^{re.escape(_PACKAGE)}/")


@functools.lru_cache(256)
def program_line(stack: bytes) -> tuple[str, int]:
    """Return the innermost line outside libraries or, for an installed program, outside numpy and dsm."""
    lines = stack_lines(stack) or [("", 0)]
    return min(lines, key=lambda it: (bool(_NUMPY_OR_DSM.search(it[0])), bool(_LIBRARY.search(it[0]))))


def source_text(file: str, line: int) -> str:
    """Return a line of a file on this host; empty if the file cannot be read."""
    return linecache.getline(file, line).strip()[:_MAX_TEXT] if os.path.isfile(file) else ""
