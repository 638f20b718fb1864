"""A process that uses versioned pages at random until it loses its cluster, and keeps a journal.

``python -m histories.workload KIND SERVER JOURNAL PARENT``, where KIND is worker, blocking or asyncio.

A write is recorded before it is sent and again with its result, so a killed process leaves an operation with
an unknown outcome.  All processes share the machine's monotonic clock.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import itertools
import os
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from random import Random
from time import monotonic_ns
from typing import Any

import msgspec

import dsm
from dsm.system.processes.parent_death import kill_on_parent_death
from histories.checker import PageOperation

#: The pages of a history alternate between these tables.  The longer pages need several receives.
TABLES = {"short": 64, "long": 128 * 1024}
PAGES = 6
_CALLERS = 2
#: Errors after which nothing was written.
_REFUSED = dsm.ConflictError, dsm.LeaseExpiredError, dsm.WaitTimeoutError


class Abandoned(Exception):
    """Leaves an edit or a transaction without writing."""


def read_journal(path: Path) -> list[PageOperation]:
    """Return the operations of a process.  A later record replaces an earlier one with the same number."""
    decode = msgspec.json.Decoder(tuple[int, PageOperation]).decode
    return list(dict(map(decode, path.read_bytes().split(b"\n")[:-1])).values())


def value_in(data: bytes) -> int:
    """Return the value that fills a page."""
    assert data == data[:8] * (len(data) // 8), "the page contains parts of two writes"
    return int.from_bytes(data[:8])


async def _result(value: Any) -> Any:
    return await value if inspect.isawaitable(value) else value


@contextlib.asynccontextmanager
async def _entered(manager: Any) -> AsyncIterator[Any]:
    if hasattr(manager, "__aenter__"):
        async with manager as value:
            yield value
    else:
        with manager as value:
            yield value


class RandomCaller:
    """A thread or a task.  The same coroutines drive the blocking and the asyncio API."""

    def __init__(self, name: str, owner: Any, journal: int, numbers: itertools.count) -> None:
        self._name, self._owner, self._journal, self._numbers = name, owner, journal, numbers
        self._random = Random(name)
        self._tables: list[Any] = []

    async def run(self) -> None:
        kinds = self._read, self._version, self._update, self._edit, self._share, self._transact
        with contextlib.suppress(dsm.NodeLostError):
            self._tables = [await _result(self._owner.pages(name)) for name in TABLES]
            while True:
                [kind] = self._random.choices(kinds, (12, 1, 3, 3, 1, 3))
                number = next(self._numbers)
                step = PageOperation(f"{self._name} {kind.__name__[1:]}", monotonic_ns())
                try:
                    await kind(self._random.randrange(PAGES), number, step)
                except (*_REFUSED, Abandoned) as error:
                    caller = f"{step.caller}: {type(error).__name__}"
                    step = PageOperation(caller, step.start, wrong_versions=step.wrong_versions)
                step.end = monotonic_ns()
                self._record(number, step)

    def _record(self, number: int, step: PageOperation) -> None:
        os.write(self._journal, msgspec.json.encode((number, step)) + b"\n")

    def _place(self, page: int) -> tuple[Any, int]:
        return self._tables[page % len(TABLES)], page // len(TABLES)

    def _data(self, page: int, number: int, step: PageOperation) -> bytes:
        """Record that an operation may write a page; return contents that no other operation writes."""
        step.writes[page] = number
        self._record(number, step)
        return number.to_bytes(8) * (self._place(page)[0].page_length // 8)

    def _timeout(self) -> float | None:
        return self._random.choice((None, 0, 0.05, 0.05))

    async def _read(self, page: int, number: int, step: PageOperation) -> None:
        table, index = self._place(page)
        data, step.versions[page] = await _result(table.read(index))
        step.values[page] = value_in(data)

    async def _version(self, page: int, number: int, step: PageOperation) -> None:
        table, index = self._place(page)
        step.versions[page] = await _result(table.version(index))

    async def _update(self, page: int, number: int, step: PageOperation) -> None:
        table, index = self._place(page)
        if self._random.random() < 0.6:
            await self._read(page, number, step)
        data = self._data(page, number, step)
        try:
            version = await _result(table.update(index, data, step.versions.get(page), self._timeout()))
        except dsm.ConflictError:
            step.wrong_versions[page] = step.versions[page]
            raise
        assert step.versions.setdefault(page, version - 1) == version - 1

    async def _edit(self, page: int, number: int, step: PageOperation) -> None:
        table, index = self._place(page)
        lock = table.edit(index, self._timeout(), duration=0.2)
        try:
            async with _entered(lock) as draft:
                step.values[page], step.versions[page] = value_in(draft), lock.version
                draft[:] = self._data(page, number, step)
                if self._random.random() < 0.2:
                    await _result(lock.renew())
                if self._random.random() < 0.1:
                    raise Abandoned
        except dsm.ConflictError as error:
            raise AssertionError("the page changed during an edit") from error
        assert lock.version == step.versions[page] + 1

    async def _share(self, page: int, number: int, step: PageOperation) -> None:
        table, index = self._place(page)
        lock = table.read_lock(index, self._timeout(), duration=0.2)
        async with _entered(lock) as data:
            step.values[page] = value_in(data)
            await self._version(page, number, step)
        assert lock.version == step.versions[page], "the page changed under a shared lock"

    async def _transact(self, page: int, number: int, step: PageOperation) -> None:
        random = self._random
        async with _entered(self._owner.transaction(self._timeout())) as transaction:
            for each in {page, random.randrange(PAGES)}:
                step.values[each] = value_in(await _result(transaction.read(*self._place(each))))
            # Record all writes at once, so that the journal never permits half a transaction.
            step.writes = dict.fromkeys(random.sample(range(PAGES), random.randrange(4)), number)
            for each in step.writes:
                transaction.write(*self._place(each), self._data(each, number, step))
            if random.random() < 0.1:
                raise Abandoned


async def work(kind: str, server: str, path: Path) -> None:
    journal = os.open(path, os.O_WRONLY | os.O_APPEND)
    numbers = itertools.count((1 + int(path.stem)) * 10**9)
    connect = {"worker": lambda _: dsm.attach(), "blocking": dsm.connect, "asyncio": dsm.connect_async}[kind]
    owner = await _result(connect(server))
    runs = [RandomCaller(f"{path.stem}.{n} {kind}", owner, journal, numbers).run() for n in range(_CALLERS)]
    await asyncio.gather(*(run if kind == "asyncio" else asyncio.to_thread(asyncio.run, run) for run in runs))


def main(arguments: list[str]) -> None:
    kind, server, journal, parent = arguments
    kill_on_parent_death(int(parent))
    try:
        asyncio.new_event_loop().run_until_complete(work(kind, server, Path(journal)))
    except BaseException:
        sys.excepthook(*sys.exc_info())
        os._exit(1)  # do not wait for the other thread
    os._exit(0)


if __name__ == "__main__":
    main(sys.argv[1:])
