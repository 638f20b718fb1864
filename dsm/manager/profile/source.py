"""Finds the program's line in a worker's stack."""

import functools

from dsm._native import stack_lines
from dsm.profiling.frames import program_frame


@functools.lru_cache(256)
def program_line(stack: bytes) -> tuple[str, int]:
    """Return the file and line of the program in a sample's stack."""
    file, line = program_frame(stack_lines(stack))
    return ("", 0) if file.startswith("<frozen ") else (file, line)
