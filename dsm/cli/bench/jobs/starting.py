"""Benchmarks of starting up: a worker, a worker with its manager, and a whole job.

A worker's time runs from before its first import to after its first store, so it includes the baseline, which
is ``import numpy`` in another new interpreter.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from dsm.cli.bench.harness.rows import BenchRow, Progress, combine, placements, rounds
from dsm.cli.bench.harness.servers import on_processors
from dsm.errors import DSMError
from dsm.system.processes.interpreter import module_command
from dsm.system.processes.manager_process import manager_environment
from dsm.testing import Cluster

_TIMED = "import time; start = time.perf_counter(); {}; print((time.perf_counter() - start) * 1000)"
_WORKER = _TIMED.format("import numpy, dsm; dsm.attach().array(None, 1)[0] = 1")
_NUMPY = _TIMED.format("import numpy")
_TIMEOUT_S = 60


def _run(command: list[str], environment: dict[str, str], cpus: set[int] | None) -> tuple[float, float]:
    """Return the milliseconds that a program reports, and those from its start to its exit."""
    with on_processors(cpus):
        start = time.perf_counter()
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=_TIMEOUT_S)
        elapsed = time.perf_counter() - start
    if done.returncode:
        raise DSMError(f"the measured program failed with status {done.returncode}:\n{done.stderr}")
    return float(done.stdout.split()[-1]), elapsed * 1000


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
            for name, values, baselines, target in (
                ("start of a worker", joined, imports, 2.0),
                ("start of a worker and its manager", alone, imports, 2.0),
                ("dsm run -n 1, until it exits", jobs, processes, None),
            ):
                yield combine(
                    name, "ms", values, baselines, target=target, placement=placement, fabric="none"
                )


ROWS = {"start": _start}
