"""Times each kernel under both consistency models, against its MPI version in the same round.

Each node has one worker.  Only the geometric means have goals, because single kernels vary too much.

The comparison needs mpi4py and Open MPI (the ``bench`` extra); without them the rows have no baseline.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from itertools import product
from statistics import geometric_mean

from dsm.bench.harness.mpi import find_mpi, run_with_dsm, run_with_mpi
from dsm.bench.harness.rows import BenchRow, Progress, combine, rounds
from dsm.bench.kernels.running import KERNELS, KernelRun, run_shared

_MODELS = ("sequential", "release")
#: (is rewritten, model) -> the largest acceptable geometric mean of the ratios to MPI.
_GOALS_ON_TWO_NODES = {
    (False, "sequential"): 1.5,
    (False, "release"): 1.5,
    (True, "sequential"): 1.1,
    (True, "release"): 1.1,
}
#: Beyond two nodes, prefetch plans no longer hide the round trips of sequential consistency.
_GOALS_ON_MORE_NODES = {(False, "release"): 2.5}


def _compare(name: str, progress: Progress, nodes: int = 2) -> Iterator[BenchRow]:
    mpirun, missing = find_mpi()
    times: dict[tuple[bool, str], list[float]] = {it: [] for it in product((False, True), _MODELS)}
    baselines = []

    def measure(is_rewritten: bool, model: str) -> None:
        times[is_rewritten, model].append(_checked_ms(_run_with_dsm(name, model, is_rewritten, nodes)))

    for _ in rounds(name, progress):
        # The speed of a shared machine drifts within seconds, so each run uses the nearest baseline.
        measure(False, "sequential")
        for _ in range(2):  # the rewritten versions have a tighter goal
            measure(True, "sequential")
            if mpirun is not None:
                baselines.append(_checked_ms(_run_with_mpi(mpirun, name, nodes)))
            measure(True, "release")
        measure(False, "release")
    for first, model in enumerate(_MODELS):
        label = _label(name, False, model, nodes)
        yield combine(label, "ms", times[False, model], baselines[first::2], missing=missing)
    for model in _MODELS:
        yield combine(_label(name, True, model, nodes), "ms", times[True, model], baselines, missing=missing)


def geometric_means(measured: list[BenchRow], nodes: int = 2) -> Iterator[BenchRow]:
    """Summarize each version of the kernels under each model, if all kernels have a ratio."""
    by_label = {row.row: row.ratio for row in measured}
    for is_rewritten, model in product((False, True), _MODELS):
        labels = [_label(name, is_rewritten, model, nodes) for name in KERNELS]
        ratios = [ratio for label in labels if (ratio := by_label.get(label))]
        if len(ratios) == len(KERNELS):
            label = _label("geometric mean" + "," * is_rewritten, is_rewritten, model, nodes)
            goals = _GOALS_ON_TWO_NODES if nodes == 2 else _GOALS_ON_MORE_NODES
            yield BenchRow(label, geometric_mean(ratios), "ratio", target=goals.get((is_rewritten, model)))


def _label(name: str, is_rewritten: bool, model: str, nodes: int) -> str:
    version = " rewritten" if is_rewritten else ""
    return f"{name}{version}, {model}" + ("" if nodes == 2 else f", {nodes} nodes")


def _checked_ms(run: KernelRun) -> float:
    run.check()
    return run.seconds * 1000


def _run_with_dsm(name: str, model: str, is_rewritten: bool, nodes: int) -> KernelRun:
    kernel = KERNELS[name]
    arguments = name, model, kernel.size, kernel.steps, None, "", is_rewritten
    run: KernelRun = run_with_dsm(run_shared, *arguments, ranks=nodes)
    return run


def _run_with_mpi(mpirun: str, name: str, nodes: int) -> KernelRun:
    kernel = KERNELS[name]
    arguments = name, kernel.size, kernel.steps
    return KernelRun(**run_with_mpi(mpirun, "dsm.bench.kernels.running", *arguments, ranks=nodes))


ROWS = {name: partial(_compare, name) for name in KERNELS}
