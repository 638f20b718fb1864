"""Benchmark of starting a job on two simulated hosts with Open MPI.

The baseline is the same command with a program that only imports numpy.  Both times include the end of the
job.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator

from dsm.cli.bench.harness.rows import BenchRow, Progress, combine, rounds
from dsm.errors import DSMError
from dsm.system.processes.manager_process import manager_environment
from dsm.testing.hosts import Hosts
from dsm.testing.network import why_not

_WORKERS = 64
_WORKER = "import numpy, dsm; node = dsm.attach(); node.barrier(); assert len(node.nodes) == 2"
_TIMEOUT_S = 120


def _find(program: str) -> str:
    path = os.pathsep.join([os.path.dirname(sys.executable), *os.get_exec_path()])
    return shutil.which(program, path=path) or ""


def missing() -> str:
    """Return why this row cannot be measured; empty if it can."""
    return why_not() or ("" if _find("prted") else "Open MPI 5 is not installed. Install dsm[bench]")


def _seconds(hosts: Hosts, workers: int, program: str) -> float:
    command = [
        *hosts.command(0), _find("mpirun"), "--allow-run-as-root", "--timeout", str(_TIMEOUT_S),
        "--prtemca", "plm_ssh_agent", hosts.remote_shell, "--bind-to", "none",
        "--host", ",".join(f"{name}:{workers // 2}" for name in hosts.names),
        "-x", "OPENBLAS_NUM_THREADS=1",  # spinning threads would inflate the baseline
    ]  # fmt: skip
    if sys.dont_write_bytecode:  # an installed package has its bytecode
        command += ["env", "-u", "PYTHONDONTWRITEBYTECODE", f"PYTHONPYCACHEPREFIX={hosts.home}"]
    command += [sys.executable, "-P", "-c", program]
    environment = manager_environment()
    environment.pop("DSM_PRIVATE", None)
    start = time.perf_counter()
    done = subprocess.run(command, env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    if done.returncode:
        raise DSMError(f"mpirun failed with status {done.returncode}:\n{done.stderr}")
    return time.perf_counter() - start


def _start_on_hosts(progress: Progress) -> Iterator[BenchRow]:
    if reason := missing():
        raise DSMError(f"cannot start a job on two hosts: {reason}")
    values, baselines = [], []
    with Hosts(2) as hosts:
        _seconds(hosts, 2, _WORKER)  # fills the caches
        for _ in rounds("start on two hosts", progress, 2):
            baselines.append(_seconds(hosts, _WORKERS, "import numpy"))
            values.append(_seconds(hosts, _WORKERS, _WORKER))
    yield combine(
        f"mpirun, {_WORKERS} workers on two hosts", "s", values, baselines, target=1.5, fabric="tcp veth"
    )


ROWS = {"start-hosts": _start_on_hosts}
