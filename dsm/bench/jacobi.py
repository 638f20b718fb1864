"""Compares Jacobi's method on a shared grid with a version that exchanges halo rows through MPI.

The comparison needs mpi4py and Open MPI (the ``bench`` extra); without them the row has no floor.
"""

from __future__ import annotations

import importlib.util
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec

from dsm.bench import halo
from dsm.bench.halo import HaloResult
from dsm.bench.rows import BenchRow, Progress, combine, rounds
from dsm.errors import DSMError, UsageError
from dsm.interpreter import module_command, search_path
from dsm.testing import Cluster

_SIZE, _SWEEPS = 2048, 100
_RANKS = 2
_TIMEOUT_S = 120.0


def _jacobi(progress: Progress) -> Iterator[BenchRow]:
    """Run the dsm version under each consistency model, and compare it with the MPI version."""
    mpirun, missing = find_mpi()
    models = ("release", "sequential")
    results: dict[str, list[HaloResult]] = {name: [] for name in (*models, "mpi", "mpi, small pages")}
    with Cluster(nodes=_RANKS) as cluster:
        for number in rounds("jacobi", progress):
            for model in models:
                results[model].append(run_shared(cluster, f"{model} {number}", model))
            if mpirun is not None:
                results["mpi"].append(_run_mpi(mpirun, huge_pages=True))
                results["mpi, small pages"].append(_run_mpi(mpirun, huge_pages=False))
    totals = {result.total for runs in results.values() for result in runs}
    if len(totals) != 1:
        raise DSMError(f"jacobi: the runs found different sums over the grid: {sorted(totals)}")

    def row(name: str, field: str, model: str, base: str, target: float | None = None) -> BenchRow:
        values, floors = ([getattr(each, field) * 1000 for each in results[key]] for key in (model, base))
        return combine(name, "ms", values, floors, target=target, missing=missing)

    for model in models:
        yield row(f"jacobi, {model}", "seconds", model, "mpi", 1.05 if model == "release" else None)
        yield row(f"jacobi, {model}: processor time", "processor", model, "mpi")
    if mpirun is not None:
        name = "jacobi, release, against MPI without huge pages"
        yield row(name, "seconds", "release", "mpi, small pages")


def find_mpi() -> tuple[str | None, str]:
    """Return (path of Open MPI's ``mpirun``, ""), or (None, installation advice) if it is unavailable."""
    own = Path(sys.executable).parent / "mpirun"  # installed by dsm[bench]
    mpirun = str(own) if own.exists() else shutil.which("mpirun")
    if importlib.util.find_spec("mpi4py") is None:
        return None, "no floor: mpi4py is not installed; pip install 'dsm[bench]'"
    if mpirun is None:
        return None, "no floor: there is no mpirun; pip install 'dsm[bench]' or apt-get install openmpi-bin"
    version = subprocess.run([mpirun, "--version"], capture_output=True, text=True, check=False).stdout
    if "Open MPI" not in version:
        return None, f"no floor: {mpirun} is not Open MPI; pip install 'dsm[bench]'"
    return mpirun, ""


def _run_mpi(mpirun: str, huge_pages: bool) -> HaloResult:
    """Run the MPI version under the same conditions as dsm: over TCP, and without binding to cores.

    numpy uses huge pages for its own arrays, but shared memory has pages of 4 KiB, unless the system's
    ``transparent_hugepage/shmem_enabled`` is set.
    """
    options = ["--mca", "btl", "tcp,self", "--bind-to", "none", "--oversubscribe", "-n", str(_RANKS)]
    root = ["--allow-run-as-root"] if os.geteuid() == 0 else []
    done = subprocess.run(
        [mpirun, *root, *options, *module_command("dsm.bench.halo", str(_SIZE), str(_SWEEPS))],
        env={
            **os.environ,
            "OMP_NUM_THREADS": "1",
            "NUMPY_MADVISE_HUGEPAGE": str(int(huge_pages)),
            "PYTHONPATH": search_path(),
        },
        capture_output=True,
        text=True,
        timeout=_TIMEOUT_S,
        check=False,
    )
    if done.returncode:
        raise UsageError(f"mpirun ended with status {done.returncode}: {done.stderr.strip()[-500:]}")
    return msgspec.json.decode(done.stdout.splitlines()[-1], type=HaloResult)


def run_shared(cluster: Cluster, name: str, model: str) -> HaloResult:
    """Run the dsm version once, under a consistency model."""
    processes = [manager.pid for manager in cluster.managers] + [worker.pid for worker in cluster.workers]
    cluster.all(_prepare, name, model, _SIZE)
    before = sum(map(_processor_seconds, processes))
    seconds = cluster.all(_sweep, name, model, _SIZE, _SWEEPS, timeout=_TIMEOUT_S)
    used = sum(map(_processor_seconds, processes)) - before
    total = sum(cluster.all(_total, name, model, _SIZE, _SWEEPS))
    cluster.workers[0].call(_destroy, name)
    return HaloResult(max(seconds), used, total)


def _processor_seconds(pid: int) -> float:
    """Return the processor time of a process, including system calls."""
    # Compute the clock id as clock_getcpuclockid(3) does.  The times in /proc are accurate only to 10 ms.
    return time.clock_gettime(~pid << 3 | 2)


ROWS: dict[str, Callable[[Progress], Iterator[BenchRow]]] = {"jacobi": _jacobi}


# -- in the workers --------------------------------------------------------------------------------------


def _grids(node: Any, name: str, model: str, size: int) -> list[Any]:
    return [node.array(f"{name} {which}", (size, size), consistency=model) for which in ("a", "b")]


def _prepare(node: Any, name: str, model: str, size: int) -> None:
    first, last = halo.block(size, node.rank, node.size)
    low, high = first - (node.rank == 0), last + (node.rank == node.size - 1)
    for grid in _grids(node, name, model, size):
        halo.start(grid[low:high], low, size)
    node.barrier()


def _sweep(node: Any, name: str, model: str, size: int, sweeps: int) -> float:
    old, new = _grids(node, name, model, size)
    first, last = halo.block(size, node.rank, node.size)
    node.barrier()
    started = time.perf_counter()
    for _ in range(sweeps):
        halo.sweep(old, new, first, last)
        node.barrier()
        old, new = new, old
    return time.perf_counter() - started


def _total(node: Any, name: str, model: str, size: int, sweeps: int) -> float:
    first, last = halo.block(size, node.rank, node.size)
    return float(_grids(node, name, model, size)[sweeps % 2][first:last].sum())


def _destroy(node: Any, name: str) -> None:
    for which in ("a", "b"):
        node.destroy(f"{name} {which}")
