"""Benchmarks of release consistency: false sharing, releases of many pages, and filling a remote array.

`dsm.bench.kernels` also measures release consistency, using whole programs.
"""

import time
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

from dsm.bench.harness import baselines
from dsm.bench.harness.rows import BenchRow, Progress, combine, placements, rounds
from dsm.testing import Cluster

_TIMEOUT_S = 120.0
_PAGE = 4096

# -- sharing: two nodes increment counters on one page, with a barrier every 100 increments ---------------

_BARRIERS = 5
_INCREMENTS = 100
#: Seconds between two increments: enough for the other node to take the page.
_PAUSE_S = 0.002


def _sharing(progress: Progress) -> Iterator[BenchRow]:
    """Compare the message count and elapsed time under `release` with those under `sequential`."""
    with Cluster(nodes=2) as cluster:
        for pause in (_PAUSE_S, 0.0):
            when = f"an increment every {pause * 1000:g} ms" if pause else "increments at once"
            label = f"sharing: {when}"
            counts: dict[str, list[float]] = {"release": [], "sequential": []}
            times: dict[str, list[float]] = {"release": [], "sequential": []}
            for number in rounds(label, progress):
                for model in counts:
                    name = f"{label} {model} {number}"
                    before = sum(cluster.all(_messages, name, model))  # exclude the setup messages
                    seconds = cluster.all(_count, name, model, _BARRIERS, pause)
                    counts[model].append(sum(cluster.all(_messages, name, model)) - before)
                    times[model].append(max(seconds) * 1000)
            target = 0.05 if pause else None
            yield combine(label, "messages", counts["release"], counts["sequential"], target=target)
            yield combine(f"{label}, time", "ms", times["release"], times["sequential"])


def _messages(node: Any, name: str, model: str) -> int:
    node.array(name, node.size, "i8", consistency=model)
    return int(node.statistics().messages_out)


def _count(node: Any, name: str, model: str, barriers: int, pause: float) -> float:
    counters = node.array(name, node.size, "i8", consistency=model)
    rank = node.rank
    node.barrier()
    started = time.perf_counter()
    for _ in range(barriers):
        for _ in range(_INCREMENTS):
            counters[rank] += 1
            if pause:
                time.sleep(pause)
        node.barrier()
    seconds = time.perf_counter() - started
    if counters.tolist() != [barriers * _INCREMENTS] * node.size:
        raise AssertionError(f"the counters are {counters.tolist()}, not {barriers * _INCREMENTS} each")
    return seconds


# -- dirty: release many pages whose home is the other node ----------------------------------------------

_PAGES = 10_000


def _write_word(pages: Any) -> None:
    # Write at a different offset in each page, as updates to a tree or a table would.
    numbers = np.arange(len(pages))
    pages.view("i8")[numbers, numbers * 37 % (_PAGE // 8)] += 1


def _write_all(pages: Any) -> None:
    pages += 1


def _write_eighth(pages: Any) -> None:
    pages[:, ::8] += 1


_PATTERNS: dict[str, Callable[[Any], None]] = {
    "one word a page": _write_word,
    "every byte": _write_all,
    "every eighth byte": _write_eighth,
}


def _dirty(progress: Progress) -> Iterator[BenchRow]:
    """Time a release for each write pattern, and compare it with copying the pages twice."""
    for placement, cpus in placements():
        values: dict[str, list[float]] = {pattern: [] for pattern in _PATTERNS}
        copies: list[float] = []
        streams: list[float] = []
        with baselines.stream(_PAGES * _PAGE, cpus) as stream_ms, Cluster(nodes=2, cpus=cpus) as cluster:
            home, writer = cluster.workers
            for number in rounds(f"dirty, {placement}", progress):
                for pattern in _PATTERNS:
                    name = f"{pattern} {number}"
                    home.call(_prepare_pages, name, _PAGES)
                    seconds = writer.call(_release, name, _PAGES, pattern, timeout=_TIMEOUT_S)
                    home.call(_check_pages, name, _PAGES, pattern)
                    values[pattern].append(seconds * 1000)
                copies.append(writer.call(_copy_twice, _PAGES) * 1000)
                streams.append(stream_ms())
        for pattern in _PATTERNS:
            name = f"dirty: release of {_PAGES} pages, {pattern}"
            yield combine(name, "ms", values[pattern], copies, target=8.0, placement=placement)
        by_round = list(zip(*values.values(), strict=True))
        slowest, fastest = [max(each) for each in by_round], [min(each) for each in by_round]
        name = "dirty: slowest pattern against fastest"
        yield combine(name, "ms", slowest, fastest, target=2.0, placement=placement)
        name = "dirty: every byte, against one TCP stream of as much"
        yield combine(name, "ms", values["every byte"], streams, placement=placement)


def _pages(node: Any, name: str, pages: int) -> Any:
    return node.array(name, (pages, _PAGE), "u1", consistency="release", home=0)


def _prepare_pages(node: Any, name: str, pages: int) -> None:
    _pages(node, name, pages)[:] = 7
    node.release()


def _release(node: Any, name: str, pages: int, pattern: str) -> float:
    node.acquire()
    array = _pages(node, name, pages)
    node.prefetch(array)
    _PATTERNS[pattern](array)
    started = time.perf_counter()
    node.release()
    return time.perf_counter() - started


def _check_pages(node: Any, name: str, pages: int, pattern: str) -> None:
    node.acquire()
    expected = np.full((pages, _PAGE), 7, "u1")
    _PATTERNS[pattern](expected)
    if not np.array_equal(_pages(node, name, pages), expected):
        raise AssertionError(f"the home's pages are wrong after a release of {pattern!r}")
    node.destroy(name)


def _copy_twice(node: Any, pages: int) -> float:
    source = np.ones((pages, _PAGE), "u1")
    target = np.zeros_like(source)
    started = time.perf_counter()
    for _ in range(2):
        target[:] = source
    return time.perf_counter() - started


# -- fill: write an array whose home is the other node, then wait at a barrier ----------------------------

_FILL_BYTES = 64 << 20
#: Differs from the previous contents (0 or 1) in every byte, so that diffs are as large as the pages.
_FILL_VALUE = np.pi


def _fill(progress: Progress) -> Iterator[BenchRow]:
    """Compare filling a remote array with a TCP stream, for both untouched and previously written pages."""
    cases = [(model, touched) for touched in (False, True) for model in ("release", "sequential")]
    with baselines.stream(_FILL_BYTES, None) as stream_ms, Cluster(nodes=2) as cluster:
        for model, touched in cases:
            label = f"fill, {model}, {'written by its home before' if touched else 'never touched'}"
            values, bases = [], []
            for number in rounds(label, progress):
                name = f"{label} {number}"
                cluster.all(_prepare_array, name, model, _FILL_BYTES, touched)
                seconds = cluster.all(_fill_seconds, name, model, _FILL_BYTES, timeout=_TIMEOUT_S)
                values.append(seconds[1] * 1000)
                bases.append(stream_ms())
                cluster.workers[0].call(_check_array, name, model, _FILL_BYTES)
            yield combine(label, "ms", values, bases, target=4.0 if model == "release" else None)


def _array(node: Any, name: str, model: str, nbytes: int) -> Any:
    return node.array(name, nbytes // 8, "f8", consistency=model, home=0)


def _prepare_array(node: Any, name: str, model: str, nbytes: int, touched: bool) -> None:
    array = _array(node, name, model, nbytes)
    if touched and node.rank == 0:
        array[:] = 1.0
    node.barrier()


def _fill_seconds(node: Any, name: str, model: str, nbytes: int) -> float:
    array = _array(node, name, model, nbytes)
    node.barrier()
    started = time.perf_counter()
    if node.rank == 1:
        array[:] = _FILL_VALUE
    node.barrier()
    return time.perf_counter() - started


def _check_array(node: Any, name: str, model: str, nbytes: int) -> None:
    wrong = np.count_nonzero(_array(node, name, model, nbytes) != _FILL_VALUE)
    if wrong:
        raise AssertionError(f"{wrong} items on the home node are not {_FILL_VALUE}")
    node.destroy(name)


ROWS = {"sharing": _sharing, "dirty": _dirty, "fill": _fill}
