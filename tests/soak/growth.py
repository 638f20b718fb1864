"""Measures processes, and decides whether a series of measurements grows.

The first quarter of a series is the warm-up, and the rest forms three windows.  A series grows if each window
is above the one before it, so a table that is resized once does not count.  A window's level is its lower
quartile, which ignores garbage that is about to be collected, and operations that other programs delayed.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

#: By how much each quantity may rise from the first window to the last.
TOLERANCES = {"private KiB": 512, "shared KiB": 512, "maps": 8, "descriptors": 4, "threads": 2}
#: The same for the time of an operation, as a fraction.
SLOWDOWN = 0.5
#: A shorter series is not judged.
MIN_SAMPLES = 12


def measure(pid: int) -> dict[str, int]:
    """Return the quantities in `TOLERANCES` for a process."""
    process = Path(f"/proc/{pid}")
    status = dict(
        line.split()[:2] for line in (process / "status").read_text().splitlines() if line.split()[1:]
    )
    descriptors, files = list((process / "fd").iterdir()), {}
    for path in descriptors:
        with contextlib.suppress(FileNotFoundError):
            if os.readlink(path).startswith("/memfd:"):  # their pages need not be mapped
                stat = path.stat()
                files[stat.st_ino] = stat.st_blocks // 2
    return {
        "private KiB": int(status["RssAnon:"]) + int(status["VmSwap:"]) + int(status["VmPTE:"]),
        "shared KiB": max(int(status["RssShmem:"]), sum(files.values())),
        "maps": (process / "maps").read_bytes().count(b"\n"),
        "descriptors": len(descriptors),
        "threads": int(status["Threads:"]),
    }


def levels(series) -> list[float]:
    """Return the level of each window."""
    size = len(series) // 4
    return [sorted(series[-back * size :][:size])[size // 4] for back in (3, 2, 1)]


def rises(found: list[float], tolerance: float) -> bool:
    """Return whether three levels rise by more than `tolerance`, and not in a single step."""
    first, middle, last = found
    return last - first > tolerance and min(middle - first, last - middle) > tolerance / 4


def slows_down(times, references) -> bool:
    """Return whether an operation gets slower, both absolutely and compared with its references."""
    absolute = levels(times)
    relative = [time / reference for time, reference in zip(absolute, levels(references), strict=True)]
    return all(rises(each, SLOWDOWN * each[0]) for each in (absolute, relative))
