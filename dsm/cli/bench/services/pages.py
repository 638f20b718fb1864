"""Benchmarks of versioned pages.  The client, the store and Redis all run on one processor."""

from __future__ import annotations

import contextlib
import statistics
import timeit
from collections.abc import Callable, Iterator
from typing import Any

import dsm
from dsm.cli.bench.harness.rows import BenchRow, Progress, combine, placements, rounds
from dsm.cli.bench.harness.servers import lease_server, missing_redis, on_processors, redis_client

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
            values, baselines = [], []
            for _ in rounds(name, progress):
                values.append(microseconds(ours, number))
                if not (missing and "redis" in theirs):
                    baselines.append(microseconds(theirs, number))
            yield combine(
                f"pages: {name}", "us", values, baselines, target=target, placement=placement, missing=missing
            )


ROWS: dict[str, Callable[[Progress], Iterator[BenchRow]]] = {"pages": _pages}
