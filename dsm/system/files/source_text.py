"""Reads single lines of a program, for profiles and race reports."""

import linecache
import os

_MAX_LENGTH = 200


def source_text(file: str, line: int) -> str:
    """Return a line of a file on this host; empty if the file cannot be read."""
    return linecache.getline(file, line).strip()[:_MAX_LENGTH] if os.path.isfile(file) else ""
