"""The `races` benchmark: each kernel under both consistencies, with and without ``--check-races``.

One row compares the whole jobs, which include start-up and the comparison with numpy.  Another compares only
their steps.  Each rank runs this module.
"""

from __future__ import annotations

import itertools
import sys
import time
from collections.abc import Iterator

from dsm.bench.harness.mpi import STEADY_ENVIRONMENT
from dsm.bench.harness.processes import result_of
from dsm.bench.harness.rows import BenchRow, Progress, combine, rounds
from dsm.bench.kernels.running import KERNELS, run_shared
from dsm.bench.kernels.steady import STEADY
from dsm.system.processes.interpreter import module_command
from dsm.worker.attach import attach

_NAMES = tuple(STEADY)
_ROUNDS = 3
_TIMEOUT_S = 120.0


def _races(progress: Progress) -> Iterator[BenchRow]:
    for model, name in itertools.product(("sequential", "release"), _NAMES):
        label = f"races, {model}, {name}"
        times = [
            (*_time(name, model, "on"), *_time(name, model, "off")) for _ in rounds(label, progress, _ROUNDS)
        ]
        checked_job, checked_steps, job, steps = zip(*times, strict=True)
        yield combine(f"{label}, job", "s", checked_job, job, target=5)
        yield combine(f"{label}, steps", "s", checked_steps, steps)


ROWS = {"races": _races}


def _time(name: str, model: str, check: str) -> tuple[float, float]:
    """Return the seconds of a job and of its steps.  A race fails the job."""
    program = "-m", __name__, name, model, str(KERNELS[name].size), str(KERNELS[name].steps)
    command = module_command("dsm", "run", "-n", "2", "--nodes", "2", *program)
    started = time.perf_counter()
    steps_s = result_of(command, _TIMEOUT_S, PYTHONSAFEPATH="1", DSM_CHECK_RACES=check, **STEADY_ENVIRONMENT)
    return time.perf_counter() - started, steps_s


def _run_rank(name: str, model: str, size: int, steps: int) -> None:
    node = attach()
    run = run_shared(node, name, model, size, steps)
    if node.rank == 0:
        run.check()
        print(run.seconds)


if __name__ == "__main__":
    _run_rank(sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4]))
