"""Runs ranks with dsm or with Open MPI, in the same way: over TCP on loopback.

Each rank has its own node.  Ranks are bound to processors, unless there are too few for all of them.
"""

import importlib.util
import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

from dsm.bench.harness.processes import result_of
from dsm.system.processes import cpu_binding
from dsm.system.processes.interpreter import module_command
from dsm.testing import Cluster

#: Ranks may share processors, so a run's timeout grows with their number.
_TIMEOUT_PER_RANK_S = 60.0
#: For both versions.  By default, chance decides whether malloc returns numpy's temporary arrays to the
#: system after each step, and faulting them in again can double the time.  These limits make it keep them.
STEADY_ENVIRONMENT = {
    "MALLOC_TRIM_THRESHOLD_": str(2_000_000_000),
    "MALLOC_MMAP_THRESHOLD_": str(32 << 20),
    "MALLOC_TOP_PAD_": str(64 << 20),
    "OMP_NUM_THREADS": "1",
    "OPENBLAS_NUM_THREADS": "1",
}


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


def run_with_dsm(function: Callable[..., Any], *arguments: Any, ranks: int = 2) -> Any:
    """Return rank 0's result.  The cluster is new, so its managers have learned nothing from earlier runs."""
    with mock.patch.dict(os.environ, STEADY_ENVIRONMENT), Cluster(nodes=ranks) as cluster:
        dealt = [range(rank, rank + 1) for rank in range(ranks)]
        shares = cpu_binding.deal_processors(cpu_binding.usable_processors(), dealt)
        for node, processors in shares.items():  # as under `dsm run`
            cpu_binding.bind(cluster.managers[node].pid, processors)
            cpu_binding.bind(cluster.workers[node].pid, processors)
        return cluster.all(function, *arguments, timeout=ranks * _TIMEOUT_PER_RANK_S)[0]


def launcher(mpirun: str, ranks: int) -> list[str]:
    """Return the words that make Open MPI run a command."""
    fabric = ["--mca", "pml", "ob1", "--mca", "btl", "tcp,self", "--mca", "btl_tcp_if_include", "lo"]
    placement = ["--oversubscribe", "-n", str(ranks)]
    if ranks > len(cpu_binding.usable_processors()):
        # Open MPI counts all cores of the machine.  A rank that spins on a shared one delays the others.
        placement += ["--bind-to", "none", "--mca", "mpi_yield_when_idle", "1"]
    root = ["--allow-run-as-root"] if os.geteuid() == 0 else []
    return [mpirun, *root, *fabric, *placement]


def run_with_mpi(mpirun: str, module: str, *arguments: object, ranks: int = 2) -> Any:
    """Run a module, and return its last line of output, which must be JSON."""
    command = [*launcher(mpirun, ranks), *module_command(module, *map(str, arguments))]
    return result_of(command, ranks * _TIMEOUT_PER_RANK_S, **STEADY_ENVIRONMENT)
