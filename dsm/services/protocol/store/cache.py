"""A client's cache of versioned pages, and the steps of the operations that use it.

An operation is a generator of `Steps`: it yields requests and receives the values of their answers.  The
blocking client, the asyncio client and the simulator all run the same generators.

Threads and signal handlers share a cache without a lock.  This is safe because of the order of their steps:

* A read inserts its entry *before* it sends its request, and fills that same entry afterwards.  If an
  invalidation overtakes the answer, it removes the entry, and the old data never becomes visible.
* A read takes its timestamp *after* it inserts its entry, and a commit takes its timestamp *before* it
  removes entries.  So if a read has a lower timestamp than the commit, its entry is already gone, and the
  store does not need to send the writer an invalidation for it.
"""

import contextlib
import itertools
from collections import OrderedDict
from collections.abc import Generator, Mapping
from typing import Any

from dsm.errors import LeaseExpiredError
from dsm.services.protocol.wire.store.framing import StoreRequest
from dsm.services.protocol.wire.store.pages import CommitPages, LockPage, PageKey, ReadPage

type Steps[T] = Generator[StoreRequest, Any, T]
#: The contents of a page and its version.
type Versioned = tuple[bytes, int]

_timestamps = itertools.count()


class CachedPage:
    """An entry of the cache.  After `expiry`, the store must confirm the version of its `page`."""

    __slots__ = ("expiry", "page")

    def __init__(self, page: Versioned | None) -> None:
        self.page: Any = page
        self.expiry = 0.0


class PageCache:
    """Caches up to `capacity` pages of the table with this `number`."""

    def __init__(self, number: int, page_length: int, capacity: int) -> None:
        self.number = number
        self.page_length = page_length
        self.capacity = capacity
        #: By index.  The page that was fetched or confirmed longest ago is first.
        self.entries: OrderedDict[int, CachedPage] = OrderedDict()

    def drop(self, index: int) -> None:
        """Invalidate a page."""
        self.entries.pop(index, None)

    def insert(self, index: int, page: Versioned | None) -> CachedPage:
        """Insert or replace the entry of a page.  The new entry starts out expired."""
        entries = self.entries
        entries.pop(index, None)
        entry = entries[index] = CachedPage(page)
        while len(entries) > self.capacity:
            with contextlib.suppress(KeyError):  # another thread has emptied the cache
                entries.popitem(last=False)
        return entry

    def read(self, index: int, now: float) -> Steps[Versioned]:
        """Return a page.  The caller must measure `now` after the read starts and before any request."""
        old = self.entries.get(index) or CachedPage(None)
        valid = now < old.expiry
        known: Versioned | None = old.page  # after `expiry`, which is stored last
        if valid and known:
            return known
        entry = self.insert(index, known)
        timestamp = next(_timestamps) if self.capacity else None
        data, version, seconds = yield ReadPage((self.number, index), known[1] if known else None, timestamp)
        page = entry.page = self._received(known, data, version)
        if seconds:
            entry.expiry = now + seconds
        return page

    def lock(
        self, index: int, shared: bool, duration: float, thread: int, timeout: float | None
    ) -> Steps[tuple[int, Versioned]]:
        """Lock a page; return the number of the lock and the page."""
        old = self.entries.get(index)
        known = old.page if old else None
        request = LockPage(
            (self.number, index), known[1] if known else None, shared, duration, thread, timeout
        )
        lock, data, version = yield request
        return lock, self._received(known, data, version)

    def _received(self, known: Versioned | None, data: bytes, version: int) -> Versioned:
        return known if known and known[1] == version else (self.padded(data), version)

    def padded(self, data: bytes) -> bytes:
        """Pad data with zeros to the length of a page."""
        return data.ljust(self.page_length, b"\0")


def commit(
    caches: Mapping[int, PageCache], expected: dict[PageKey, int], writes: dict[PageKey, bytes], thread: int,
    timeout: float | None, lock: int | None = None,
) -> Steps[list[int]]:  # fmt: skip
    """Write pages if all `expected` versions match; return the new versions.  See `CommitPages`."""
    timestamp = next(_timestamps)
    for number, index in writes:
        caches[number].drop(index)
    versions: list[int] = yield CommitPages(expected, writes, timestamp, thread, timeout, lock)
    for position, ((number, index), data) in enumerate(writes.items()):
        cache = caches[number]
        cache.insert(index, (cache.padded(data), versions[position]))
    return versions


def lock_expired() -> LeaseExpiredError:
    """Return the error for a holder whose lock was revoked."""
    return LeaseExpiredError(
        "the lock on the page has expired, and another thread has taken it. Nothing was written. Pass a "
        "longer duration, or call renew() during long work"
    )
