"""Lease requests and lease handles, shared by the blocking and asyncio clients.

This module contains the requests and the decoding of their replies, `ServerLeaseInfo`, and the base class of
both kinds of handles.  It does not open connections.
"""

from __future__ import annotations

import contextlib
import math
import time
from typing import TYPE_CHECKING, Any, Final, NoReturn

from dsm.base.limits import MAX_LEASE_ROWS
from dsm.base.masks import check_unmasked
from dsm.base.units import Duration, bytes_of, milliseconds_of
from dsm.client.protocol import Buffer, Reply, Request
from dsm.errors import ClosedError, PeerError, UnknownLeaseError, UsageError, WireError
from dsm.services.protocol.leases.lease_handle import LeaseHandle
from dsm.services.protocol.leases.lease_token import parse_token
from dsm.services.protocol.wire import lease_service as wire
from dsm.services.protocol.wire.lease_service import KEYS, NO_TOKEN, ROW, LeaseOp

if TYPE_CHECKING:
    import uuid

_GET = LeaseOp.GET
_SET = LeaseOp.SET
#: Size limit for the reply to FIGURES.  Newer servers may send more figures than this version knows.
_FIGURES_LIMIT = 1024

PING: Final[Request] = LeaseOp.PING, NO_TOKEN, 0, 0, b"", 0
FIGURES: Final[Request] = LeaseOp.FIGURES, NO_TOKEN, 0, 0, b"", _FIGURES_LIMIT

#: The fields of a handle: id, write key, read key, size in bytes, and milliseconds left.
HandleFields = tuple[bytes, bytes | None, bytes | None, int, int]


class ServerLeaseInfo:
    """A lease, as listed by `LeaseClient.leases`.

    Attributes
    ----------
    nbytes
        The requested size in bytes.
    expires_in, age
        Seconds until the lease expires, and seconds since it began.
    mapped
        True for a lease of the server's cluster, which workers map; False for memory of the server.
    """

    __slots__ = ("_id", "age", "expires_in", "mapped", "nbytes")

    def __init__(self, row: wire.LeaseEntry) -> None:
        self._id = row.id
        self.nbytes = row.nbytes
        self.expires_in = row.remaining_ms / 1000
        self.age = row.age_ms / 1000
        self.mapped = row.mapped

    @property
    def id(self) -> uuid.UUID:
        """The lease's id."""
        import uuid

        return uuid.UUID(bytes=self._id)

    def __repr__(self) -> str:
        return f"<ServerLeaseInfo {self.id}: {self.nbytes} bytes, {self.expires_in:.1f} s left>"


# -- requests about a server -------------------------------------------------------------------------------


def lease_request(nbytes: int | str, duration: Duration) -> Request:
    """Return the request for a new lease.  `leased` decodes the reply."""
    size = bytes_of(nbytes, "nbytes")
    return LeaseOp.LEASE, NO_TOKEN, milliseconds_of(duration), size, b"", KEYS.size


def leased(reply: Reply) -> HandleFields:
    """Return the fields of a new lease's handle."""
    payload, nbytes, remaining_ms = reply
    if len(payload) != KEYS.size:
        raise WireError(f"the lease server answered LEASE with {len(payload)} bytes instead of {KEYS.size}")
    identity, key, read_key = KEYS.unpack(payload)
    return identity, key, read_key, nbytes, remaining_ms


def open_request(token: str) -> Request:
    """Return the request for the lease that a token refers to.  `opened` decodes the reply."""
    identity, key = parse_token(token)
    return LeaseOp.INFO, identity + key, 0, 0, b"", ROW.size


def opened(token: str, reply: Reply) -> HandleFields:
    """Return the fields of the handle for a lease that was opened by token."""
    identity, key = parse_token(token)
    rows = wire.rows(reply[0])
    if len(rows) != 1 or rows[0].id != identity:
        raise WireError("the lease server answered INFO with details of the wrong lease")
    row = rows[0]
    write_key, read_key = (key, None) if row.writable else (None, key)
    return identity, write_key, read_key, row.nbytes, row.remaining_ms


def list_request(skip: int) -> Request:
    """Return the request that lists the leases after the first `skip`.  `listed` decodes the reply."""
    return LeaseOp.LIST, NO_TOKEN, skip, MAX_LEASE_ROWS, b"", MAX_LEASE_ROWS * ROW.size


def listed(found: list[ServerLeaseInfo], reply: Reply) -> bool:
    """Add the leases in a reply to those found so far; return whether the list is complete."""
    payload, total, _ = reply
    rows = [ServerLeaseInfo(row) for row in wire.rows(payload)]
    found += rows
    return not rows or len(found) >= total


# -- handles -----------------------------------------------------------------------------------------------


class ClientLease(LeaseHandle):
    """State common to `RemoteLease` and `AsyncRemoteLease`: the keys, the size and the time left.

    Other handles may renew or release the lease, so the deadline is the one that the server last reported.
    """

    def __init__(self, fields: HandleFields) -> None:
        identity, key, read_key, nbytes, remaining_ms = fields
        super().__init__(identity, key, read_key, nbytes)
        #: The id and the best available key, as sent in requests.
        self._credentials = identity + self._best_key
        #: Deadline in monotonic seconds; -inf once this handle has released the lease.
        self._deadline = time.monotonic() + remaining_ms / 1000

    @property
    def id(self) -> uuid.UUID:
        """The lease's id, which is not secret."""
        import uuid

        return uuid.UUID(bytes=self._id)

    @property
    def expires_in(self) -> float:
        """Seconds until the lease ends, as far as this handle knows; 0 once it has ended."""
        return max(0.0, self._deadline - time.monotonic())

    @property
    def _released(self) -> bool:
        """Whether this handle has released the lease."""
        return self._deadline == -math.inf

    def _get_request(self, offset: int, n: int | None) -> Request:
        if type(offset) is not int or type(n) is not int or offset < 0 or n < 0 or offset + n > self._nbytes:
            offset, n = self._range(offset, n)
        return _GET, self._credentials, offset, n, b"", n

    def _set_request(self, data: Buffer, offset: int) -> Request:
        if type(data) is not bytes:
            data = contiguous(data)
        count = len(data)
        if type(offset) is not int or offset < 0 or offset + count > self._nbytes:
            offset, _ = self._range(offset, count)
        if self._key is None:
            self._need_write_key("written to")
        return _SET, self._credentials, offset, count, data, 0

    def _renew_request(self, duration: Duration) -> Request:
        milliseconds = milliseconds_of(duration)
        self._need_write_key("renewed")
        return LeaseOp.RENEW, self._credentials, milliseconds, 0, b"", 0

    def _release_request(self) -> Request:
        self._need_write_key("released")
        return LeaseOp.RELEASE, self._credentials, 0, 0, b"", 0

    def __reduce__(self) -> NoReturn:
        raise UsageError(
            f"cannot pickle {self!r}: its connection belongs to this process. Send its token instead, and "
            "open the token in the other process"
        )

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id}: {self._nbytes} bytes, {self.expires_in:.1f} s left>"


def ignoring_release_errors(error: BaseException | None) -> contextlib.suppress:
    """At the end of a block, ignore that its lease has already ended, and never hide the block's `error`."""
    return contextlib.suppress(ClosedError, UnknownLeaseError, *(() if error is None else (PeerError,)))


def contiguous(data: Any) -> memoryview:
    """Return a byte view of an object whose memory is contiguous.

    Raises
    ------
    UsageError
        The object does not have contiguous bytes.
    """
    check_unmasked(data, "write the array to a lease")
    try:
        return memoryview(data).cast("B")
    except (TypeError, ValueError) as error:
        raise UsageError(
            f"cannot write a {type(data).__name__} to a lease: {error}. Pass bytes or a contiguous array"
        ) from None
