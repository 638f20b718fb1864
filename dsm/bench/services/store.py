"""Benchmarks of versioned pages and data objects, with all processes on one processor.

Pages are compared with Redis.  A one-sided get of a remote object is compared with a single TCP stream; both
receive into newly mapped, untouched memory.
"""

from __future__ import annotations

import contextlib
import mmap
import statistics
import time
import timeit
from collections.abc import Iterator
from functools import partial
from typing import Any

import numpy as np

import dsm
from dsm.bench.harness import baselines
from dsm.bench.harness.processes import lease_server, missing_redis, on_processors, redis_client
from dsm.bench.harness.rows import BenchRow, Progress, alternate, combine, placements, rounds
from dsm.testing import Cluster

_SAMPLES = 1000
_EDIT = "with table.edit(2) as page: page[0] ^= 1"
_REDIS_EDIT = """
with redis.lock("lock", timeout=10):
    page = bytearray(redis.get("page"))
    page[0] ^= 1
    redis.set("page", bytes(page))
"""
#: Name: our statement, the peer's statement, how often each runs in one sample, and the target.
_WORK = {
    "read from the cache, against a dict lookup": ("table.read(17)", "plain[17]", 200, 10.0),
    "update 4 KiB": ("table.update(1, data)", "redis.set('page', data)", 1, 1.0),
    "edit 4 KiB": (_EDIT, _REDIS_EDIT, 1, 0.6),
}

_GET_BYTES = 256 << 20


def _pages(progress: Progress) -> Iterator[BenchRow]:
    placement, cpus = placements()[0]
    missing = missing_redis()
    with contextlib.ExitStack() as stack:
        stack.enter_context(on_processors(cpus))
        client = stack.enter_context(dsm.connect(stack.enter_context(lease_server())))
        names: dict[str, Any] = {
            "table": client.pages("bench", 1000),
            "plain": dict.fromkeys(range(1000)),
            "data": bytes(range(256)) * 16,
            "redis": None if missing else stack.enter_context(redis_client()),
        }

        def microseconds(statement: str, number: int) -> float:
            samples = timeit.repeat(statement, number=number, repeat=_SAMPLES, globals=names)
            return statistics.median(samples) / number * 1e6

        for name, (ours, theirs, number, target) in _WORK.items():
            baseline = None if missing and "redis" in theirs else partial(microseconds, theirs, number)
            times = alternate(name, progress, partial(microseconds, ours, number), baseline)
            yield combine(f"pages: {name}", "us", *times, target=target, placement=placement, missing=missing)


def _get(progress: Progress) -> Iterator[BenchRow]:
    placement, cpus = placements()[0]
    values, bases = [], []
    # This process receives the stream, so it needs the same placement.
    with on_processors(cpus), baselines.stream(_GET_BYTES, cpus) as stream_ms:
        for _ in rounds("get", progress):
            with Cluster(nodes=2, cpus=cpus) as cluster:  # a new one, so that no pages are reused
                reader, owner = cluster.workers
                values.append(reader.call(_get_seconds, owner.call(_publish, _GET_BYTES)) * 1000)
                bases.append(stream_ms())
    yield combine("get", "ms", values, bases, target=1.3, placement=placement)


def _publish(node: Any, nbytes: int) -> Any:
    obj = node.new_object(nbytes, "u1")
    obj.array[:] = 7
    node.publish("bench", obj)
    return obj.handle()


def _get_seconds(node: Any, handle: Any) -> float:
    buffer = np.frombuffer(mmap.mmap(-1, len(handle)), "u1")
    node.names()  # connect, as the stream has
    start = time.perf_counter()
    node.get(handle, into=buffer).result()
    elapsed = time.perf_counter() - start
    if not buffer.min() == buffer.max() == 7:
        raise AssertionError("the get returned wrong bytes")
    return elapsed


ROWS = {"pages": _pages, "get": _get}
