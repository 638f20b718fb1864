"""The client's side of the lease protocol, without I/O.

`ClientProtocol` turns requests into bytes to send, and received bytes into replies.  Both front ends use it:
`dsm.client.connection` with a blocking socket, `dsm.client.asynchronous` with an asyncio transport.
"""

from collections import deque
from typing import Final

from dsm.errors import ClosedError, DSMError, NodeLostError, UsageError, WaitTimeoutError, WireError
from dsm.services.protocol.wire import lease_service as wire
from dsm.services.protocol.wire.lease_service import REPLY, REPLY_BYTES, REQUEST, LeaseOp

#: Bytes to write.
Buffer = bytes | bytearray | memoryview
#: The operation, token (id and key), offset, count, bytes to write, and maximum size of the reply's payload.
Request = tuple[LeaseOp, bytes, int, int, Buffer, int]
#: The payload, and the header fields ``a`` and ``b``, whose meaning depends on the operation.
Reply = tuple[bytes, int, int]

#: Repeating these operations does no harm, so they can be sent again if the connection breaks.
REPEATABLE: Final = frozenset(LeaseOp) - {LeaseOp.LEASE, LeaseOp.RELEASE}
#: Number of bytes to copy in one step.  Up to this size, `memcpy` copies from the first byte to the last.
#: Beyond it, `memcpy` alternates between several pages, and a node's read-ahead does not recognize this
#: pattern.
COPY_BYTES: Final = 256 * 1024

_pack = REQUEST.pack
_unpack = REPLY.unpack_from


class ClientProtocol:
    """The state of a connection after the handshake.  Replies arrive in the order of the requests.

    Attributes
    ----------
    missing
        Number of bytes needed to complete the reply that is being received; 0 between replies.  Receiving
        exactly this number of bytes avoids copying a long payload.
    """

    __slots__ = ("_head", "_number", "_parts", "_pending", "missing")

    def __init__(self) -> None:
        self._number = 0
        #: Op, number and maximum payload size of each request that has no reply yet.
        self._pending: deque[tuple[int, int, int]] = deque()
        #: The parts received so far of a reply's payload (if `_head` is set) or of its header.
        self._parts: list[bytes] = []
        #: The header fields ``status``, ``a`` and ``b`` of the reply whose payload is being received.
        self._head: tuple[int, int, int] | None = None
        self.missing = 0

    @property
    def pending(self) -> int:
        """Number of requests that are waiting for a reply."""
        return len(self._pending)

    def request(self, op: int, token: bytes, offset: int, count: int, nbytes: int, limit: int) -> bytes:
        """Return a request's header, which must be followed by `nbytes` bytes of payload.

        `limit` is the maximum size of the reply's payload in bytes.
        """
        number = (self._number + 1) & 0xFFFFFFFF
        header = _pack(op, 0, 0, number, nbytes, offset, count, token)
        self._number = number
        self._pending.append((op, number, limit))
        return header

    def receive(self, data: bytes) -> list[Reply | DSMError]:
        """Process received bytes; return the replies that they complete, including server errors.

        Raises
        ------
        WireError
            The bytes do not match the pending requests, so the connection can no longer be used.
        """
        replies: list[Reply | DSMError] = []
        pending = self._pending
        position, end = 0, len(data)
        if self.missing:
            position = min(self.missing, end)
            self._parts.append(data if position == end else data[:position])
            self.missing -= position
            if self.missing:
                return replies
            whole = self._parts[0] if len(self._parts) == 1 else b"".join(self._parts)
            self._parts.clear()
            if self._head is None:  # the bytes were the rest of a header
                data = whole + data[position:]
                position, end = 0, len(data)
            else:
                pending.popleft()
                status, a, b = self._head
                replies.append(wire.error_of(status, whole) if status else (whole, a, b))
                self._head = None
        while position < end:
            if not pending:
                raise WireError(
                    "the lease server sent an unrequested reply. Install the same version of dsm on "
                    "both sides"
                )
            if end - position < REPLY_BYTES:
                self._parts.append(data[position:])
                self.missing = REPLY_BYTES - (end - position)
                break
            op, status, zero, number, nbytes, a, b = _unpack(data, position)
            expected_op, expected_number, limit = pending[0]
            if op != expected_op or number != expected_number or status or zero or nbytes > limit:
                wire.check_reply((expected_op, expected_number), op, status, zero, number, nbytes, limit)
            start = position + REPLY_BYTES
            position = start + nbytes
            if position > end:
                self._head = status, a, b
                self.missing = position - end
                if start < end:
                    self._parts.append(data[start:])
                break
            pending.popleft()
            payload = data[start:position]
            replies.append(wire.error_of(status, payload) if status else (payload, a, b))
        return replies


def fixed(data: Buffer) -> bytes | memoryview:
    """Return a copy of `data`, or `data` itself if it is immutable.

    `data` may be a shared array.  Copying it here fetches absent pages, or raises the error that explains
    why they are lost.  Sending such pages directly would just fail with EFAULT.
    """
    if isinstance(data, bytes) or (isinstance(data, memoryview) and isinstance(data.obj, bytes)):
        return data
    if len(data) <= COPY_BYTES:
        return bytes(data)
    view = memoryview(data)
    return b"".join([view[start : start + COPY_BYTES] for start in range(0, len(view), COPY_BYTES)])


# -- errors ------------------------------------------------------------------------------------------------


def connect_failure(address: str, error: Exception, timeout: float | None) -> DSMError:
    """Return the error to raise after connecting or the handshake has failed."""
    if isinstance(error, DSMError):
        return type(error)(f"cannot connect to {address}: {error}")
    if isinstance(error, TimeoutError):
        return WaitTimeoutError(
            f"cannot connect to {address}: no lease server answered within {timeout} s. Check the address, "
            "or pass a longer timeout"
        )
    if isinstance(error, OSError):
        return NodeLostError(
            f"cannot connect to {address}: no lease server answers ({error.strerror or error}). Start one "
            "with `dsm serve`, or check the address"
        )
    # The host is not a valid DNS name.
    return UsageError(f"cannot connect to {address!r}: not a valid address ({error}). Write HOST:PORT")


def closed_error() -> ClosedError:
    """Return the error to raise when a closed client is used."""
    return ClosedError("this lease client is closed. Connect again")
