"""Compares serial programs that have parallel loops with the same programs written with ranks."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from typing import Any

from dsm.bench.harness.mpi import STEADY_ENVIRONMENT, run_with_dsm
from dsm.bench.harness.processes import result_of
from dsm.bench.harness.rows import BenchRow, Progress, combine, mean_ratio, rounds
from dsm.bench.kernels import serial, steady
from dsm.bench.kernels.running import KERNELS, KernelRun, run_shared
from dsm.system.processes.interpreter import module_command

_CALLS = 5000
_TIMEOUT_S = 120.0
#: The functions that only the version with ranks needs.
_HELPERS: dict[str, Any] = {"stencil": [steady.inner_rows], "cg": [steady.conjugate_gradients]}


def _run_serial(name: str, size: int, steps: int) -> Any:
    command = module_command("dsm.bench.kernels.serial", name, str(size), str(steps))
    return result_of(command, _TIMEOUT_S, **STEADY_ENVIRONMENT)


def count_lines(name: str) -> tuple[int, int]:
    """Return the lines of code of a kernel with parallel loops, and with ranks."""

    def count(functions: list[Callable[..., Any]]) -> int:
        lines = (line.strip() for each in functions for line in inspect.getsourcelines(each)[0])
        return sum(bool(line) and not line.startswith('"""') for line in lines)

    return count([serial.SERIAL[name]]), count([KERNELS[name].with_dsm, *_HELPERS.get(name, ())])


def _kernel(name: str, progress: Progress) -> BenchRow:
    kernel, values, baselines = KERNELS[name], [], []
    for _ in rounds(f"{name} with loops", progress):
        own = KernelRun(**_run_serial(name, kernel.size, kernel.steps))
        own.check()
        values.append(own.seconds * 1000)
        baselines.append(run_with_dsm(run_shared, name, "release", kernel.size, kernel.steps).seconds * 1000)
    note = "{} lines instead of {}".format(*count_lines(name))
    return combine(f"{name} with loops", "ms", values, baselines, note=note)


def _loops(progress: Progress) -> Iterator[BenchRow]:
    barriers, *times, items = zip(
        *(_run_serial("empty", 0, _CALLS) for _ in rounds("empty loop", progress)), strict=True
    )
    for label, values in zip(("empty loop", "empty loop, closure over two arrays"), times, strict=True):
        yield combine(label, "us", values, barriers, target=10.0)
    yield combine("empty item of map", "us", items, barriers)
    rows = [_kernel(name, progress) for name in serial.SERIAL]
    yield from rows
    yield mean_ratio("geometric mean with loops", rows, target=1.25)


ROWS = {"loops": _loops}
