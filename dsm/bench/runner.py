"""Measures the chosen rows one after another, and prints their table."""

import importlib
import os
import signal
import sys
from functools import partial
from pathlib import Path
from subprocess import TimeoutExpired
from unittest.mock import patch

import msgspec

from dsm.bench import KERNEL_ROWS, ROWS
from dsm.bench.harness import noise
from dsm.bench.harness.rows import BenchRow, format_table
from dsm.bench.kernels.rows import geometric_means
from dsm.errors import DSMError


def run_rows(names: list[str], nodes: int, json: Path | None) -> int:
    """Measure and print the rows; return the exit status.  The kernels run on `nodes` nodes."""
    rows: list[BenchRow] = []
    status = 0
    loads = [noise.other_load()]
    for number, name in enumerate(names, 1):
        position = f"[{number}/{len(names)}] "
        if len(names) > 1 and not sys.stderr.isatty():
            print(position + name, file=sys.stderr, flush=True)
        measure = importlib.import_module(f"dsm.bench.{ROWS[name]}").ROWS[name]
        if name in KERNEL_ROWS:
            measure = partial(measure, nodes=nodes)
        try:
            # The baselines use TCP too, and some rows share pages on purpose.
            with patch.dict(os.environ, DSM_HINTS="off"):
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
        loads.append(noise.other_load())
    _show_progress("")
    rows += list(geometric_means(rows, nodes))
    if rows:
        print(format_table(rows))
        around = {name: max(loads[number : number + 2]) for number, name in enumerate(names)}
        if warning := noise.notice(around, len(os.sched_getaffinity(0))):
            print(f"\n{warning}")
    if json is not None:
        json.write_bytes(msgspec.json.format(msgspec.json.encode(rows)) + b"\n")
        print(f"written to {json}")
    return status


def _show_progress(text: str, position: str = "") -> None:
    if sys.stderr.isatty():
        print(f"\r\033[K{position}{text}", end="", file=sys.stderr, flush=True)
