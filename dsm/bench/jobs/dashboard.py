"""The `dashboard` benchmark: what it costs a job to be watched.

A client sends the requests of an open page.  The first row compares the job's speed with and without it.
Noise can hide an effect this small, so the second row measures the processor time that watching takes.
"""

import contextlib
import http.client
import json
import os
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import SplitResult, urlsplit

from dsm.bench.harness.rows import BenchRow, Progress, combine, rounds
from dsm.bench.kernels.steady import grid_rows, inner_rows, sweep
from dsm.errors import UsageError
from dsm.system.processes.interpreter import module_command, search_path
from dsm.testing import Cluster

_SIZE = 1024
#: Each measurement covers this many updates of the page.
_UPDATES = 2
_INTERVAL_S = 2.0


def _dashboard(progress: Progress) -> Iterator[BenchRow]:
    results = []
    for _ in rounds("dashboard", progress):
        # Each round needs a new cluster, because workers keep sampling for a while after the last request.
        with Cluster(nodes=2) as cluster:
            command = module_command(
                "dsm", "dashboard", cluster.managers[0].socket, "--listen", "127.0.0.1:0"
            )
            environment = dict(os.environ, PYTHONPATH=search_path())
            with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment) as server:
                try:
                    results.append(_round(cluster, server))
                finally:
                    server.terminate()
    alone, watched, shares = zip(*results, strict=True)
    yield combine("dashboard, Jacobi sweep", "ms", watched, alone, target=1.01)
    yield BenchRow("dashboard, processor time", sorted(shares)[len(shares) // 2], "% of a core", target=1)


ROWS = {"dashboard": _dashboard}


def _round(cluster: Cluster, server: subprocess.Popen[str]) -> tuple[float, float, float]:
    """Return the time of a sweep alone and watched, and the percentage of a core that watching takes."""
    line = server.stdout.readline() if server.stdout else ""
    if not line:
        raise UsageError("`dsm dashboard` did not start; see its message above")
    address = urlsplit(line.split()[-1])
    cluster.all(_sweeps, 20)
    count = round(1000 * _UPDATES * _INTERVAL_S / max(cluster.all(_sweeps, 100)))
    alone = max(cluster.all(_sweeps, count))
    running = [worker.start(_sweeps, count) for worker in cluster.workers]
    _watch(address)
    watched = max(each.result() for each in running)
    pids = [server.pid, *(manager.pid for manager in cluster.managers)]
    used, began = _processor_ns(pids), time.monotonic_ns()
    _watch(address)
    return alone, watched, 100 * (_processor_ns(pids) - used) / (time.monotonic_ns() - began)


def _watch(address: SplitResult) -> None:
    with contextlib.closing(http.client.HTTPConnection(address.netloc, timeout=30)) as connection:
        for _ in range(_UPDATES):
            connection.request("GET", f"/api/cluster?{address.query}")
            for region in json.load(connection.getresponse())["regions"]:
                connection.request("GET", f"/api/map?region={region['region']}&cells=2048&{address.query}")
                connection.getresponse().read()
            time.sleep(_INTERVAL_S)


def _processor_ns(pids: list[int]) -> int:
    threads = (path for pid in pids for path in Path(f"/proc/{pid}/task").glob("*/schedstat"))
    return sum(int(path.read_text().split()[0]) for path in threads)


def _sweeps(node: Any, count: int) -> float:
    """Run in the workers; return the mean time of a sweep in milliseconds."""
    old, new = (node.array(name, (_SIZE, _SIZE), "f8", consistency="release") for name in ("old", "new"))
    first, last = inner_rows(_SIZE, node.rank, node.size)
    old[first:last] = grid_rows(first, last, _SIZE)
    node.barrier()
    began = time.perf_counter()
    for _ in range(count):
        sweep(old, new, first, last)
        node.barrier()
        old, new = new, old
    return 1000 * (time.perf_counter() - began) / count
