"""The ``dsm bench`` command.  This module parses its options; `dsm.bench.runner` measures the rows."""

import argparse
import os
import sys
from pathlib import Path

from dsm.base.parsers import spelled
from dsm.bench import GROUPS, KERNEL_ROWS, ROWS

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


def _refusal(names: list[str], nodes: int, json: Path | None) -> str | None:
    """Return why these rows cannot be measured with these options; None if they can."""
    if unknown := [name for name in names if name not in ROWS]:
        return f"unknown row {unknown[0]!r}. The groups are {', '.join(GROUPS)}; the rows are {_row_names()}"
    if json is not None and not _can_write(json):
        return f"cannot write {json}: name a file in a writable directory"
    if not 2 <= nodes <= _MAX_NODES:
        return f"--nodes is {nodes}: pass a number from 2 to {_MAX_NODES}"
    others = [name for name in names if name not in KERNEL_ROWS]
    if nodes != 2 and others:
        return (
            f"cannot run {others[0]!r} on {nodes} nodes: --nodes applies only to the kernels. Omit --nodes, "
            f"or run `dsm bench kernels --nodes {nodes}`"
        )
    return None


def run(options: argparse.Namespace) -> int:
    """Measure and print the rows; return the exit status."""
    asked = [spelled(name, [*GROUPS, *ROWS]) for name in options.rows or ["basic"]]
    names = list(dict.fromkeys(row for name in asked for row in _expand(name, options.write)))
    if refusal := _refusal(names, options.nodes, options.json):
        print(f"dsm bench: {refusal}", file=sys.stderr)
        return 2
    from dsm.bench.runner import run_rows  # --help and usage errors need no numpy

    return run_rows(names, options.nodes, options.json)
