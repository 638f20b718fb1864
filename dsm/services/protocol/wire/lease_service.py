"""The binary messages that clients and lease servers exchange.

This module defines how messages are encoded, and validates their headers.
All integers are little-endian::

    request, 64 bytes                             reply, 32 bytes
    offset  0  op       u8     8  payload  u64    offset  0  op        u8    8  payload  u64
            1  flags    u8    16  offset   u64            1  status    u8   16  a        u64
            2  (zero)   u16   24  count    u64            2  (zero)    u16  24  b        u64
            4  number   u32   32  id       16s            4  number    u32
                              48  key      16s

`payload` is the number of bytes that follow.  A connection's replies are sent in the order of its requests,
and each repeats its request's op and number.  If the status is not 0, it is a `dsm.errors.Status`, and the
payload is an error message in UTF-8.

=======  ===============================================  =================================================
op       request                                          reply
=======  ===============================================  =================================================
LEASE    count: bytes; offset: duration in ms             payload: id, write key, read key; a: bytes; b: ms
GET      offset, count (or `TO_THE_END`)                  payload: the bytes; a: byte count; b: ms left
SET      offset, payload = count: the bytes               a: byte count; b: ms left
RENEW    offset: duration in ms from now                  a: bytes of the lease; b: ms left
RELEASE                                                   a: bytes of the lease
INFO                                                      a: bytes; b: ms left; payload: one row
LIST     offset: rows to skip; count: row limit           payload: rows, earliest expiry first; a: total
FIGURES                                                   payload: a u64 for each of `FIGURES`
PING                                                      a: the protocol's version
STORE                                                     the connection switches to
`dsm.services.protocol.wire.store.framing`
=======  ===============================================  =================================================
"""

import struct
from enum import IntEnum
from typing import Final, NamedTuple

from dsm.base.limits import MAX_LEASE_ERROR_BYTES, MAX_LEASE_ROWS, MAX_LEASE_TRANSFER_BYTES
from dsm.base.units import MAX_DURATION_MS
from dsm.errors import DSMError, Status, UsageError, WireError, error_for
from dsm.protocol.wire.handshake import Handshake

#: Version of these messages; increment it whenever their format or meaning changes.
VERSION: Final = 1

#: op, flags, zero, number, payload, offset, count, id and key together.
REQUEST: Final = struct.Struct("<BBHIQQQ32s")
#: op, status, zero, number, payload, a, b.
REPLY: Final = struct.Struct("<BBHIQQQ")
REQUEST_BYTES: Final = REQUEST.size
REPLY_BYTES: Final = REPLY.size
assert (REQUEST_BYTES, REPLY_BYTES) == (64, 32)

ID_BYTES: Final = 16
#: Total length in bytes of an id and a key.
TOKEN_BYTES: Final = 32
NO_TOKEN: Final = bytes(TOKEN_BYTES)
#: The payload of LEASE's reply: id, write key, read key.
KEYS: Final = struct.Struct("<16s16s16s")
#: A count that means all bytes from the offset to the end.
TO_THE_END: Final = 2**64 - 1


class LeaseHandshake(Handshake):
    """One end of a connection between a client and a lease server; see `Handshake`."""

    magic = b"DSML"
    version = VERSION
    client_label = b"dsm leases: client\0"
    server_label = b"dsm leases: server\0"
    protocol = "dsm's lease protocol"
    server_name = "the lease server"


class LeaseOp(IntEnum):
    """Operations of a lease server."""

    LEASE = 1
    GET = 2
    SET = 3
    RENEW = 4
    RELEASE = 5
    INFO = 6
    LIST = 7
    FIGURES = 8
    PING = 9
    STORE = 10


#: Flags of a row.
WRITABLE: Final = 1
MAPPED: Final = 2
#: id, bytes, ms left, age in ms, flags, zero.
ROW: Final = struct.Struct("<16sQQQII")
assert ROW.size == 48

#: The numbers in the reply to FIGURES, in this order.  Later versions may append more.
FIGURES: Final = (
    "size", "used", "free", "largest_free", "cleaning", "leases", "leased_bytes", "peak_used", "connections",
    "opened", "released", "expired", "moved", "refused", "gets", "sets", "bytes_out", "bytes_in",
)  # fmt: skip
_FIGURES = struct.Struct(f"<{len(FIGURES)}Q")


class LeaseEntry(NamedTuple):
    """A row of LIST or INFO."""

    id: bytes
    nbytes: int
    remaining_ms: int
    age_ms: int
    #: Whether the request contained the write key.  Used only in INFO.
    writable: bool = False
    #: Whether the lease is a mapped lease of the cluster.
    mapped: bool = False

    def pack(self) -> bytes:
        """Return the row as 48 bytes."""
        flags = (WRITABLE if self.writable else 0) | (MAPPED if self.mapped else 0)
        return ROW.pack(self.id, self.nbytes, self.remaining_ms, self.age_ms, flags, 0)


# -- requests ----------------------------------------------------------------------------------------------


def check_request(op: int, flags: int, zero: int, payload: int, offset: int, count: int) -> None:
    """Verify the header of a request.

    Raises
    ------
    WireError
        The request is malformed, so the bytes that follow it cannot be read either.
    UsageError
        The request is well-formed, but its arguments are invalid.
    """
    if not LeaseOp.LEASE <= op <= LeaseOp.STORE or flags or zero:
        raise WireError(
            f"malformed request: op {op} with flags {flags} does not exist in version {VERSION} of the lease "
            "service; the connection is closed"
        )
    most = MAX_LEASE_TRANSFER_BYTES if op == LeaseOp.SET else 0
    if payload > most:
        raise WireError(
            f"malformed request: {LeaseOp(op).name} with a payload of {payload} bytes, but at most {most} "
            "are allowed; the connection is closed"
        )
    if op == LeaseOp.SET and count != payload:
        raise UsageError(
            f"cannot write {count} bytes from a payload of {payload} bytes: the sizes must match"
        )
    if op in (LeaseOp.LEASE, LeaseOp.RENEW) and not 1 <= offset <= MAX_DURATION_MS:
        raise UsageError(f"cannot lease for {offset} ms: the duration must be from 1 to {MAX_DURATION_MS} ms")
    if op == LeaseOp.LEASE and not count:
        raise UsageError("cannot lease 0 bytes: the minimum is 1")
    if op == LeaseOp.LIST and not 1 <= count <= MAX_LEASE_ROWS:
        raise UsageError(f"cannot list {count} rows at a time: the count must be from 1 to {MAX_LEASE_ROWS}")


# -- replies -----------------------------------------------------------------------------------------------


def reply(op: int, number: int, payload: bytes = b"", a: int = 0, b: int = 0) -> bytes:
    """Return the reply to a request that succeeded."""
    return REPLY.pack(op, 0, 0, number, len(payload), a, b) + payload


def error_reply(op: int, number: int, status: int, message: str) -> bytes:
    """Return the reply to a request that failed."""
    text = message.encode("utf-8", "replace")[:MAX_LEASE_ERROR_BYTES].decode("utf-8", "ignore").encode()
    return REPLY.pack(op, status, 0, number, len(text), 0, 0) + text


def check_reply(
    expected: tuple[int, int], op: int, status: int, zero: int, number: int, payload: int, most: int
) -> None:
    """Verify that the header of a reply matches its request.

    Parameters
    ----------
    expected
        Op and number of the request.
    most
        Maximum size of the payload in bytes if the request succeeded.

    Raises
    ------
    WireError
        The header does not match, so the connection can no longer be used.
    """
    if status:
        most = MAX_LEASE_ERROR_BYTES
    if (op, number) != expected or zero or payload > most:
        raise WireError(
            f"unexpected reply: the lease server sent {payload} bytes in reply to op {op}, number {number}, "
            f"but the next reply must be to op {expected[0]}, number {expected[1]}, with at most {most} "
            "bytes. Install the same version of dsm on both sides"
        )


def error_of(status: int, message: bytes) -> DSMError:
    """Return the exception for an error reply."""
    text = message.decode("utf-8", "replace")
    if status not in Status.__members__.values():
        return WireError(
            f"the server answered with status {status}, which this version does not know: {text}"
        )
    return error_for(status, text)


def rows(payload: bytes) -> list[LeaseEntry]:
    """Return the rows of LIST and INFO.

    Raises
    ------
    WireError
        The payload is malformed.
    """
    if len(payload) % ROW.size:
        raise WireError(
            f"malformed list of leases: its size, {len(payload)} bytes, is not a multiple of {ROW.size}"
        )
    return [
        LeaseEntry(identity, nbytes, remaining, age, bool(flags & WRITABLE), bool(flags & MAPPED))
        for identity, nbytes, remaining, age, flags, _ in ROW.iter_unpack(payload)
    ]


def pack_figures(figures: dict[str, int]) -> bytes:
    """Return the payload of FIGURES."""
    return _FIGURES.pack(*(figures[name] for name in FIGURES))


def unpack_figures(payload: bytes) -> dict[str, int]:
    """Return the figures in a reply by name, leaving out any that a later version has appended.

    Raises
    ------
    WireError
        The payload is too short.
    """
    if len(payload) < _FIGURES.size or len(payload) % 8:
        raise WireError(
            f"malformed FIGURES reply: expected at least {len(FIGURES)} figures of 8 bytes each, got "
            f"{len(payload)} bytes"
        )
    return dict(zip(FIGURES, _FIGURES.unpack_from(payload), strict=True))
