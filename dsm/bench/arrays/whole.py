"""Compares `dsm.numpy` on two nodes with numpy in one process, and with `dask.array` on two workers."""

from __future__ import annotations

import importlib.util
from collections.abc import Iterator

import numpy as np

from dsm.bench.arrays import whole_programs
from dsm.bench.harness.mpi import STEADY_ENVIRONMENT
from dsm.bench.harness.processes import result_of
from dsm.bench.harness.rows import BenchRow, Progress, combine, mean_ratio, rounds
from dsm.errors import DSMError
from dsm.system.processes.interpreter import module_command

#: The seconds and the result of each program.
type Run = dict[str, tuple[float, list[float]]]

_ELEMENTS = 2**24
#: With more, the row would take over two minutes.
_ROUNDS = 3
_TIMEOUT_S = 120.0
#: Only the order of sums differs.  This is relative to the largest item of a result.
_TOLERANCE = 1e-9
#: The name of each baseline in the table, by its module.
_BASELINES = {"numpy": "numpy", "dask.array": "Dask"}


def missing_dask() -> str:
    """Return installation advice if the comparison with Dask cannot run; otherwise an empty string."""
    if all(map(importlib.util.find_spec, ("dask", "distributed"))):
        return ""
    return "no baseline: Dask is not installed; pip install 'dsm[dask]'"


def _run(module: str) -> Run:
    command = module_command(whole_programs.__name__, module, str(_ELEMENTS))
    run: Run = result_of(command, _TIMEOUT_S, MKL_NUM_THREADS="1", **STEADY_ENVIRONMENT)
    return run


def check(module: str, run: Run, expected: Run) -> None:
    """Raise `DSMError` unless a run has numpy's results."""
    for name in expected:
        found, wanted = (np.array(it[name][1], float) for it in (run, expected))
        if found.shape != wanted.shape or not abs(found - wanted).max() <= _TOLERANCE * abs(wanted).max():
            raise DSMError(f"the result of {name} with {module} differs from numpy's")


def _numpy(progress: Progress) -> Iterator[BenchRow]:
    missing = missing_dask()
    runs: dict[str, list[Run]] = {"numpy": [], "dsm.numpy": [], "dask.array": []}
    for _ in rounds("numpy", progress, _ROUNDS):
        for module in runs:
            if not (missing and module == "dask.array"):
                runs[module].append(_run(module))
                check(module, runs[module][-1], runs["numpy"][-1])

    def times(module: str, name: str) -> list[float]:
        return [run[name][0] * 1000 for run in runs[module]]

    for module, label in _BASELINES.items():
        rows = [
            combine(
                f"{name} against {label}",
                "ms",
                times("dsm.numpy", name),
                times(module, name),
                missing=missing,
            )
            for name in whole_programs.PROGRAMS
        ]
        if not runs[module]:
            yield rows[0]  # its note has the reason
            continue
        yield from rows
        yield mean_ratio(f"geometric mean against {label}", rows)


ROWS = {"numpy": _numpy}
