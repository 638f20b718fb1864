"""``dsm bench``: measure dsm on this machine and compare it with the best possible result.

Absolute times mean little on shared machines, so every row has a baseline (its *floor*) that is measured in
the same run.

============  ========================================================================================
`basic`       single operations: scans, locks, barriers, atomics, local access, metadata
`faults`      cold page faults, also while all processors compute
`steps`       the time, system calls and copies of each step of a fault
`topology`    a C program with dsm's processes and sockets, but no protocol
`compiler`    compiles the C files of the previous two
`access`      column walks, dense and sparse random access, stores after a prefetch
`indices`     a fancy index of scattered remote rows, against one fault for each row; alternating pages
`locks`       a lock handed between nodes; a lock within a node, against multiprocessing
`files`       system calls on shared memory
`release`     release consistency: false sharing, releases of many pages, filling a remote array
`kernels`     ten patterns of sharing as whole programs, against MPI
`columns`     workers that write their own columns of one matrix, two nodes against one
`turns`       workers that update the same pages at the same time, two nodes against one
`replicas`    releases and Jacobi's method with one backup, against none
`watched`     a simulation that another node reads
`dashboard`   a job while the dashboard watches it
`memory`      blocks of a heap, and leases over the network, against Redis
`limited`     scans above and below a memory limit, against no limit
`spill`       an array on disk, against numpy.memmap
`npyfiles`    `node.save` and `node.load`, against numpy
`pages`       versioned pages, against Redis
`servers`     starts the servers for the previous two
`objects`     a one-sided get, against a TCP stream
`direct`      copies between the frames of nodes on one host; all other rows use TCP
`encryption`  faults and a scan with TLS
`starting`    the start of a worker, against the import of numpy
`hosts`       the start of 64 workers on two simulated hosts, against the import of numpy
`programs`    the examples on several nodes, each run under `tally`
`barriers`    a barrier within one node, against multiprocessing
`rows`        combines repeated measurements into a row, and prints rows
`noise`       detects other work on the machine
`floors`      what the machine can do without dsm
============  ========================================================================================
"""

from __future__ import annotations

import argparse
import importlib
import os
import signal
import sys
from functools import partial
from pathlib import Path

__all__ = ["add_arguments", "run"]

_KERNELS = [
    "stencil",
    "cg",
    "pagerank",
    "gradient",
    "pipeline",
    "transpose",
    "buckets",
    "tasks",
    "embedding",
    "lu",
]
#: Each row, and the module that has it in its ``ROWS``.
ROWS = {
    **dict.fromkeys(("hit", "scan", "contended", "barrier", "atomic", "metadata"), "basic"),
    **dict.fromkeys(("lock", "local"), "locks"),
    **dict.fromkeys(("fault", "fault --write", "busy"), "faults"),
    "local-barrier": "barriers",
    "steps": "steps",
    "topology": "topology",
    **dict.fromkeys(("strides", "random"), "access"),
    **dict.fromkeys(("save", "syscalls"), "files"),
    **dict.fromkeys(("npy-save", "npy-load"), "npyfiles"),
    **dict.fromkeys(_KERNELS, "kernels.rows"),
    "columns": "columns",
    "turns": "turns",
    **dict.fromkeys(("indices", "maps"), "indices"),
    **dict.fromkeys(("sharing", "dirty", "fill"), "release"),
    "replicas": "replicas",
    "watched": "watched",
    "dashboard": "dashboard",
    "pages": "pages",
    "get": "objects",
    "direct": "direct",
    "tls": "encryption",
    "limit": "limited",
    "spill": "spill",
    "start": "starting",
    "start-hosts": "hosts",
    **dict.fromkeys(("blocks", "leases", "clients"), "memory"),
    **dict.fromkeys(("kmeans", "tsp", "matmul", "sort", "placement"), "programs"),
}
#: Names for several rows.
GROUPS = {
    "basic": ["hit", "fault", "fault --write", "scan", "lock", "barrier", "atomic", "metadata"],
    "goals": ["fault", "busy", "lock", "barrier", "stencil", "columns", "start"],
    "kernels": _KERNELS,
    "release": ["stencil", "columns", "sharing", "dirty", "fill"],
    "memory": ["blocks", "leases", "clients", "npy-save", "npy-load", "limit", "spill"],
    "programs": ["kmeans", "tsp", "matmul", "sort"],
    "all": [row for row in ROWS if row != "start-hosts" or os.geteuid() == 0],  # namespaces need root
}
#: Other names for rows.
_ALIASES = {"jacobi": "stencil"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the options."""
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.epilog = "example:\n  dsm bench fault lock --json rows.json"
    parser.add_argument(
        "rows",
        nargs="*",
        metavar="ROW",
        help=f"rows or groups of rows (default: basic). Groups: {', '.join(GROUPS)}. Rows: {_row_names()}",
    )
    parser.add_argument("--write", action="store_true", help="measure only write faults (with fault)")
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the rows to FILE")


def _row_names() -> str:
    return ", ".join(row for row in ROWS if row != "fault --write")


def _expand(name: str, write: bool) -> list[str]:
    """Expand a name into row names.  Unless `write` is set, `fault` covers both read and write faults."""
    if name == "fault":
        return ["fault --write"] if write else ["fault", "fault --write"]
    return GROUPS.get(name, [name])


def _can_write(file: Path) -> bool:
    if os.path.exists(file):
        return not os.path.isdir(file) and os.access(file, os.W_OK)
    return os.path.isdir(file.parent) and os.access(file.parent, os.W_OK | os.X_OK)


def run(options: argparse.Namespace) -> int:
    """Measure and print the rows; return the exit status."""
    asked = [_ALIASES.get(name, name) for name in options.rows or ["basic"]]
    unknown = [name for name in asked if name not in GROUPS and name not in ROWS]
    if unknown:
        print(
            f"dsm bench: unknown row {unknown[0]!r}. The groups are {', '.join(GROUPS)}; the rows are "
            f"{_row_names()}",
            file=sys.stderr,
        )
        return 2
    if options.json is not None and not _can_write(options.json):
        print(f"dsm bench: cannot write {options.json}: name a file in a writable directory", file=sys.stderr)
        return 2
    names = list(dict.fromkeys(row for name in asked for row in _expand(name, options.write)))

    from subprocess import TimeoutExpired
    from unittest.mock import patch

    import msgspec

    from dsm.bench.noise import notice, other_load
    from dsm.bench.rows import BenchRow, format_table
    from dsm.errors import DSMError

    rows: list[BenchRow] = []
    status = 0
    loads = [other_load()]
    for number, name in enumerate(names, 1):
        position = f"[{number}/{len(names)}] "
        if len(names) > 1 and not sys.stderr.isatty():
            print(position + name, file=sys.stderr, flush=True)
        measure = importlib.import_module(f"dsm.bench.{ROWS[name]}").ROWS[name]
        try:
            # The floors use TCP too, and some rows share pages on purpose.
            with patch.dict(os.environ, DSM_DIRECT_COPY="off", DSM_HINTS="off"):
                rows.extend(measure(partial(_show_progress, position=position)))
        except (DSMError, TimeoutExpired) as error:
            _show_progress("")
            print(f"dsm bench: {name}: {error}", file=sys.stderr)
            status = 1
        except KeyboardInterrupt:
            _show_progress("")
            print(f"dsm bench: interrupted during {name}", file=sys.stderr)
            names, status = names[:number], 128 + signal.SIGINT
            break
        loads.append(other_load())
    _show_progress("")
    if rows:
        print(format_table(rows))
        around = {name: max(loads[number : number + 2]) for number, name in enumerate(names)}
        if warning := notice(around, len(os.sched_getaffinity(0))):
            print(f"\n{warning}")
    if options.json is not None:
        options.json.write_bytes(msgspec.json.format(msgspec.json.encode(rows)) + b"\n")
        print(f"written to {options.json}")
    return status


def _show_progress(text: str, position: str = "") -> None:
    if sys.stderr.isatty():
        print(f"\r\033[K{position}{text}", end="", file=sys.stderr, flush=True)
