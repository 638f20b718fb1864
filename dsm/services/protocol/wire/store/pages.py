"""Requests to the store about versioned pages.  `framing` describes the frames that carry them."""

from typing import Annotated, Final

import msgspec

from dsm.base.limits import MAX_NAME_BYTES, MAX_PAGE_LENGTH, MAX_TRANSACTION_PAGES
from dsm.services.protocol.wire.store.framing import Natural, Seconds, StoreRequest

#: The number of a table and the index of a page.
PageKey = tuple[Natural, Natural]
_FEW = msgspec.Meta(max_length=MAX_TRANSACTION_PAGES)

#: Topic of the notice that a client must drop its copy of a page.  Arguments: table, index, serial.
INVALIDATE: Final = "invalidate"


class OpenTable(StoreRequest):
    """Open a table, or create it if `count` is given.  Answer: its number and its page length."""

    name: Annotated[str, msgspec.Meta(min_length=1, max_length=MAX_NAME_BYTES)]
    count: Natural | None
    page_length: Annotated[int, msgspec.Meta(ge=1, le=MAX_PAGE_LENGTH)] | None


class DescribeTable(StoreRequest):
    """Answer: the fields of `dsm.TableInfo`, in declaration order."""

    table: Natural


class ResizeTable(StoreRequest):
    """Change the number of pages.  None destroys the table."""

    table: Natural
    count: Natural | None


class GetVersion(StoreRequest):
    """Answer: the version of the page."""

    key: PageKey


class ReadPage(StoreRequest):
    """Answer: the data (None if the version equals `known`), the version, and how long to cache the page."""

    key: PageKey
    known: Natural | None
    #: Orders the reads and commits of a session (see `CommitPages`); None if the client does not cache.
    timestamp: Natural | None


class Invalidated(StoreRequest):
    """Acknowledge the `INVALIDATE` notice with this serial number."""

    serial: Natural


class LockPage(StoreRequest):
    """Lock a page.

    Answer: the lock's id (this request's number), then the data and version as for `ReadPage`.
    """

    key: PageKey
    known: Natural | None
    shared: bool
    duration: Seconds
    #: Identifies the thread or task within its session, to detect deadlocks.
    thread: Natural
    timeout: Seconds | None


class RenewLock(StoreRequest):
    """Renew a lock that this connection holds, so that it expires `duration` seconds from now."""

    lock: Natural
    duration: Seconds


class CommitPages(StoreRequest):
    """Apply all `writes` if every page in `expected` has the given version.  Answer: the new versions."""

    expected: Annotated[dict[PageKey, Natural], _FEW]
    writes: Annotated[dict[PageKey, bytes], _FEW]
    #: The client has already dropped the copies of `writes` that it read with a lower timestamp.
    timestamp: Natural
    thread: Natural
    timeout: Seconds | None
    #: An exclusive lock of this connection on the only page in `writes`.  The commit releases it.
    lock: Natural | None = None
