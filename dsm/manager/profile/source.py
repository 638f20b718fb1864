"""Finds the program's line in a worker's stack, and the text of that line."""

from __future__ import annotations

import functools
import linecache
import os

from dsm._native import stack_lines
from dsm.profiling.frames import program_frame

_MAX_TEXT = 200


@functools.lru_cache(256)
def program_line(stack: bytes) -> tuple[str, int]:
    """Return the file and line of the program in a sample's stack."""
    return program_frame(stack_lines(stack))


def source_text(file: str, line: int) -> str:
    """Return a line of a file on this host; empty if the file cannot be read."""
    return linecache.getline(file, line).strip()[:_MAX_TEXT] if os.path.isfile(file) else ""
