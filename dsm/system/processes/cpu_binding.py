"""Gives each node of a job its own processors, if the nodes share a machine.

The kernel wakes the receiver of a loopback message on the sender's processor.  So unbound managers gather on
one processor, where they compete with one worker while the others wait for them.
"""

import contextlib
import os
from collections.abc import Sequence
from pathlib import Path


def usable_processors() -> list[int]:
    """Return the processors that this process may use, with those of each package and core together."""

    def location(processor: int) -> tuple[int, ...]:
        topology = Path(f"/sys/devices/system/cpu/cpu{processor}/topology")
        try:
            package, core = (
                int((topology / name).read_text()) for name in ("physical_package_id", "core_id")
            )
        except OSError, ValueError:
            package = core = 0
        return package, core, processor

    return sorted(os.sched_getaffinity(0), key=location)


def deal_processors(processors: Sequence[int], ranks: Sequence[range]) -> dict[int, Sequence[int]]:
    """Divide processors among nodes in proportion to their ranks.

    The result is empty if there is only one node, a node has no ranks, or ranks must share processors.

    >>> deal_processors([0, 1, 2, 3, 4, 5], [range(0, 2), range(2, 3)])
    {0: [0, 1, 2, 3], 1: [4, 5]}
    """
    count, size = len(processors), ranks[-1].stop
    if len(ranks) == 1 or not all(ranks) or size > count:
        return {}
    return {
        node: processors[it.start * count // size : it.stop * count // size] for node, it in enumerate(ranks)
    }


def bind(pid: int, processors: Sequence[int]) -> None:
    """Restrict all threads of a process to these processors, if the system allows it."""
    with contextlib.suppress(OSError):
        for thread in os.listdir(f"/proc/{pid}/task"):
            with contextlib.suppress(ProcessLookupError):
                os.sched_setaffinity(int(thread), processors)
