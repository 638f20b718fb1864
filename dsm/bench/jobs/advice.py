"""The rules of docs/fast-programs.md: each program on four nodes, with and without its rule."""

import math
import time
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

from dsm.bench.harness.rows import BenchRow, Progress, combine, rounds
from dsm.errors import DSMError
from dsm.testing import Cluster

_NODES, _SIDE, _STEPS = 4, 1000, 40

#: ``program(node, follows_rule, side, steps)`` creates the array "a", and works on it.
Program = Callable[[Any, bool, int, int], None]


def _advice(progress: Progress) -> Iterator[BenchRow]:
    """Time each program without its rule.  The baseline follows the rule."""
    with Cluster(nodes=_NODES) as cluster:
        for name, program in _PROGRAMS.items():
            pairs = [_pair(cluster, program) for _ in rounds(f"advice, {name}", progress)]
            slow, fast = zip(*pairs, strict=True)
            yield combine(f"advice, {name}: without the rule", "ms", slow, fast)


def _pair(cluster: Cluster, program: Program) -> tuple[float, float]:
    (slow, slow_sum), (fast, fast_sum) = (
        cluster.all(_run, program, follows, _SIDE, _STEPS)[0] for follows in (False, True)
    )
    if not math.isclose(slow_sum, fast_sum):
        raise DSMError(f"the two versions of {program.__name__} have the sums {slow_sum} and {fast_sum}")
    return slow, fast


ROWS = {"advice": _advice}


# -- in the workers --------------------------------------------------------------------------------------


def _run(node: Any, program: Program, follows: bool, side: int, steps: int) -> tuple[float, float]:
    """Return the program's milliseconds, and on rank 0 the sum of its array."""
    node.barrier()
    start = time.monotonic()
    program(node, follows, side, steps)
    node.barrier()
    milliseconds, total = (time.monotonic() - start) * 1000, 0.0
    if node.rank == 0:
        total = float(node.open("a").sum())
        node.destroy("a")
    return milliseconds, total


def _smooth(node: Any, a: Any, steps: int) -> None:
    """Average neighbours along the first axis of `a`, which the ranks divide."""
    part = node.part(len(a))
    a[part] = np.arange(part.start, part.stop).reshape(-1, *[1] * (a.ndim - 1)) % 7
    low, high = max(part.start, 1), min(part.stop, len(a) - 1)
    for _ in range(steps):
        node.barrier()
        new = (a[low - 1 : high - 1] + a[low + 1 : high + 1]) / 2
        node.barrier()
        a[low:high] = new


def _consistency(node: Any, follows: bool, side: int, steps: int) -> None:
    a = node.array("a", (side // 5, side), consistency="release" if follows else "sequential")
    _smooth(node, a, 10 * steps)


def _axis(node: Any, follows: bool, side: int, steps: int) -> None:
    a = node.array("a", (side, side), consistency="release")
    _smooth(node, a if follows else a.T, steps)


def _components(node: Any, follows: bool, side: int, steps: int) -> None:
    shape = (side // 5, 9, side // 10) if follows else (9, side // 5, side // 10)
    a = node.array("a", shape, consistency="sequential")
    _smooth(node, a if follows else a.transpose(1, 0, 2), 5 * steps)


def _initialization(node: Any, follows: bool, side: int, steps: int) -> None:
    a = node.array("a", (16 * side, side), consistency="release")
    part = node.part(a)
    if follows:
        a[part] = 1
    elif node.rank == 0:
        a[:] = 1
    node.barrier()
    a[part] *= 2


def _reduction(node: Any, follows: bool, side: int, steps: int) -> None:
    a = node.array("a", side, consistency="release")
    samples = np.random.default_rng(node.rank).integers(side, size=(10 * steps, 1000))
    counts, lock = np.zeros(side), node.lock("a")
    for batch in samples:
        if follows:
            counts += np.bincount(batch, minlength=side)
        else:
            with lock:
                a += np.bincount(batch, minlength=side)
    if follows:
        counts = node.allreduce(counts)
        if node.rank == 0:
            a[:] = counts


def _rows(node: Any, follows: bool, side: int, steps: int) -> None:
    a = node.array("a", (100 * side, 64), consistency="release")
    a[node.part(a)] = 0
    for rows in np.random.default_rng(0).integers(len(a) // node.size, size=(steps // 4, side)):
        rows = rows * node.size + node.rank  # no other rank writes to these
        node.barrier()
        if follows:
            node.add_at(a, rows, 1.0)
        else:
            for row in rows:
                a[row] += 1.0


_PROGRAMS: dict[str, Program] = {
    "consistency": _consistency,
    "axis": _axis,
    "components": _components,
    "initialization": _initialization,
    "reduction": _reduction,
    "rows": _rows,
}
