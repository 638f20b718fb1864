"""Times each kernel on two nodes under both consistency models, against its MPI version in the same round.

The comparison needs mpi4py and Open MPI (the ``bench`` extra); without them the rows have no baseline.
"""

from __future__ import annotations

import importlib.util
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from itertools import product
from pathlib import Path
from statistics import geometric_mean
from unittest import mock

import msgspec

from dsm.cli.bench.harness.processes import output_of
from dsm.cli.bench.harness.rows import BenchRow, Progress, combine, rounds
from dsm.cli.bench.kernels.programs import KERNELS
from dsm.cli.bench.kernels.rewritten import GOAL, MEAN_GOAL
from dsm.cli.bench.kernels.running import KernelRun, run_shared
from dsm.system.processes import cpu_binding
from dsm.system.processes.interpreter import module_command, search_path
from dsm.testing import Cluster

_RANKS = 2
_MODELS = ("sequential", "release")
_TIMEOUT_S = 120.0
#: For both versions.  By default, chance decides whether malloc returns numpy's temporary arrays to the
#: system after each step, and faulting them in again can double the time.  These limits make it keep them.
_ENVIRONMENT = {
    "MALLOC_TRIM_THRESHOLD_": str(2_000_000_000),
    "MALLOC_MMAP_THRESHOLD_": str(32 << 20),
    "MALLOC_TOP_PAD_": str(64 << 20),
    "OMP_NUM_THREADS": "1",
    "OPENBLAS_NUM_THREADS": "1",
}


def _compare(name: str, progress: Progress) -> Iterator[BenchRow]:
    mpirun, missing = find_mpi()
    times: dict[tuple[bool, str], list[float]] = {it: [] for it in product((False, True), _MODELS)}
    baselines = []
    with mock.patch.dict(os.environ, _ENVIRONMENT):
        for _ in rounds(name, progress):
            if mpirun is not None:
                baselines.append(_checked_ms(_run_with_mpi(mpirun, name)))
            for (is_rewritten, model), values in times.items():
                values.append(_checked_ms(_run_with_dsm(name, model, is_rewritten)))
    for model, goal in zip(_MODELS, KERNELS[name].goals, strict=True):
        yield combine(f"{name}, {model}", "ms", times[False, model], baselines, target=goal, missing=missing)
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
    """Use a new cluster, so that a run gains nothing from what the managers learned in the previous one."""
    kernel = KERNELS[name]
    with Cluster(nodes=_RANKS, direct_copy=False) as cluster:
        ranks = [range(rank, rank + 1) for rank in range(_RANKS)]
        shares = cpu_binding.deal_processors(cpu_binding.usable_processors(), ranks)
        for node, processors in shares.items():  # as under `dsm run`
            cpu_binding.bind(cluster.managers[node].pid, processors)
            cpu_binding.bind(cluster.workers[node].pid, processors)
        runs: list[KernelRun] = cluster.all(
            run_shared, name, model, kernel.size, kernel.steps, None, "", is_rewritten, timeout=_TIMEOUT_S
        )
    return runs[0]


def find_mpi() -> tuple[str | None, str]:
    """Return (path of Open MPI's ``mpirun``, ""), or (None, installation advice) if it is unavailable."""
    own = Path(sys.executable).parent / "mpirun"  # installed by dsm[bench]
    mpirun = str(own) if own.exists() else shutil.which("mpirun")
    if importlib.util.find_spec("mpi4py") is None:
        return None, "no baseline: mpi4py is not installed; pip install 'dsm[bench]'"
    if mpirun is None:
        return (
            None,
            "no baseline: there is no mpirun; pip install 'dsm[bench]' or apt-get install openmpi-bin",
        )
    version = subprocess.run([mpirun, "--version"], capture_output=True, text=True, check=False).stdout
    if "Open MPI" not in version:
        return None, f"no baseline: {mpirun} is not Open MPI; pip install 'dsm[bench]'"
    return mpirun, ""


def _run_with_mpi(mpirun: str, name: str) -> KernelRun:
    """Run the MPI version over TCP on loopback, like dsm.  Open MPI binds each rank to a core if it can."""
    fabric = ["--mca", "pml", "ob1", "--mca", "btl", "tcp,self", "--mca", "btl_tcp_if_include", "lo"]
    placement = ["--oversubscribe", "-n", str(_RANKS)]
    root = ["--allow-run-as-root"] if os.geteuid() == 0 else []
    kernel = KERNELS[name]
    program = module_command("dsm.cli.bench.kernels.running", name, str(kernel.size), str(kernel.steps))
    command = [mpirun, *root, *fabric, *placement, *program]
    output = output_of(command, dict(os.environ, PYTHONPATH=search_path()), _TIMEOUT_S)
    return msgspec.json.decode(output.splitlines()[-1], type=KernelRun)


ROWS = {name: partial(_compare, name) for name in KERNELS}
