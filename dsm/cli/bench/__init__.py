"""``dsm bench``: measure dsm on this machine and compare it with the best possible result.

Absolute times mean little on shared machines, so every row has a baseline that is measured in the same run.
"""

from __future__ import annotations

import argparse
import importlib
import os
import signal
import sys
from functools import partial
from pathlib import Path

from dsm.base.parsers import spelled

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
    **dict.fromkeys(("hit", "scan"), "basic"),
    **dict.fromkeys(("contended", "barrier", "atomic"), "synchronization"),
    "metadata": "basic",
    **dict.fromkeys(("lock", "local"), "synchronization"),
    **dict.fromkeys(("fault", "fault --write", "busy"), "faults.latency"),
    "local-barrier": "synchronization",
    "allreduce": "collectives",
    "steps": "faults.steps",
    "topology": "faults.topology",
    **dict.fromkeys(("strides", "random"), "arrays.access"),
    **dict.fromkeys(("save", "syscalls"), "arrays.system_calls"),
    **dict.fromkeys(("npy-save", "npy-load"), "arrays.npy_files"),
    **dict.fromkeys(_KERNELS, "kernels.rows"),
    "columns": "arrays.columns",
    "turns": "arrays.turns",
    "rows": "arrays.rows",
    **dict.fromkeys(("indices", "maps"), "arrays.indices"),
    **dict.fromkeys(("sharing", "dirty", "fill"), "arrays.release"),
    "replicas": "jobs.replicas",
    "watched": "arrays.watched",
    "dashboard": "jobs.dashboard",
    "profile": "jobs.profile",
    "races": "jobs.races",
    "pages": "services.store",
    "get": "services.store",
    "direct": "faults.transports",
    "tls": "faults.transports",
    "limit": "arrays.memory_limit",
    "spill": "arrays.spill",
    "large": "arrays.large",
    "start": "jobs.starting",
    "start-hosts": "jobs.starting",
    **dict.fromkeys(("blocks", "leases", "clients"), "services.memory"),
    **dict.fromkeys(("kmeans", "tsp", "matmul", "sort", "placement"), "jobs.programs"),
}
#: Names for several rows.
GROUPS = {
    "basic": ["hit", "fault", "fault --write", "scan", "lock", "barrier", "atomic", "metadata"],
    "goals": ["fault", "busy", "lock", "barrier", "stencil", "columns", "start"],
    "kernels": _KERNELS,
    "release": ["stencil", "columns", "sharing", "dirty", "fill"],
    "memory": ["blocks", "leases", "clients", "npy-save", "npy-load", "limit", "spill"],
    "programs": ["kmeans", "tsp", "matmul", "sort"],
    # `large` needs 14 GiB of memory, and `start-hosts` needs root for its namespaces.
    "all": [row for row in ROWS if row != "large" and (row != "start-hosts" or os.geteuid() == 0)],
}
#: Other names for rows.
_ALIASES = {"jacobi": "stencil"}
#: All nodes run on this machine, and `buckets` needs more memory with each one.
_MAX_NODES = 64


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the options."""
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.epilog = "examples:\n  dsm bench fault lock --json rows.json\n  dsm bench kernels --nodes 4"
    parser.add_argument(
        "rows",
        nargs="*",
        metavar="ROW",
        help=f"rows or groups of rows (default: basic). Groups: {', '.join(GROUPS)}. Rows: {_row_names()}",
    )
    parser.add_argument("--write", action="store_true", help="measure only write faults (with fault)")
    parser.add_argument(
        "--nodes",
        type=int,
        default=2,
        metavar="N",
        help="run the kernels on N nodes with one worker each, and on N ranks of MPI (default: 2)",
    )
    parser.add_argument("--json", type=_path, metavar="FILE", help="also write the rows to FILE")


def _path(text: str) -> Path:
    return Path(os.path.expanduser(text))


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


def _nodes_error(nodes: int, names: list[str]) -> str | None:
    """Return why these rows cannot run on this number of nodes; None if they can."""
    if not 2 <= nodes <= _MAX_NODES:
        return f"--nodes is {nodes}: pass a number from 2 to {_MAX_NODES}"
    others = [name for name in names if name not in _KERNELS]
    if nodes != 2 and others:
        return (
            f"cannot run {others[0]!r} on {nodes} nodes: --nodes applies only to the kernels. Omit --nodes, "
            f"or run `dsm bench kernels --nodes {nodes}`"
        )
    return None


def run(options: argparse.Namespace) -> int:
    """Measure and print the rows; return the exit status."""
    typed = (spelled(name, [*GROUPS, *ROWS, *_ALIASES]) for name in options.rows or ["basic"])
    asked = [_ALIASES.get(name, name) for name in typed]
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
    if refusal := _nodes_error(options.nodes, names):
        print(f"dsm bench: {refusal}", file=sys.stderr)
        return 2

    from subprocess import TimeoutExpired
    from unittest.mock import patch

    import msgspec

    from dsm.cli.bench.harness.noise import notice, other_load
    from dsm.cli.bench.harness.rows import BenchRow, format_table
    from dsm.cli.bench.kernels.rows import geometric_means
    from dsm.errors import DSMError

    rows: list[BenchRow] = []
    status = 0
    loads = [other_load()]
    for number, name in enumerate(names, 1):
        position = f"[{number}/{len(names)}] "
        if len(names) > 1 and not sys.stderr.isatty():
            print(position + name, file=sys.stderr, flush=True)
        measure = importlib.import_module(f"dsm.cli.bench.{ROWS[name]}").ROWS[name]
        if name in _KERNELS:
            measure = partial(measure, nodes=options.nodes)
        try:
            # The baselines use TCP too, and some rows share pages on purpose.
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
    rows += list(geometric_means(rows, options.nodes))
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
