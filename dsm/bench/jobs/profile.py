"""The `profile` benchmark: the steps of each kernel, with and without profiling.

Whole jobs vary by much more than the goal.  So one cluster alternates between short runs of both kinds.
"""

import os
import tempfile
from collections.abc import Iterator
from typing import Any

from dsm.base.settings import LAUNCHER_PRINTS_PROFILE
from dsm.bench.harness.mpi import run_with_dsm
from dsm.bench.harness.rows import BenchRow, Progress, combine, mean_ratio, rounds
from dsm.bench.kernels.running import KERNELS, run_shared
from dsm.bench.kernels.steady import STEADY

_NAMES = tuple(STEADY)
_GOAL = 1.05
#: A round has this many pairs of runs, each with this part of the kernel's steps.
_PAIRS, _PART = 6, 5


def _profile(progress: Progress) -> Iterator[BenchRow]:
    rows = []
    for name in _NAMES:
        pairs, size, steps = [], KERNELS[name].size, max(1, KERNELS[name].steps // _PART)
        for _ in rounds(f"profile, {name}", progress):
            with tempfile.TemporaryDirectory() as directory:
                pairs += run_with_dsm(_alternate, name, size, steps, directory)
        plain, profiled = zip(*pairs, strict=True)
        rows.append(combine(f"profile, {name}", "ms", profiled, plain, target=_GOAL))
        yield rows[-1]
    yield mean_ratio("profile, geometric mean", rows, target=_GOAL)


ROWS = {"profile": _profile}


def _alternate(node: Any, name: str, size: int, steps: int, directory: str) -> list[list[float]]:
    """Run in the workers; return the milliseconds of each pair, without and with profiling."""
    os.environ.update({"DSM_PROFILE": directory, LAUNCHER_PRINTS_PROFILE: "1"})
    run_shared(node, name, size=size, steps=steps, label="warm-up")
    pairs = [[0.0, 0.0] for _ in range(_PAIRS)]
    for number, pair in enumerate(pairs):
        for is_profiled in (number % 2, 1 - number % 2):
            if is_profiled:
                node._attachment.start_profile()
            run = run_shared(node, name, size=size, steps=steps, label=f"{number} {is_profiled}")
            node._attachment.end_profile(failed=False)
            pair[is_profiled] = 1000 * run.seconds
    return pairs
