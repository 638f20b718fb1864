"""Versioned pages and transactions, for workers and blocking clients."""

import inspect
from collections.abc import Callable
from time import monotonic, sleep
from typing import Any, Self

from dsm.base.limits import PAGE_LOCK_DURATION_S as DURATION
from dsm.base.limits import PAGE_LOCK_TIMEOUT_S as TIMEOUT
from dsm.base.limits import TRANSACTION_ATTEMPTS
from dsm.base.public import public
from dsm.base.units import Duration
from dsm.errors import ConflictError, UsageError
from dsm.services.store.pages.steps import (
    LockSteps,
    TableInfo,
    TableSteps,
    TransactionSteps,
    backoffs,
    open_table,
)
from dsm.services.store.session import StoreClient, this_thread


class PageCalls:
    """The methods for versioned pages that `Node` and `LeaseClient` share."""

    _store: StoreClient

    def pages(
        self, name: str, count: int | None = None, page_length: int | str | None = None, *,
        cache: int | str | None = None,
    ) -> VersionedPages:  # fmt: skip
        """Create a table of versioned pages, or open it if a table with that name exists.

        Parameters
        ----------
        name
            A string of 1 to 255 bytes.
        count
            The number of pages.  None opens an existing table of any size.
        page_length
            The bytes in each page, from 1 to 4 MiB.  The default for a new table is 4096.
        cache
            How many bytes of this table to cache in this process (default: 64 MiB).  0 disables the cache.

        Returns
        -------
        VersionedPages
            The table.  New pages contain zeros and have version 0.

        Raises
        ------
        UsageError
            An argument is invalid, or the existing table has a different size.
        UnknownNameError
            `count` is None, and there is no table with that name.
        FullError, TooLargeError
            The table does not fit within DSM_TABLE_BYTES.
        """
        return VersionedPages(
            self, name, self._store.run(open_table(self._store, name, count, page_length, cache))
        )

    def transaction(self, timeout: Duration | None = TIMEOUT) -> Transaction:
        """Return a context manager that reads and writes several pages as one atomic step.

        The commit waits up to `timeout` seconds for pages that are locked.
        """
        return Transaction(self._store, timeout)

    def transact[T](
        self, function: Callable[[Transaction], T], *, attempts: int = TRANSACTION_ATTEMPTS,
        timeout: Duration | None = TIMEOUT,
    ) -> T:  # fmt: skip
        """Call ``function(transaction)`` and commit.  After a conflict, pause briefly and call it again.

        Returns
        -------
        object
            The result of the call that committed.

        Raises
        ------
        ConflictError
            All `attempts` ended in a conflict.
        """
        if inspect.iscoroutinefunction(function):
            raise UsageError("cannot run a coroutine in a blocking transaction. Use dsm.connect_async()")
        pauses = backoffs(attempts)
        while True:
            pause = next(pauses, None)
            try:
                with self.transaction(timeout) as transaction:
                    return function(transaction)
            except ConflictError:
                if pause is None:
                    raise
                sleep(pause)


@public
class VersionedPages(TableSteps):
    """A table of fixed-length pages.  Each page has a version, which every write increments.

    Get one from `Node.pages` or `LeaseClient.pages`.  Threads can share it.  All methods raise `UsageError`
    for an index outside the table, and `ClosedError` after the table was destroyed.
    """

    def __init__(self, owner: PageCalls, name: str, cache: Any) -> None:
        super().__init__(owner._store, name, cache)
        self._owner = owner

    def __reduce__(self) -> tuple[Any, ...]:
        return PageCalls.pages, (self._owner, self.name)

    def read(self, index: int) -> tuple[bytes, int]:
        """Return the contents and the version of a page.  This never waits for a lock."""
        try:
            entry = self._entries[index]
            if monotonic() < entry.expiry:
                return entry.page  # type: ignore[no-any-return]
        except KeyError, TypeError:
            pass
        return self._client.run(self._read(index))

    def version(self, index: int) -> int:
        """Return the version of a page without transferring its contents."""
        return self._client.run(self._version(index))

    def update(
        self, index: int, data: Any, expected: int | None = None, timeout: Duration | None = TIMEOUT
    ) -> int:
        """Replace a page, and return its new version.

        Parameters
        ----------
        index
            The page.
        data
            Bytes or an array.  Data that is shorter than the page is padded with zeros.
        expected
            Write only if the page has this version.  None writes unconditionally.
        timeout
            How many seconds to wait if the page is locked; None for no limit.

        Raises
        ------
        ConflictError
            The page does not have the expected version.
        WaitTimeoutError
            The page stayed locked.
        """
        return self._client.run(self._update(index, data, expected, timeout, this_thread.token))[0]

    def edit(
        self, index: int, timeout: Duration | None = TIMEOUT, duration: Duration = DURATION
    ) -> PageLock[bytearray]:
        """Return a context manager that locks a page exclusively and yields a private, writable copy.

        At the end of the ``with`` block, the copy becomes the next version.  An exception discards it.

        Parameters
        ----------
        index
            The page.
        timeout
            How many seconds to wait for the lock; None for no limit.
        duration
            After this many seconds without `PageLock.renew`, another thread can take the lock.

        Raises
        ------
        WaitTimeoutError
            The page stayed locked.
        ConflictError
            Waiting for the page would cause a deadlock.
        LeaseExpiredError
            At the end of the block: another thread has taken the lock, and nothing was written.
        """
        return PageLock(self, index, timeout, duration)

    def try_edit(self, index: int, duration: Duration = DURATION) -> PageLock[bytearray | None]:
        """Like `edit`, but yield None instead of waiting."""
        return PageLock(self, index, 0, duration, optional=True)

    def read_lock(
        self, index: int, timeout: Duration | None = TIMEOUT, duration: Duration = DURATION
    ) -> PageLock[bytes]:
        """Like `edit`, but take a shared lock, which blocks only writers, and yield the page's contents."""
        return PageLock(self, index, timeout, duration, shared=True)

    def try_read_lock(self, index: int, duration: Duration = DURATION) -> PageLock[bytes | None]:
        """Like `read_lock`, but yield None instead of waiting."""
        return PageLock(self, index, 0, duration, shared=True, optional=True)

    def info(self) -> TableInfo:
        """Return the table's current size and counters."""
        return self._client.run(self._info())

    def resize(self, count: int) -> None:
        """Resize the table for all clients, by appending zeroed pages or removing pages from the end."""
        self._client.run(self._resize(count))

    def destroy(self) -> None:
        """Destroy the table for all clients.  Its name can then be used again."""
        self._client.run(self._destroy())


@public
class PageLock[T](LockSteps):
    """A context manager that locks a page; see `VersionedPages.edit`.

    Attributes
    ----------
    version : int
        The version of the page while it is locked.  After an edit, the version that was written.
    """

    def __enter__(self) -> T:
        connection = self._table._client.borrow()
        try:
            page: T = connection.run(self._acquire(connection, this_thread.token))
            if page is None:
                connection.give_back()
            return page
        except BaseException:
            connection.close()
            raise

    def renew(self, duration: Duration | None = None) -> None:
        """Keep the lock for `duration` seconds from now (default: its original duration).

        Raises
        ------
        LeaseExpiredError
            Another thread has already taken the lock.
        """
        self._held().run(self._renew(duration))

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            try:
                connection.run(self._release(failed=kind is not None))
            except BaseException:
                connection.close()
                raise
            connection.give_back()


@public
class Transaction(TransactionSteps):
    """A context manager whose writes become visible together at the end of its ``with`` block, or not at all.

    If another writer changes a page after the transaction has read it, the commit raises `ConflictError`.
    """

    def __enter__(self) -> Self:
        self._begin()
        return self

    def read(self, table: VersionedPages, index: int) -> bytes:
        """Return the contents of a page.  If this transaction has written to it, return the new contents."""
        return self._client.run(self._read(table, index))

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._client.run(self._finish(error, this_thread.token))
