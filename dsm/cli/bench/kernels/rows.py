"""Times each kernel on two nodes under both consistency models, against its MPI version in the same round.

The comparison needs mpi4py and Open MPI (the ``bench`` extra); without them the rows have no baseline.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from itertools import product
from statistics import geometric_mean

from dsm.cli.bench.harness.mpi import find_mpi, run_with_dsm, run_with_mpi
from dsm.cli.bench.harness.rows import BenchRow, Progress, combine, rounds
from dsm.cli.bench.kernels.programs import KERNELS
from dsm.cli.bench.kernels.rewritten import GOAL, MEAN_GOAL
from dsm.cli.bench.kernels.running import KernelRun, run_shared

_MODELS = ("sequential", "release")


def _compare(name: str, progress: Progress) -> Iterator[BenchRow]:
    mpirun, missing = find_mpi()
    times: dict[tuple[bool, str], list[float]] = {it: [] for it in product((False, True), _MODELS)}
    baselines = []

    def measure(is_rewritten: bool, model: str) -> None:
        times[is_rewritten, model].append(_checked_ms(_run_with_dsm(name, model, is_rewritten)))

    for _ in rounds(name, progress):
        # The speed of a shared machine drifts within seconds, so each run uses the nearest baseline.
        measure(False, "sequential")
        for _ in range(2):  # the rewritten versions have tighter goals
            measure(True, "sequential")
            if mpirun is not None:
                baselines.append(_checked_ms(_run_with_mpi(mpirun, name)))
            measure(True, "release")
        measure(False, "release")
    for first, model in enumerate(_MODELS):
        nearest, goal = baselines[first::2], KERNELS[name].goals[first]
        yield combine(f"{name}, {model}", "ms", times[False, model], nearest, target=goal, missing=missing)
    for model in _MODELS:
        yield combine(
            f"{name} rewritten, {model}", "ms", times[True, model], baselines, target=GOAL, missing=missing
        )


def geometric_means(measured: list[BenchRow]) -> Iterator[BenchRow]:
    """Summarize the rewritten kernels under each model, if all of them have a ratio."""
    by_name = {row.row: row.ratio for row in measured}
    for model in _MODELS:
        ratios = [ratio for name in KERNELS if (ratio := by_name.get(f"{name} rewritten, {model}"))]
        if len(ratios) == len(KERNELS):
            yield BenchRow(
                f"geometric mean, rewritten, {model}", geometric_mean(ratios), "ratio", target=MEAN_GOAL
            )


def _checked_ms(run: KernelRun) -> float:
    run.check()
    return run.seconds * 1000


def _run_with_dsm(name: str, model: str, is_rewritten: bool) -> KernelRun:
    kernel = KERNELS[name]
    run: KernelRun = run_with_dsm(run_shared, name, model, kernel.size, kernel.steps, None, "", is_rewritten)
    return run


def _run_with_mpi(mpirun: str, name: str) -> KernelRun:
    kernel = KERNELS[name]
    return KernelRun(**run_with_mpi(mpirun, "dsm.cli.bench.kernels.running", name, kernel.size, kernel.steps))


ROWS = {name: partial(_compare, name) for name in KERNELS}
