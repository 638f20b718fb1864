"""Versioned pages and transactions for asyncio.  `blocking.py` documents the methods."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Self

from dsm.base.limits import PAGE_LOCK_DURATION_S as DURATION
from dsm.base.limits import PAGE_LOCK_TIMEOUT_S as TIMEOUT
from dsm.base.limits import TRANSACTION_ATTEMPTS
from dsm.base.public import public
from dsm.base.units import Duration
from dsm.errors import ConflictError
from dsm.services.protocol.store.cache import PageCache
from dsm.services.store.asynchronous import AsyncStoreClient
from dsm.services.store.pages.steps import (
    LockSteps,
    TableInfo,
    TableSteps,
    TransactionSteps,
    backoffs,
    open_table,
)


def _task() -> int:
    return id(asyncio.current_task())


class AsyncPageCalls:
    """The methods of `AsyncLeaseClient` for versioned pages."""

    _store: AsyncStoreClient

    async def pages(
        self, name: str, count: int | None = None, page_length: int | str | None = None, *,
        cache: int | str | None = None,
    ) -> AsyncVersionedPages:  # fmt: skip
        """Create or open a table of versioned pages; see `dsm.Node.pages`."""
        steps = open_table(self._store.client, name, count, page_length, cache)
        return AsyncVersionedPages(self._store, name, await self._store.run(steps))

    def transaction(self, timeout: Duration | None = TIMEOUT) -> AsyncTransaction:
        """Return a transaction for ``async with``; see `dsm.Node.transaction`."""
        return AsyncTransaction(self._store, timeout)

    async def transact[T](
        self, function: Callable[[AsyncTransaction], Awaitable[T]], *, attempts: int = TRANSACTION_ATTEMPTS,
        timeout: Duration | None = TIMEOUT,
    ) -> T:  # fmt: skip
        """Await ``function(transaction)`` until it commits; see `dsm.Node.transact`."""
        pauses = backoffs(attempts)
        while True:
            pause = next(pauses, None)
            try:
                async with self.transaction(timeout) as transaction:
                    return await function(transaction)
            except ConflictError:
                if pause is None:
                    raise
                await asyncio.sleep(pause)


@public
class AsyncVersionedPages(TableSteps):
    """A `dsm.VersionedPages` for asyncio."""

    def __init__(self, store: AsyncStoreClient, name: str, cache: PageCache) -> None:
        super().__init__(store.client, name, cache)
        self._store = store

    async def read(self, index: int) -> tuple[bytes, int]:
        """Return the contents and the version of a page."""
        return await self._store.run(self._read(index))

    async def version(self, index: int) -> int:
        """Return the version of a page."""
        return await self._store.run(self._version(index))

    async def update(
        self, index: int, data: Any, expected: int | None = None, timeout: Duration | None = TIMEOUT
    ) -> int:
        """Replace a page, and return its new version."""
        return (await self._store.run(self._update(index, data, expected, timeout, _task())))[0]

    def edit(
        self, index: int, timeout: Duration | None = TIMEOUT, duration: Duration = DURATION
    ) -> AsyncPageLock[bytearray]:
        """Lock a page exclusively for an ``async with`` block, and yield a writable copy."""
        return AsyncPageLock(self, index, timeout, duration)

    def try_edit(self, index: int, duration: Duration = DURATION) -> AsyncPageLock[bytearray | None]:
        """Like `edit`, but yield None instead of waiting."""
        return AsyncPageLock(self, index, 0, duration, optional=True)

    def read_lock(
        self, index: int, timeout: Duration | None = TIMEOUT, duration: Duration = DURATION
    ) -> AsyncPageLock[bytes]:
        """Hold a shared lock for an ``async with`` block, and yield the page's contents."""
        return AsyncPageLock(self, index, timeout, duration, shared=True)

    def try_read_lock(self, index: int, duration: Duration = DURATION) -> AsyncPageLock[bytes | None]:
        """Like `read_lock`, but yield None instead of waiting."""
        return AsyncPageLock(self, index, 0, duration, shared=True, optional=True)

    async def info(self) -> TableInfo:
        """Return the table's current size and counters."""
        return await self._store.run(self._info())

    async def resize(self, count: int) -> None:
        """Add pages of zeros, or remove pages from the end."""
        await self._store.run(self._resize(count))

    async def destroy(self) -> None:
        """Destroy the table for all clients."""
        await self._store.run(self._destroy())


@public
class AsyncPageLock[T](LockSteps):
    """A `dsm.PageLock` for ``async with``."""

    async def __aenter__(self) -> T:
        connection = await self._table._store.connection()
        page: T = await connection.run(self._acquire(connection, _task()))
        return page

    async def renew(self, duration: Duration | None = None) -> None:
        """Keep the lock for `duration` seconds from now."""
        await self._held().run(self._renew(duration))

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            await connection.run(self._release(failed=kind is not None))


@public
class AsyncTransaction(TransactionSteps):
    """A `dsm.Transaction` for ``async with``.  `write` is not a coroutine, because it sends nothing."""

    def __init__(self, store: AsyncStoreClient, timeout: Duration | None) -> None:
        super().__init__(store.client, timeout)
        self._store = store

    async def __aenter__(self) -> Self:
        self._begin()
        return self

    async def read(self, table: AsyncVersionedPages, index: int) -> bytes:
        """Return the contents of a page, including this transaction's own write to it."""
        return await self._store.run(self._read(table, index))

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        await self._store.run(self._finish(error, _task()))
