"""Detects other work on the machine, which distorts the results."""

import os
import time
from collections.abc import Mapping
from pathlib import Path

_SAMPLE_S = 0.2
#: Other work may use this much of one processor, or this share of all of them if that is more.
_QUIET_PROCESSORS, _QUIET_SHARE = 0.2, 0.03


def other_load() -> float:
    """Pause for a moment, and return how many of the usable processors were busy meanwhile."""
    before = _busy_seconds()
    start = time.monotonic()
    time.sleep(_SAMPLE_S)
    return (_busy_seconds() - before) / (time.monotonic() - start)


def _busy_seconds() -> float:
    usable = {f"cpu{number}" for number in os.sched_getaffinity(0)}
    ticks = 0
    for name, *fields in map(str.split, Path("/proc/stat").read_text().splitlines()):
        if name in usable:
            user, nice, system, _idle, _iowait, irq, softirq, steal = map(int, fields[:8])
            ticks += user + nice + system + irq + softirq + steal
    return ticks / os.sysconf("SC_CLK_TCK")


def notice(loads: Mapping[str, float], processors: int) -> str:
    """Return a warning that names the rows measured under other load; "" on a quiet machine."""
    noisy = [name for name, load in loads.items() if load > max(_QUIET_PROCESSORS, _QUIET_SHARE * processors)]
    if not noisy:
        return ""
    return (
        f"The machine was not quiet: other programs used up to {min(max(loads.values()), processors):.1f} of "
        f"{processors} processors just before or after {', '.join(noisy)}. Stop them and measure again."
    )
