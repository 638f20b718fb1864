"""Base classes with the operations on versioned pages, shared by the blocking and asyncio APIs.

These classes check arguments and build requests.  Their subclasses run the requests.
"""

import contextlib
import os
import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from dsm.base import limits
from dsm.base.arguments import check_count, check_name, check_timeout
from dsm.base.masks import check_unmasked
from dsm.base.public import public
from dsm.base.units import Duration, bytes_of, milliseconds_of, show_bytes
from dsm.errors import ConflictError, DSMError, NotOwnerError, TooLargeError, UsageError, WaitTimeoutError
from dsm.services.protocol.store.cache import PageCache, Steps, Versioned, commit, lock_expired
from dsm.services.protocol.wire.store import pages as wire
from dsm.services.protocol.wire.store.framing import Withdraw
from dsm.services.protocol.wire.store.pages import PageKey
from dsm.services.store.session import StoreClient

_MAX_U64 = 2**64 - 1
#: The first and the largest upper bound of the random delay before a retry.  The bound doubles each time.
_FIRST_BACKOFF_S, _LAST_BACKOFF_S = 0.0005, 0.1


@public
@dataclass(frozen=True)
class TableInfo:
    """The size and the counters of a table of versioned pages.  The counters cover all clients.

    Attributes
    ----------
    name, count, page_length
        The table's name, its number of pages, and the bytes in each page.
    locked, waiting
        How many pages are locked now, and how many calls are waiting for them.
    reads, transfers
        How many reads and locks reached the store, and how many of those had to transfer the page.
    writes, conflicts
        How many pages were written, and how many commits failed because a version had changed.
    """

    name: str
    count: int
    page_length: int
    locked: int
    waiting: int
    reads: int
    transfers: int
    writes: int
    conflicts: int


def _natural(value: Any, name: str) -> int:
    return value if type(value) is int and 0 <= value <= _MAX_U64 else check_count(value, name, 0, _MAX_U64)


def _as_bytes(data: Any) -> bytes:
    check_unmasked(data, "write the array to a page")
    with contextlib.suppress(TypeError, ValueError, AttributeError):
        if not hasattr(data, "dtype"):
            return bytes(memoryview(data))
        if not data.dtype.hasobject:
            return bytes(data.tobytes())
    raise UsageError(
        f"cannot write this {type(data).__name__} to a page. Pass bytes, or an array without Python objects"
    )


def _check_process(pid: int) -> None:
    if pid != os.getpid():
        raise NotOwnerError(
            "cannot finish the edit or transaction: it belongs to the parent of this forked process. Fork "
            "outside the `with` block"
        )


def open_table(
    client: StoreClient, name: str, count: int | None, page_length: int | str | None, cache: int | str | None
) -> Steps[PageCache]:
    """Create or open a table; return its cache."""
    if check_name(name, "the table") is None:
        raise UsageError("cannot open a table without a name. Pass a string")
    if page_length is not None:
        page_length = check_count(
            bytes_of(page_length, "page_length"), "page_length", 1, limits.MAX_PAGE_LENGTH
        )
    cache_bytes = limits.PAGE_CACHE_BYTES if cache is None else bytes_of(cache, "cache")
    number, length = yield wire.OpenTable(
        str(name), None if count is None else _natural(count, "count"), page_length
    )
    capacity = cache_bytes // (length + limits.PAGE_OVERHEAD_BYTES)
    shared = client.share_cache(PageCache(number, length, capacity))
    if cache is not None:
        shared.capacity = capacity
    return shared


class TableSteps:
    """The operations of a table."""

    def __init__(self, client: StoreClient, name: str, cache: PageCache) -> None:
        self._client = client
        self._cache = cache
        self._entries = cache.entries
        #: The name of the table.
        self.name = name
        #: The number of bytes in each page.
        self.page_length = cache.page_length

    def __repr__(self) -> str:
        return f"<dsm.{type(self).__name__} {self.name!r}: pages of {self.page_length} bytes>"

    def _key(self, index: int) -> PageKey:
        return self._cache.number, _natural(index, "index")

    def _bytes(self, data: Any) -> bytes:
        plain = data if type(data) is bytes else _as_bytes(data)
        nbytes = len(plain)
        if nbytes > self.page_length:
            raise UsageError(
                f"cannot write {nbytes} bytes to table {self.name!r}: each page holds {self.page_length} "
                "bytes. Split the data, or create a table with a larger page_length"
            )
        return plain

    def _read(self, index: int) -> Steps[Versioned]:
        return self._cache.read(_natural(index, "index"), time.monotonic())

    def _version(self, index: int) -> Steps[int]:
        return int((yield wire.GetVersion(self._key(index))))

    def _update(
        self, index: int, data: Any, expected: int | None, timeout: Duration | None, thread: int
    ) -> Steps[list[int]]:
        key = self._key(index)
        versions = {} if expected is None else {key: _natural(expected, "expected")}
        return commit(
            {key[0]: self._cache}, versions, {key: self._bytes(data)}, thread, check_timeout(timeout)
        )

    def _info(self) -> Steps[TableInfo]:
        return TableInfo(*(yield wire.DescribeTable(self._cache.number)))

    def _resize(self, count: int) -> Steps[None]:
        yield wire.ResizeTable(self._cache.number, _natural(count, "count"))

    def _destroy(self) -> Steps[None]:
        yield wire.ResizeTable(self._cache.number, None)
        self._entries.clear()


class LockSteps:
    """The operations of a lock on one page.  All of them must use the same connection."""

    def __init__(
        self, table: Any, index: int, timeout: Duration | None, duration: Duration, *, shared: bool = False,
        optional: bool = False,
    ) -> None:  # fmt: skip
        self._table = table
        self._key: PageKey = table._key(index)
        self._timeout = check_timeout(timeout)
        self._duration = milliseconds_of(duration) / 1000
        self._shared = shared
        self._optional = optional
        #: While the lock is held: its connection and its number.
        self._connection: Any = None
        self._number = 0
        self._pid = 0
        self._edited = bytearray()
        #: The version of the page while it is locked; after an edit, the version that was written.
        self.version = 0

    def _acquire(self, connection: Any, thread: int) -> Steps[Any]:
        if self._connection is not None:
            raise UsageError("cannot enter the same page lock twice. Get a new lock from the table")
        steps = self._table._cache.lock(self._key[1], self._shared, self._duration, thread, self._timeout)
        try:
            self._number, (data, self.version) = yield from steps
        except WaitTimeoutError:
            if self._optional:
                return None
            raise
        self._connection, self._pid = connection, os.getpid()
        if self._shared:
            return data
        self._edited = bytearray(data)
        return self._edited

    def _held(self) -> Any:
        if self._connection is None:
            raise NotOwnerError(
                "cannot renew the page lock: it is not held. Renew it inside its `with` block"
            )
        return self._connection

    def _renew(self, duration: Duration | None) -> Steps[None]:
        yield wire.RenewLock(
            self._number, self._duration if duration is None else milliseconds_of(duration) / 1000
        )

    def _release(self, failed: bool) -> Steps[None]:
        if not failed:
            _check_process(self._pid)
        key, cache = self._key, self._table._cache
        if not failed and not self._shared and len(self._edited) == cache.page_length:
            writes = {key: bytes(self._edited)}
            [self.version] = yield from commit(
                {key[0]: cache}, {key: self.version}, writes, 0, 0.0, self._number
            )
            return
        try:
            held = yield Withdraw(self._number)
        except DSMError:
            if not failed:  # otherwise the program's own exception matters more
                raise
        if failed:
            return
        if not held:
            raise lock_expired()
        if not self._shared:
            raise UsageError(
                f"cannot write page {key[1]}: the edit changed its length from {cache.page_length} to "
                f"{len(self._edited)} bytes. Assign slices of the same length, as in page[:len(data)] = data"
            )


class TransactionSteps:
    """The operations of a transaction.  Writes are buffered here until the commit."""

    def __init__(self, client: StoreClient, timeout: Duration | None) -> None:
        self._client = client
        self._timeout = check_timeout(timeout)
        self._caches: dict[int, PageCache] = {}
        self._reads: dict[PageKey, Versioned] = {}
        self._writes: dict[PageKey, bytes] = {}
        self._written_bytes = 0
        self._open = False
        self._pid = 0

    def _begin(self) -> None:
        if self._open:
            raise UsageError("cannot enter the same transaction twice. Create another one")
        self._reads, self._writes, self._written_bytes, self._open = {}, {}, 0, True
        self._pid = os.getpid()

    def _key(self, table: TableSteps, index: int, pages: dict[PageKey, Any]) -> PageKey:
        if not self._open:
            raise UsageError("cannot use the transaction outside its `with` block. Begin a new transaction")
        if not isinstance(table, TableSteps) or table._client is not self._client:
            raise UsageError(
                f"cannot use {table!r} in this transaction. Pass a table from pages() of the same node or "
                "client, or of one of its clones"
            )
        key = table._key(index)
        if len(pages) >= limits.MAX_TRANSACTION_PAGES and key not in pages:
            raise _too_large()
        self._caches[key[0]] = table._cache
        return key

    def _read(self, table: TableSteps, index: int) -> Steps[bytes]:
        key = self._key(table, index, self._reads)
        if key in self._writes:
            return table._cache.padded(self._writes[key])
        if key not in self._reads:
            self._reads.setdefault(key, (yield from table._read(index)))  # another task may have been faster
        return self._reads[key][0]

    def write(self, table: TableSteps, index: int, data: Any) -> None:
        """Replace a page when the transaction commits.  Shorter data is padded with zeros."""
        key = self._key(table, index, self._writes)
        data = table._bytes(data)
        total = self._written_bytes + len(data) - len(self._writes.get(key, b""))
        if total > limits.MAX_TRANSACTION_BYTES:
            raise _too_large()
        self._writes[key], self._written_bytes = data, total

    def _finish(self, error: BaseException | None, thread: int) -> Steps[None]:
        self._open = False
        expected = {key: version for key, (_, version) in self._reads.items()}
        if error is None:
            _check_process(self._pid)
            yield from commit(self._caches, expected, self._writes, thread, self._timeout)
        elif isinstance(error, Exception) and len(expected) > 1:
            # The program may have failed only because it read pages from before and after another commit.
            try:
                yield from commit(self._caches, expected, {}, thread, self._timeout)
            except ConflictError as conflict:
                raise conflict from error
            except DSMError:
                pass  # the program's own exception matters more


def _too_large() -> TooLargeError:
    return TooLargeError(
        f"the transaction is too large: it can read {limits.MAX_TRANSACTION_PAGES} pages and write as many, "
        f"with {show_bytes(limits.MAX_TRANSACTION_BYTES)} of data. Split it"
    )


def backoffs(attempts: int) -> Iterator[float]:
    """Yield the delay in seconds before each retry of a transaction."""
    bound = _FIRST_BACKOFF_S
    for _ in range(check_count(attempts, "attempts", 1, 1_000_000) - 1):
        yield bound * int.from_bytes(os.urandom(2)) / 0xFFFF  # workers often seed `random` alike
        bound = min(2 * bound, _LAST_BACKOFF_S)
