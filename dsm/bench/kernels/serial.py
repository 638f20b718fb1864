"""Three kernels as serial programs with parallel loops, and a loop that does nothing.

This command starts a job on two nodes, and prints the result of one measurement as JSON::

    python -m dsm.bench.kernels.serial NAME SIZE STEPS
"""

from __future__ import annotations

import sys
import time
import timeit
from collections.abc import Callable
from typing import Any

import msgspec
import numpy as np

from dsm.bench.kernels.running import report_of
from dsm.bench.kernels.steady import BANDWIDTH, grid_rows, noise, sweep, vertices
from dsm.bench.kernels.trial import Trial
from dsm.starter import start


def _stencil(trial: Trial, node: Any) -> Any:
    (old, new), size = (grids := node.array("grids", (2, trial.size, trial.size))), trial.size
    node.parallel_for(size, lambda r: np.copyto(grids[:, r], grid_rows(r.start, r.stop, size)))
    with trial.timed():
        for _ in trial.each_step():
            node.parallel_for(size - 2, lambda r, a, b: sweep(a, b, r.start + 1, r.stop + 1), old, new)
            old, new = new, old
    return old[1:-1]


def _cg(trial: Trial, node: Any) -> Any:
    padded, size = node.array("direction", trial.size + 2 * BANDWIDTH), trial.size
    solution, residual, image = node.array("vectors", (3, size), align="rows")
    direction = padded[BANDWIDTH:-BANDWIDTH]

    def begin(rows: slice) -> None:
        direction[rows] = residual[rows] = noise(1, size)[rows]

    def multiply(rows: slice) -> Any:
        near = [padded[BANDWIDTH + by :][rows] for by in (-1, 1, -BANDWIDTH, BANDWIDTH)]
        np.subtract(4.01 * direction[rows] - near[0] - near[1] - near[2], near[3], out=image[rows])
        return direction[rows] @ image[rows]

    def advance(rows: slice, length: float) -> Any:
        solution[rows] += length * direction[rows]
        residual[rows] -= length * image[rows]
        return residual[rows] @ residual[rows]

    def turn(rows: slice, ratio: float) -> None:
        direction[rows] = residual[rows] + ratio * direction[rows]

    node.parallel_for(image, begin)
    error = sum(node.parallel_for(image, advance, 0.0))
    with trial.timed():
        for _ in trial.each_step():
            length = error / sum(node.parallel_for(image, multiply))
            last_error, error = error, sum(node.parallel_for(image, advance, length))
            node.parallel_for(image, turn, error / last_error)
    return solution @ solution


def _pagerank(trial: Trial, node: Any) -> Any:
    (old, new), size = node.array("scores", (2, trial.size), fill=1), trial.size
    node.parallel_for(size, lambda r: bool(vertices(size, r)))
    with trial.timed():
        for _ in trial.each_step():
            node.parallel_for(size, lambda r, a, b: np.copyto(b[r], vertices(size, r)(a)), old, new)
            old, new = new, old
    return old


SERIAL: dict[str, Callable[[Trial, Any], Any]] = {"stencil": _stencil, "cg": _cg, "pagerank": _pagerank}


def _time_empty_loops(node: Any, calls: int) -> list[float]:
    """Return the microseconds of a barrier, an empty loop, one with a closure, and an item of `map`."""
    a, b = node.array("a", 1000), node.array("b", 1000)

    def time_calls(call: Callable[[], object]) -> float:
        for _ in range(2):  # the first pass warms up
            started = time.perf_counter()
            for _ in range(calls):
                call()
        return (time.perf_counter() - started) / calls * 1e6

    return [
        node.parallel(lambda: time_calls(node.barrier))[0],
        time_calls(lambda: node.parallel_for(1000, lambda rows: None)),
        time_calls(lambda: node.parallel_for(1000, lambda rows: a is b or None)),
        min(timeit.repeat(lambda: node.map(abs, range(calls)), number=1, repeat=2)) / calls * 1e6,
    ]


def main(name: str, size: int, steps: int) -> None:
    """Measure a kernel or, for the name "empty", `steps` empty loops."""
    with start(workers=2, nodes=2) as node:
        if name in SERIAL:
            trial = Trial(size, steps, 0, node.size)
            result: Any = report_of(name, trial, SERIAL[name](trial, node))
        else:
            result = _time_empty_loops(node, steps)
    print(msgspec.json.encode(result).decode())


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
