"""Benchmarks of starting up: a worker, a worker with its manager, and a whole job on one or two hosts.

A worker's time runs from before its first import to after its first store, so it includes the baseline, which
is ``import numpy`` in another new interpreter.

Open MPI starts the job on two simulated hosts.  Its baseline is the same command with a program that only
imports numpy.  Both times include the end of the job.
"""

import os
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from dsm.bench.harness.processes import on_processors, output_of
from dsm.bench.harness.rows import BenchRow, Progress, combine, placements, rounds
from dsm.errors import DSMError
from dsm.system.processes.interpreter import module_command
from dsm.system.processes.manager_process import manager_environment
from dsm.testing import Cluster
from dsm.testing.hosts import Hosts
from dsm.testing.network import why_not

_TIMED = "import time; start = time.perf_counter(); {}; print((time.perf_counter() - start) * 1000)"
_WORKER = _TIMED.format("import numpy, dsm; dsm.attach().array(None, 1)[0] = 1")
_NUMPY = _TIMED.format("import numpy")
_TIMEOUT_S = 60

_WORKERS = 64
_RANK = "import numpy, dsm; node = dsm.attach(); node.barrier(); assert len(node.nodes) == 2"
_MPIRUN_TIMEOUT_S = 120


def _run(command: list[str], environment: dict[str, str], cpus: set[int] | None) -> tuple[float, float]:
    """Return the milliseconds that a program reports, and those from its start to its exit."""
    with on_processors(cpus):
        start = time.perf_counter()
        output = output_of(command, environment, _TIMEOUT_S)
        elapsed = time.perf_counter() - start
    return float(output.split()[-1]), elapsed * 1000


def _start(progress: Progress) -> Iterator[BenchRow]:
    with tempfile.TemporaryDirectory(prefix="dsm-bench-") as directory:
        script = Path(directory, "first_store.py")
        script.write_text(_WORKER)
        worker, numpy = [sys.executable, str(script)], [sys.executable, "-P", "-c", _NUMPY]
        job = module_command("dsm", "run", "-n", "1", str(script))
        plain = manager_environment()
        plain.pop("DSM_PRIVATE", None)
        if plain.pop("PYTHONDONTWRITEBYTECODE", None):  # an installed package has its bytecode
            plain.setdefault("PYTHONPYCACHEPREFIX", directory)
            _run(job, plain, None)
        for placement, cpus in placements():
            imports, processes, joined, alone, jobs = [], [], [], [], []
            with Cluster(nodes=1, workers=0, cpus=cpus) as cluster:
                for _ in rounds(f"start, {placement}", progress):
                    imported, exited = _run(numpy, plain, cpus)
                    imports.append(imported)
                    processes.append(exited)
                    joined.append(_run(worker, plain | {"DSM_NODE": cluster.managers[0].socket}, cpus)[0])
                    alone.append(_run(worker, plain | {"DSM_PRIVATE": "1"}, cpus)[0])
                    jobs.append(_run(job, plain, cpus)[1])
            for name, values, bases, target in (
                ("start of a worker", joined, imports, 2.0),
                ("start of a worker and its manager", alone, imports, 2.0),
                ("dsm run -n 1, until it exits", jobs, processes, None),
            ):
                yield combine(name, "ms", values, bases, target=target, placement=placement, fabric="none")


def _find(program: str) -> str:
    path = os.pathsep.join([os.path.dirname(sys.executable), *os.get_exec_path()])
    return shutil.which(program, path=path) or ""


def missing_hosts() -> str:
    """Return why the row `start-hosts` cannot be measured; empty if it can."""
    return why_not() or ("" if _find("prted") else "Open MPI 5 is not installed. Install dsm[bench]")


def _seconds(hosts: Hosts, workers: int, program: str) -> float:
    command = [
        *hosts.command(0), _find("mpirun"), "--allow-run-as-root", "--timeout", str(_MPIRUN_TIMEOUT_S),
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
    output_of(command, environment, None)
    return time.perf_counter() - start


def _start_on_hosts(progress: Progress) -> Iterator[BenchRow]:
    if reason := missing_hosts():
        raise DSMError(f"cannot start a job on two hosts: {reason}")
    values, baselines = [], []
    with Hosts(2) as hosts:
        _seconds(hosts, 2, _RANK)  # fills the caches
        for _ in rounds("start on two hosts", progress, 2):
            baselines.append(_seconds(hosts, _WORKERS, "import numpy"))
            values.append(_seconds(hosts, _WORKERS, _RANK))
    yield combine(
        f"mpirun, {_WORKERS} workers on two hosts", "s", values, baselines, target=1.5, fabric="tcp veth"
    )


ROWS = {"start": _start, "start-hosts": _start_on_hosts}
