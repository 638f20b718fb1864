"""Benchmarks of heap allocation and of leases over the network.

Blocks are compared with `bytearray`, and leases with Redis.  Both servers and the client run on the same
processors, and each round measures the two servers in turn.  The comparison needs Debian's ``redis-server``,
redis-py and hiredis (the ``bench`` extra); without them the rows have no baseline.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import statistics
import time
from collections.abc import Callable, Iterator
from functools import partial
from multiprocessing.connection import Connection
from multiprocessing.synchronize import Barrier
from typing import Any

import dsm
from dsm.bench.harness.processes import lease_server, missing_redis, on_processors, redis_client
from dsm.bench.harness.rows import BenchRow, Progress, alternate, combine, mean_us, placements, rounds
from dsm.errors import NodeLostError
from dsm.testing import Cluster

_SMALL = 4096
_LARGE = 64 << 20

# -- blocks ----------------------------------------------------------------------------------------------

_BLOCKS = 20_000


def _blocks(progress: Progress) -> Iterator[BenchRow]:
    """Allocate and free blocks; once the worker's cache is warm, this sends no message."""
    with Cluster(nodes=1) as cluster:
        for size, label, target in ((65536, "64 KiB", 3.0), (64, "64 B", None)):
            measure = partial(cluster.workers[0].call, _allocate_and_free, size, _BLOCKS)
            values, bases = zip(*(measure() for _ in rounds(f"blocks of {label}", progress)), strict=True)
            name = f"block of {label}: alloc and free"
            yield combine(name, "us", values, bases, target=target, fabric="none")


def _allocate_and_free(node: Any, size: int, count: int) -> tuple[float, float]:
    """Return the time in µs to allocate and free a zeroed block, and the same for a `bytearray`."""
    alloc = node.heap("bench", manager="pooled").alloc

    def block() -> None:
        alloc(size).free()

    for _ in range(100):
        block()
    return mean_us(block, count), mean_us(lambda: bytearray(size), count)


# -- leases ----------------------------------------------------------------------------------------------

_BATCH = 64
#: Operations of a round: single ones, batches, and large ones.
_SINGLES = 3000
_BATCHES = 60
_LARGES = 3

#: The operations of one server, in the order of the rows in `_leases`.
Operations = tuple[Callable[[], object], ...]


def _leases(progress: Progress) -> Iterator[BenchRow]:
    """Measure single, pipelined and large gets and sets."""
    # Name, calls in a round, unit, the factor from the seconds of a call to the result, target.
    rows = (
        ("lease: get 4 KiB", _SINGLES, "us", 1e6, 0.8),
        ("lease: set 4 KiB", _SINGLES, "us", 1e6, 0.8),
        (f"lease: get 4 KiB, {_BATCH} pipelined, each", _BATCHES, "us", 1e6 / _BATCH, 1.3),
        (f"lease: set 4 KiB, {_BATCH} pipelined, each", _BATCHES, "us", 1e6 / _BATCH, 1.3),
        ("lease: get 64 MiB", _LARGES, "ms", 1e3, 0.5),
        ("lease: set 64 MiB", _LARGES, "ms", 1e3, 0.5),
    )
    missing = missing_redis()
    for placement, cpus in placements():
        with contextlib.ExitStack() as stack:
            stack.enter_context(on_processors(cpus))
            ours = stack.enter_context(_lease_operations())
            theirs = () if missing else stack.enter_context(_redis_operations())
            for index, (name, count, unit, scale, target) in enumerate(rows):
                measure = partial(_median, ours[index], count, scale)
                baseline = partial(_median, theirs[index], count, scale) if theirs else None
                times = alternate(f"{name}, {placement}", progress, measure, baseline)
                yield combine(name, unit, *times, target=target, placement=placement, missing=missing)


@contextlib.contextmanager
def _lease_operations() -> Iterator[Operations]:
    with lease_server() as address, dsm.connect(address) as client:
        small, large = client.lease(_SMALL, 3600), client.lease(_LARGE, 3600)
        many = [client.lease(_SMALL, 3600) for _ in range(_BATCH)]
        data, bulk = bytes(range(256)) * (_SMALL // 256), bytes(_LARGE)

        def get_many() -> None:
            with client.pipeline() as batch:
                results = [batch.get(lease) for lease in many]
            _check(results[-1].result(), data)

        def set_many() -> None:
            with client.pipeline() as batch:
                for lease in many:
                    batch.set(lease, data)

        small.set(data)
        set_many()
        yield (small.get, lambda: small.set(data), get_many, set_many, large.get, lambda: large.set(bulk))


@contextlib.contextmanager
def _redis_operations() -> Iterator[Operations]:
    with redis_client() as client:
        data, bulk = bytes(range(256)) * (_SMALL // 256), bytes(_LARGE)

        def get_many() -> None:
            batch = client.pipeline(transaction=False)
            for number in range(_BATCH):
                batch.get(f"key {number}")
            _check(batch.execute()[-1], data)

        def set_many() -> None:
            batch = client.pipeline(transaction=False)
            for number in range(_BATCH):
                batch.set(f"key {number}", data)
            batch.execute()

        client.set("small", data)
        set_many()
        client.set("large", bulk)
        yield (
            lambda: client.get("small"),
            lambda: client.set("small", data),
            get_many,
            set_many,
            lambda: client.get("large"),
            lambda: client.set("large", bulk),
        )


def _check(found: Any, expected: bytes) -> None:
    if bytes(found) != expected:
        raise AssertionError("get did not return the bytes that set wrote")


def _median(operation: Callable[[], object], count: int, scale: float) -> float:
    clock = time.perf_counter
    samples = []
    for _ in range(count):
        began = clock()
        operation()
        samples.append(clock() - began)
    return statistics.median(samples) * scale


# -- clients: many at the same time -----------------------------------------------------------------------

_FEW, _MANY = 4, 64
_CLIENT_S = 2.0
#: Seconds that clients may take to start, and to report.
_TIMEOUT_S = 30.0
_CONTEXT = multiprocessing.get_context("fork")


def _clients(progress: Progress) -> Iterator[BenchRow]:
    """Compare the time per get with many clients and with few, and measure how fair the server is."""
    few, many, slowest, others = [], [], [], []
    with lease_server() as address:
        for _ in rounds("clients", progress):
            few.append(_operation_us(_run_clients(address, _FEW)))
            clients = _run_clients(address, _MANY)
            many.append(_operation_us(clients))
            medians = sorted(median for _, median in clients)
            slowest.append(medians[-1] * 1e6)
            others.append(statistics.median(medians[:-1]) * 1e6)
    # 1.25 of the time is 0.8 of the throughput.
    yield combine(f"lease: one of {_MANY} clients' gets, against {_FEW}", "us", many, few, target=1.25)
    yield combine(
        f"lease: slowest median of {_MANY} clients, against the others'", "us", slowest, others, target=3.0
    )


def _operation_us(clients: list[tuple[int, float]]) -> float:
    return _CLIENT_S * 1e6 / sum(count for count, _ in clients)


def _run_clients(address: str, size: int) -> list[tuple[int, float]]:
    """Run `size` clients at once; return each client's number of gets and median latency in seconds."""
    start = _CONTEXT.Barrier(size)
    clients = []
    for _ in range(size):
        here, there = _CONTEXT.Pipe(duplex=False)
        process = _CONTEXT.Process(target=_run_client, args=(address, start, there), daemon=True)
        process.start()
        there.close()
        clients.append((here, process))
    results = [here.recv() for here, _ in clients if here.poll(_TIMEOUT_S)]
    if len(results) < size:
        raise NodeLostError(f"{size - len(results)} of {size} clients of the benchmark ended too early")
    for _, process in clients:
        process.join(10)
    return results


def _run_client(address: str, start: Barrier, results: Connection) -> None:
    clock = time.perf_counter
    with dsm.connect(address) as client, client.lease(_SMALL, 60) as lease:
        lease.set(bytes(_SMALL))
        start.wait(_TIMEOUT_S)
        samples = []
        began = now = clock()
        while now - began < _CLIENT_S:
            lease.get()
            later = clock()
            samples.append(later - now)
            now = later
    results.send((len(samples), statistics.median(samples)))


ROWS = {"blocks": _blocks, "leases": _leases, "clients": _clients}
