"""A whole job whose arrays are three times as large as each of its four nodes, against the same job in MPI.

The result is saved in DSM_SPILL, or else in /var/tmp.  Memory is measured for the whole machine, so that it
includes managers, launchers and page tables.  Nothing else should run meanwhile.
"""

import hashlib
import itertools
import math
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import NamedTuple

import numpy as np

from dsm.base.settings import settings
from dsm.base.units import show_bytes
from dsm.bench.harness.mpi import STEADY_ENVIRONMENT, find_mpi, launcher
from dsm.bench.harness.processes import result_of
from dsm.bench.harness.rows import BenchRow, Progress, combine, rounds
from dsm.errors import DSMError, LimitError
from dsm.system.capacity import find_capacity
from dsm.system.processes import proc
from dsm.system.processes.interpreter import module_command

_NODES, _LIMIT_BYTES, _STEPS = 4, 4 << 30, 10
_PROGRAM = str(Path(__file__).with_name("heat.py"))
_TIMEOUT_S = 1200
_SAMPLE_S = 0.1
#: Each figure of a run, with its unit and its target.
_FIGURES = {
    "start": ("s", None),
    "fill": ("s", None),
    "iterations": ("s", 1.2),
    "save": ("s", None),
    "exit": ("s", None),
    "whole job": ("s", 1.5),
    "peak memory": ("GiB", 1.2),
}


class _Run(NamedTuple):
    figures: list[float]
    digest: bytes


def _large(progress: Progress) -> Iterator[BenchRow]:
    nbytes, (mpirun, missing) = 3 * _LIMIT_BYTES, find_mpi()
    directory = settings.spill_directory or "/var/tmp"
    _check_room(nbytes, directory)
    job = module_command(
        "dsm", "run", "-n", str(_NODES), "--nodes", str(_NODES), "--memory", str(_LIMIT_BYTES)
    )
    commands = {it: [*job, "--consistency", it, _PROGRAM, "dsm"] for it in ("release", "sequential")}
    if mpirun:
        commands["mpi"] = [*launcher(mpirun, _NODES), sys.executable, "-P", _PROGRAM, "mpi"]
    runs: dict[str, list[_Run]] = {way: [] for way in (*commands, "mpi")}
    # MPI runs in the middle, so that the machine's speed changes little between the two sides of a ratio.
    order = [way for way in ("release", "mpi", "sequential") if way in commands]
    for number in rounds("large", progress):
        for way in reversed(order) if number % 2 else order:
            runs[way].append(_run(commands[way], math.isqrt(nbytes // 16), directory))
    if len({run.digest for results in runs.values() for run in results}) > 1:
        raise DSMError("the versions of the large job have saved different results")
    for way in ("release", "sequential"):
        for index, (name, (unit, target)) in enumerate(_FIGURES.items()):
            ours, theirs = ([run.figures[index] for run in runs[it]] for it in (way, "mpi"))
            yield combine(f"large, {way}: {name}", unit, ours, theirs, target=target, missing=missing)


ROWS = {"large": _large}


def _check_room(nbytes: int, directory: str) -> None:
    memory, disk = find_capacity().available(), shutil.disk_usage(directory).free
    if memory < nbytes * 9 // 8 or disk < nbytes * 9 // 16:
        raise LimitError(
            f"cannot run the large job: it needs {show_bytes(nbytes * 9 // 8)} of memory and half as much "
            f"space in {directory!r}, but only {show_bytes(memory)} and {show_bytes(disk)} are free"
        )


def _used_bytes() -> int:
    """Return the machine's memory that processes hold.  The cache of files does not count."""
    memory = proc.memory()
    return memory["AnonPages"] + memory["Shmem"] + memory["PageTables"]


def _run(command: list[str], size: int, directory: str) -> _Run:
    variables = {"DSM_SPILL": "", **STEADY_ENVIRONMENT}
    with (
        tempfile.TemporaryDirectory(prefix="dsm-bench-", dir=directory) as folder,
        ThreadPoolExecutor(1) as pool,
    ):
        path = os.path.join(folder, "heat.npy")
        peak = idle = _used_bytes()
        began = time.time()
        job = pool.submit(result_of, [*command, str(size), str(_STEPS), path], _TIMEOUT_S, **variables)
        while not wait([job], _SAMPLE_S).done:
            peak = max(peak, _used_bytes())
        times = [began, *job.result(), time.time()]
        phases = [end - start for start, end in itertools.pairwise(times)]
        return _Run([*phases, sum(phases), (peak - idle) / 2**30], _digest(path))


def _digest(path: str) -> bytes:
    """Return a checksum of the rows at and around the borders between ranks."""
    grid, digest = np.load(path, "r"), hashlib.sha256()
    for border in np.arange(_NODES + 1) * len(grid) // _NODES:
        digest.update(grid[max(0, border - 2 * _STEPS) : border + 2 * _STEPS].data)
    return digest.digest()
