"""Benchmarks of whole programs: runs the examples with different node counts and page placements.

An example runs under `dsm.bench.harness.tally`, which reports its time and the messages of its node, from
the first array to the last barrier.  The baseline is the same program on plain numpy arrays in one process.
"""

import os
import statistics
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

import msgspec

from dsm import _DATA_ROOT
from dsm.bench.harness.processes import output_of
from dsm.bench.harness.rows import BenchRow, Progress, combine, rounds
from dsm.bench.harness.tally import Cost
from dsm.errors import DSMError, UsageError
from dsm.system.processes.interpreter import module_command, search_path

#: The options with which an example is measured.
OPTIONS: dict[str, tuple[str, ...]] = {
    "kmeans": ("--points", "20000", "--rounds", "10"),
    "tsp": ("--cities", "40"),
    "matmul": ("--size", "2048"),
    "sort": ("--keys", "4000000"),
}
#: Examples for the row `placement`.
PLACED: dict[str, tuple[str, ...]] = {
    **OPTIONS,
    "jacobi": ("--size", "1024", "--sweeps", "50"),
    "terrain": ("--size", "1024", "--sweeps", "20", "--output", os.devnull),
}
#: These examples do a varying amount of work, so they are compared by their time per task.
_SEARCHES = ("tsp",)
_PLACEMENTS = ("block", "cyclic", "0")
_NODES = (1, 2, 4)
_WORKERS = 4
#: Number of rounds for each node count.  It is small because each round has to start new jobs.
_ROUNDS = 3
_TIMEOUT_S = 180.0


class ProgramRun(msgspec.Struct, frozen=True):
    """The duration of a run (per task, if the program counts tasks) and the total traffic between nodes."""

    seconds: float
    messages: int = 0
    bytes: int = 0


def _program(name: str, progress: Progress) -> Iterator[BenchRow]:
    """Run an example with each node count, under sequential and under release consistency."""
    options = OPTIONS[name]
    for nodes in _NODES:
        runs: dict[str, list[ProgramRun]] = {"sequential": [], "release": []}
        baselines = []
        for _ in rounds(f"{name} on {nodes} nodes", progress, _ROUNDS):
            baselines.append(_run_plain(name, options))
            for model, done in runs.items():
                done.append(_run_shared(name, options, nodes, model))
        for model, done in runs.items():
            yield _row(f"{_label(name)}, {nodes} nodes, {model}", done, baselines)


def _placement(progress: Progress) -> Iterator[BenchRow]:
    """Compare the default placement of each example with the best one, under release consistency.

    Use the fastest round of each placement, because medians are too noisy to identify the best placement.
    """
    for name, options in PLACED.items():
        runs: dict[str | None, list[ProgramRun]] = {home: [] for home in (None, *_PLACEMENTS)}
        for _ in rounds(f"placement of {name}", progress):
            for home, done in runs.items():
                done.append(_run_shared(name, options, 2, "release", home))
        times = {home: min(run.seconds for run in done) * 1000 for home, done in runs.items()}
        best = min(_PLACEMENTS, key=times.__getitem__)
        other = f"node {best}" if best.isdecimal() else best
        row = _row(f"placement: {_label(name)}, default against {other}", runs[None], runs[best], 1.1)
        value, baseline = times[None], times[best]
        yield msgspec.structs.replace(
            row, value=value, baseline=baseline, ratio=value / baseline, ratio_range=None
        )


def _label(name: str) -> str:
    return f"{name} (a task)" if name in _SEARCHES else name


def _row(
    name: str, runs: list[ProgramRun], baselines: list[ProgramRun], target: float | None = None
) -> BenchRow:
    values, bases = ([run.seconds * 1000 for run in each] for each in (runs, baselines))
    messages = round(statistics.median(run.messages for run in runs))
    nbytes = round(statistics.median(run.bytes for run in runs))
    return combine(name, "ms", values, bases, target=target, messages=messages, bytes=nbytes)


def _run_shared(
    name: str, options: Sequence[str], nodes: int, model: str, home: str | None = None
) -> ProgramRun:
    launcher = ["run", "-n", str(_WORKERS), "--nodes", str(nodes), "-m", "dsm.bench.harness.tally"]
    placed = [] if home is None else ["--home", home]
    program = [find_example(name), *options, "--consistency", model]
    costs = _run(module_command("dsm", *launcher, *placed, *program))
    # The workers of a node share its counters, so the highest count is the most complete one.
    by_node = {cost.node: cost for cost in sorted(costs, key=lambda cost: cost.messages)}.values()
    messages, sent = sum(cost.messages for cost in by_node), sum(cost.bytes for cost in by_node)
    return ProgramRun(_seconds(name, costs), messages, sent)


def _run_plain(name: str, options: Sequence[str]) -> ProgramRun:
    costs = _run(module_command("dsm.bench.harness.tally", "--plain", find_example(name), *options))
    return ProgramRun(_seconds(name, costs))


def _seconds(name: str, costs: list[Cost]) -> float:
    """Return the time that the program printed, divided by the number of tasks if it counts them."""
    for cost in costs:
        if cost.seconds is not None:
            return cost.seconds / max(1, cost.tasks)
    raise DSMError(f"the example {name} did not print how long it took")


def find_example(name: str) -> str:
    """Return the path of an example, searching in this installation and then in the current directory.

    Raises
    ------
    UsageError
        The example does not exist.
    """
    for folder in (_DATA_ROOT, os.getcwd()):
        file = Path(folder, "examples", f"{name}.py")
        if file.exists():
            return str(file)
    raise UsageError(f"cannot measure the example {name}: examples/{name}.py is missing. Reinstall dsm")


def _run(command: list[str]) -> list[Cost]:
    # PYTHONSAFEPATH does for the workers that `dsm run` starts what -P does for this command.
    output = output_of(command, dict(os.environ, PYTHONPATH=search_path(), PYTHONSAFEPATH="1"), _TIMEOUT_S)
    return [msgspec.json.decode(line, type=Cost) for line in output.splitlines()]


ROWS = {
    **{name: partial(_program, name) for name in OPTIONS},
    "placement": _placement,
}
