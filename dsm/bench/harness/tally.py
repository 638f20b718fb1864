"""Run a program as one worker and print what it cost, as one line of JSON (`Cost`).

    dsm run -n 4 --nodes 2 -m dsm.bench.harness.tally FILE arguments…       # shared
    python -m dsm.bench.harness.tally --plain FILE arguments…               # on plain numpy arrays

Only the program knows where its work begins, so the first duration that it prints ("… s") is used as its run
time.  The rest of its output is dropped.
"""

from __future__ import annotations

import argparse
import contextlib
import io
import re
import runpy
import sys
from typing import Any

import msgspec
import numpy as np
import numpy.typing as npt

import dsm
from dsm.worker.statistics import Statistics

_SECONDS = re.compile(r"^(\d+\.\d+) s\b", re.MULTILINE)
_TASKS = re.compile(r"tasks of each worker: \[([\d, ]+)\]")


class Cost(msgspec.Struct, frozen=True):
    """The run time and network traffic of a program.

    Attributes
    ----------
    node : int
        The number of the worker's node.
    seconds : float or None
        The time that the program printed; only one worker prints it.
    tasks : int
        The total number of tasks that the program reported, or 0.
    messages, bytes : int
        The traffic that this node sent to other nodes, on behalf of all its workers.
    """

    node: int
    seconds: float | None
    tasks: int = 0
    messages: int = 0
    bytes: int = 0


class PlainNode:
    """Stands in for `dsm.Node` in a single-worker program, with plain numpy arrays."""

    rank, size, node_id, nodes = 0, 1, 0, (0,)

    def array(self, name: str, shape: Any, dtype: npt.DTypeLike = "f8", **options: Any) -> Any:
        """Return an array of zeros."""
        return np.zeros(shape, dtype)

    def barrier(self, name: str | None = None, parties: int = 1) -> None:
        """Return immediately."""

    def lock(self, name: str) -> contextlib.AbstractContextManager[None]:
        """Return a dummy lock, since there are no other workers."""
        return contextlib.nullcontext()

    def part(self, array: Any) -> slice:
        """Return a slice of all rows."""
        return slice(0, len(array))

    def allreduce(self, value: Any) -> Any:
        """Return the only worker's value."""
        return value

    def allgather(self, obj: Any) -> list[Any]:
        """Return a list of the only worker's object."""
        return [obj]

    def prefetch(self, array: Any, write: bool = False) -> None:
        """Do nothing: the array is local."""

    def statistics(self) -> Statistics:
        """Return statistics in which every counter is zero."""
        return Statistics()


def _place_arrays(home: str | int) -> None:
    """Override the `home` option of every array that the program creates."""
    array = dsm.Node.array

    def placed(node: dsm.Node, *arguments: Any, **options: Any) -> Any:
        return array(node, *arguments, **{**options, "home": home})

    setattr(dsm.Node, "array", placed)  # noqa: B010


def main() -> None:
    """Run the program and print its cost."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--plain", action="store_true")
    parser.add_argument("--home", default=None)
    parser.add_argument("program")
    parser.add_argument("arguments", nargs=argparse.REMAINDER)
    options = parser.parse_args()
    if options.plain:
        dsm.attach = lambda **options: PlainNode()  # type: ignore[assignment]
    elif options.home is not None:
        _place_arrays(int(options.home) if options.home.isdecimal() else options.home)
    sys.argv = [options.program, *options.arguments]
    output = io.StringIO()
    with contextlib.redirect_stdout(output):
        runpy.run_path(options.program, run_name="__main__")
    time, tasks = _SECONDS.search(output.getvalue()), _TASKS.search(output.getvalue())
    seconds = None if time is None else float(time[1])
    count = 0 if tasks is None else sum(map(int, tasks[1].split(",")))
    node = dsm.attach()
    node.barrier("tally", parties=node.size)
    counters = node.statistics()
    cost = Cost(node.node_id, seconds, count, counters.messages_out, counters.message_bytes_out)
    print(msgspec.json.encode(cost).decode())


if __name__ == "__main__":
    main()
