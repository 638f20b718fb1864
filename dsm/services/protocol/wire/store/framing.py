"""The messages between the store and its clients: framing, and the requests that every service shares.

A frame has an 8-byte header (u32 length of the body, u32 number; little-endian) and a MessagePack body:

=========  ==========================================  =========================================
frame      body                                        number
=========  ==========================================  =========================================
request    ``[class name, field, ...]``                chosen by the client; 0 for no answer
answer     ``[0, value]`` or ``[status, error text]``  that of the request
notice     ``[topic, [argument, ...]]``                0
=========  ==========================================  =========================================

Answers can arrive out of order, because a request may have to wait.
"""

import struct
from typing import Annotated, Any, Final, NamedTuple

import msgspec

from dsm.base.limits import MAX_STORE_FRAME_BYTES
from dsm.errors import Status, WaitTimeoutError, WireError, error_for

_HEADER: Final = struct.Struct("<II")
_HEADER_BYTES: Final = _HEADER.size
_encode = msgspec.msgpack.Encoder().encode

Natural = Annotated[int, msgspec.Meta(ge=0)]
Seconds = Annotated[float, msgspec.Meta(ge=0, le=1e9)]
#: The bodies of the frames that the store sends.
AnswerBody = tuple[int, Any]
NoticeBody = tuple[str, list[Any]]


class StoreRequest(msgspec.Struct, array_like=True, tag=True, gc=False):
    """Base class of requests.  Requests that can wait have a `timeout` in seconds (None for no limit)."""


class BeginSession(StoreRequest):
    """Start a session.  This connection carries its notices, and closing the connection ends it."""

    #: A random number.
    session: Natural
    #: The node of a worker, whose death also ends the session; None for a remote client.
    node: Natural | None


class JoinSession(StoreRequest):
    """Use this connection for the requests of a session."""

    session: Natural


class EndSession(StoreRequest):
    """End the session.  The client has emptied its cache, so writers need not wait for it."""


class Withdraw(StoreRequest):
    """Cancel a waiting request on this connection, or release the lock that the request acquired.

    Answer: whether the request or the lock was found.
    """

    number: Natural


class ServedBy(StoreRequest):
    """With replicas, precedes a remote client's requests: its lease server is on this node."""

    node: Natural


#: The company that the store belongs to.
STORE_COMPANY: Final = 0


class Forwarded(NamedTuple):
    """A frame on its way between a client's node and the node that leads the store."""

    #: Counts the messages in this direction from 1; 0 if the message is only an acknowledgement.
    serial: int
    #: Acknowledges the messages in the other direction up to this serial number.
    seen: int
    connection: int
    number: int
    #: Empty to close the connection.
    body: bytes


def frame(number: int, body: object) -> bytes:
    """Return a frame."""
    data = _encode(body)
    return _HEADER.pack(len(data), number) + data


def value_of(answer: AnswerBody) -> Any:
    """Return the value of an answer, or raise its error."""
    status, value = answer
    if status:
        raise WaitTimeoutError(value) if status == Status.CANCELLED else error_for(status, value)
    return value


class StoreReader:
    """Splits a stream into frames whose bodies have the type `body`."""

    __slots__ = ("_decode", "pending")

    def __init__(self, body: Any) -> None:
        self._decode = msgspec.msgpack.Decoder(body).decode
        #: Bytes that `take` has not used yet.  Append received bytes to it.
        self.pending = bytearray()

    def take(self) -> tuple[int, Any] | None:
        """Return the number and the body of the next frame; None if it is incomplete.

        Raises
        ------
        WireError
            The frame is too long or malformed.
        """
        pending = self.pending
        if len(pending) < _HEADER_BYTES:
            return None
        length, number = _HEADER.unpack_from(pending)
        if length > MAX_STORE_FRAME_BYTES:
            raise WireError(
                f"malformed store message: it has {length} bytes, but the limit is {MAX_STORE_FRAME_BYTES}"
            )
        end = _HEADER_BYTES + length
        if len(pending) < end:
            return None
        try:
            body = self._decode(pending[_HEADER_BYTES:end])
        except (msgspec.MsgspecError, ValueError, TypeError, RecursionError) as error:
            raise WireError(
                f"malformed store message: {error}. Install the same version of dsm on both sides"
            ) from None
        del pending[:end]
        return number, body
