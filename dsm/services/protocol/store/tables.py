"""The store's service for versioned pages.

Updates, edits and transactions all end in the same *commit*:

1. Lock the pages to be written (`dsm.services.protocol.store.locks`).
2. Invalidate their cached copies (`dsm.services.protocol.store.copies`).
3. Check the expected versions and store all pages, in one step.

Step 3 is the instant at which the commit takes effect.  No client can read an old version after it, or a new
one before it.  That makes reads linearizable and transactions strictly serializable.
"""

import itertools
from dataclasses import dataclass, field, replace
from typing import Any

from dsm.base.limits import DEFAULT_PAGE_LENGTH, PAGE_OVERHEAD_BYTES
from dsm.base.units import show_bytes
from dsm.errors import (
    ClosedError,
    ConflictError,
    DSMError,
    FullError,
    TooLargeError,
    UnknownNameError,
    UsageError,
    WireError,
)
from dsm.protocol.replication.tracker import RecordKind
from dsm.services.protocol.store.cache import lock_expired
from dsm.services.protocol.store.copies import PageCopies
from dsm.services.protocol.store.dispatcher import LATER, Dispatcher, StoreCall
from dsm.services.protocol.store.locks import PageClaim, PageLocks
from dsm.services.protocol.wire.store import pages as wire
from dsm.services.protocol.wire.store.pages import CommitPages, PageKey

_UNWRITTEN = (b"", 0)


@dataclass(slots=True)
class StoredTable:
    """A table of versioned pages."""

    name: str
    page_length: int
    count: int = 0
    #: Index -> data and version.  The data may lack trailing zeros, and unwritten pages are absent.
    pages: dict[int, tuple[bytes, int]] = field(default_factory=dict)
    reads: int = 0
    transfers: int = 0
    writes: int = 0
    conflicts: int = 0


class TableService:
    """Keeps all tables of a cluster.

    Parameters
    ----------
    dispatcher
        Delivers the requests.
    max_bytes
        The limit for the size of all tables together.
    first_number
        A random number for the first table, so that a client cannot confuse the tables of two clusters.
    """

    def __init__(self, dispatcher: Dispatcher, max_bytes: int, first_number: int) -> None:
        self._dispatcher = dispatcher
        self._max_bytes = max_bytes
        self._reserved = 0
        self._numbers = itertools.count(first_number)
        self._named: dict[str, int] = {}
        self.tables: dict[int, StoredTable] = {}
        self.locks = PageLocks(dispatcher, self._describe)
        self.copies = PageCopies(dispatcher)
        dispatcher.handlers |= {
            wire.OpenTable: self._open,
            wire.DescribeTable: self._info,
            wire.ResizeTable: self._resize,
            wire.GetVersion: lambda _, request: self._page(request.key)[1],
            wire.ReadPage: self._read,
            wire.LockPage: self._lock,
            wire.RenewLock: self._renew,
            wire.CommitPages: self._commit,
        }
        self._tracker = dispatcher.tracker
        self._tracker.kinds["table"] = RecordKind(
            StoredTable,
            lambda: zip(self.tables),
            lambda number: (table := self.tables.get(number)) and replace(table, pages={}),
            self._restore,
        )
        self._tracker.kinds["page"] = RecordKind(
            tuple[bytes, int],
            lambda: ((number, index) for number, table in self.tables.items() for index in table.pages),
            lambda number, index: (table := self.tables.get(number)) and table.pages.get(index),
            lambda number, index, page: self.tables[number].pages.update({index: page}),
        )

    def _restore(self, number: int, table: StoredTable) -> None:
        self.tables[number], self._named[table.name] = table, number
        self._reserved += table.count * (table.page_length + PAGE_OVERHEAD_BYTES)

    # -- tables ------------------------------------------------------------------------------------------

    def _open(self, _: StoreCall, request: wire.OpenTable) -> tuple[int, int]:
        name = request.name
        if name not in self._named:
            if request.count is None:
                raise UnknownNameError(f"no table named {name!r}. Pass count= to create it")
            table = StoredTable(name, request.page_length or DEFAULT_PAGE_LENGTH)
            self._set_count(table, request.count)
            self._named[name] = next(self._numbers)
            self.tables[self._named[name]] = table
            self._tracker.mark("table", self._named[name])
        table = self.tables[self._named[name]]
        if request.count not in (None, table.count) or request.page_length not in (None, table.page_length):
            raise UsageError(
                f"cannot open table {name!r}: it exists with {table.count} pages of {table.page_length} "
                "bytes. Omit count and page_length to open it as it is"
            )
        return self._named[name], table.page_length

    def _table(self, number: int) -> StoredTable:
        if number not in self.tables:
            raise ClosedError("cannot use the table: it was destroyed, or its cluster ended. Create it again")
        return self.tables[number]

    def _set_count(self, table: StoredTable, count: int) -> None:
        """Resize a table.  Its full size is reserved now, so that a commit never runs out of room."""
        cost = table.page_length + PAGE_OVERHEAD_BYTES
        reserved = self._reserved + (count - table.count) * cost
        if reserved > max(self._max_bytes, self._reserved):  # a new leader may have a lower limit
            raise (TooLargeError if count * cost > self._max_bytes else FullError)(
                f"cannot reserve {count} pages for table {table.name!r}: all tables together would need "
                f"{show_bytes(reserved)}, and the limit is {show_bytes(self._max_bytes)}. Use fewer pages, "
                "or raise DSM_TABLE_BYTES for the first node"
            )
        self._reserved, table.count = reserved, count

    def _resize(self, call: StoreCall, request: wire.ResizeTable) -> object:
        number, count = request.table, request.count or 0

        def resize() -> None:
            try:
                table = self._table(number)
                before = table.count
                self._set_count(table, count)
            except DSMError as error:
                self._dispatcher.fail(call, error)
                return
            self._tracker.mark("table", number)
            if request.count is None:
                del self.tables[self._named.pop(table.name)]
                for index in table.pages if self._tracker.active else ():
                    self._tracker.mark("page", number, index)
            elif count < before:
                # The table may grow again, and then a version must not stand for different contents.
                for index, (_, version) in table.pages.items():
                    if count <= index < before:
                        table.pages[index] = b"", version + 1
                        self._tracker.mark("page", number, index)
            self._dispatcher.answer(call, None)

        self._dispatcher.postpone(call, request)
        removed = [key for key in self.copies.pages if key[0] == number and key[1] >= count]
        self.copies.invalidate(removed, [number], resize)
        return LATER

    def _info(self, _: StoreCall, request: wire.DescribeTable) -> tuple[Any, ...]:
        table = self._table(request.table)
        queues = [len(page.queue) for key, page in self.locks.pages.items() if key[0] == request.table]
        counters = table.reads, table.transfers, table.writes, table.conflicts
        return table.name, table.count, table.page_length, len(queues), sum(queues), *counters

    # -- reading and locking -----------------------------------------------------------------------------

    def _describe(self, key: PageKey) -> str:
        table = self.tables.get(key[0])
        return f"page {key[1]} of " + (f"table {table.name!r}" if table else "a destroyed table")

    def _page(self, key: PageKey) -> tuple[bytes, int]:
        table = self._table(key[0])
        if key[1] >= table.count:
            raise UsageError(f"there is no {self._describe(key)}. Use an index below {table.count}")
        return table.pages.get(key[1], _UNWRITTEN)

    def _fetch(self, key: PageKey, known: int | None) -> tuple[bytes | None, int]:
        data, version = self._page(key)
        table = self.tables[key[0]]
        self._tracker.mark("table", key[0])
        table.reads += 1
        table.transfers += version != known
        return None if version == known else data, version

    def _read(self, call: StoreCall, request: wire.ReadPage) -> tuple[bytes | None, int, float]:
        data, version = self._fetch(request.key, request.known)
        if request.timestamp is None:
            return data, version, 0.0
        return data, version, self.copies.grant(request.key, call.session, request.timestamp)

    def _lock(self, call: StoreCall, request: wire.LockPage) -> object:
        def granted(claim: PageClaim) -> None:
            self.locks.hold_for(claim, request.duration)
            try:
                self._dispatcher.answer(call, (call.number, *self._fetch(request.key, request.known)))
            except DSMError as error:  # the page was removed during the wait
                self.locks.refuse(claim, error)

        self._page(request.key)
        self._dispatcher.postpone(call, request)
        self.locks.acquire(
            PageClaim(call, request.thread, [request.key], request.shared, granted), request.timeout
        )
        return LATER

    def _held(self, call: StoreCall, lock: int) -> PageClaim:
        claim = self.locks.claims.get(call.sibling(lock))
        if claim is None or claim.committing or claim.held < len(claim.keys):
            raise lock_expired()
        return claim

    def _renew(self, call: StoreCall, request: wire.RenewLock) -> None:
        self.locks.hold_for(self._held(call, request.lock), request.duration)

    # -- committing --------------------------------------------------------------------------------------

    def _commit(self, call: StoreCall, request: CommitPages) -> object:
        in_use = False
        for key in request.writes:
            self.copies.dropped(key, call.session, request.timestamp)
            in_use = in_use or key in self.locks.pages or key in self.copies.pages
        if request.lock is None and not in_use:
            return self._store(request)

        def invalidate(claim: PageClaim) -> None:
            claim.committing = True
            self.copies.invalidate(claim.keys, claim.keys, lambda: self._finish(call, request, claim))

        self._dispatcher.postpone(call, request)
        keys = sorted(request.writes)
        if request.lock is None:
            self._validate(request)  # do not wait if the commit has already lost
            self.locks.acquire(PageClaim(call, request.thread, keys, False, invalidate), request.timeout)
        else:
            claim = self._held(call, request.lock)
            if claim.shared or claim.keys != keys:
                raise WireError("malformed commit: its lock is shared, or belongs to another page")
            invalidate(claim)
        return LATER

    def _finish(self, call: StoreCall, request: CommitPages, claim: PageClaim) -> None:
        try:
            self._dispatcher.answer(call, self._store(request))
        except DSMError as error:
            self._dispatcher.fail(call, error)
        self.locks.release(claim)

    def _validate(self, request: CommitPages) -> None:
        for key, data in request.writes.items():
            self._page(key)
            if len(data) > self.tables[key[0]].page_length:
                raise WireError(f"malformed commit: {len(data)} bytes do not fit into {self._describe(key)}")
        for key, expected in request.expected.items():
            version = self._page(key)[1]
            if version != expected:
                self.tables[key[0]].conflicts += 1
                self._tracker.mark("table", key[0])
                raise ConflictError(
                    f"cannot commit: {self._describe(key)} has version {version}, not {expected}. Nothing "
                    "was written. Read the page and try again"
                )

    def _store(self, request: CommitPages) -> list[int]:
        self._validate(request)
        versions = []
        for (number, index), data in request.writes.items():
            table = self.tables[number]
            version = table.pages.get(index, _UNWRITTEN)[1] + 1
            table.pages[index] = data, version
            table.writes += 1
            if self._tracker.active:
                self._tracker.mark("table", number)
                self._tracker.mark("page", number, index)
            versions.append(version)
        return versions
