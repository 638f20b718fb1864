"""Splits the byte stream between two nodes into messages, without a socket.

The reader owns the receive buffer, and decides where the kernel writes the next bytes.  Its caller repeats
three steps::

    count = socket.recv_into(reader.space())      # 0: end of stream; check reader.idle
    reader.fill(count)
    while event := reader.next():
        if event == MESSAGE:    handle(reader.fields, reader.payload)
        elif event == SINK:     reader.sink(frames_for(reader.fields))
        else:                   installed(reader.fields)             # RECEIVED

`MESSAGE` is a complete message.  Its payload is a memoryview that is valid until the next call to the reader.

`SINK` is the header of a coherence message whose payload has not arrived completely.  The caller passes the
memory for the payload to `sink`.  The reader first copies the bytes that it already has.  After that, `space`
returns the rest of this memory, so the kernel writes the remaining bytes directly into the frames.
`RECEIVED` follows when the payload is complete.  Until then, the caller may call `sink` again to redirect the
rest, for example after the region was destroyed.

The buffer does not wrap around.  When it is empty, which is the case after almost every `recv`, the reader
starts at the beginning again.  If an incomplete message is too close to the end of the buffer, the reader
moves it to the front.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from dsm.errors import InternalError, WireError
from dsm.wire.header import HEADER_BYTES, Family, Fields, check, unpack

#: Size in bytes of a connection's receive buffer.
BUFFER_BYTES = 256 * 1024
#: Payloads up to this size stay in the buffer.  Longer ones get their own memory, or go to a sink.
INLINE_BYTES = 64 * 1024
#: Space to offer after a payload that bypassed the buffer.  Another long payload usually follows, and any
#: part of it that arrives in the buffer must be copied.
AFTER_BULK_BYTES = 4 * 1024

#: Events of `FrameReader.next`; 0 means that more bytes are needed.
NEED_MORE: Final = 0
MESSAGE: Final = 1
SINK: Final = 2
RECEIVED: Final = 3

# The order matters: in states up to _IN_PAYLOAD, bytes go to the buffer; in _SINKING and _OWN, they bypass
# it.
_AT_HEADER: Final = 0
_IN_PAYLOAD: Final = 1  # waiting until the buffer holds the whole payload
_SINKING: Final = 2  # the payload goes to the caller's memory, or is dropped
_OWN: Final = 3  # the payload goes to the reader's own memory
_OFFERED: Final = 4  # next() has returned SINK, but sink() has not been called yet
_FAILED: Final = 5

_COHERENCE: Final = int(Family.COHERENCE)
_EMPTY: Final = memoryview(b"")

assert INLINE_BYTES + HEADER_BYTES <= BUFFER_BYTES // 2


class FrameReader:
    """Incremental parser for one connection.  The module's docstring shows how to use it.

    Parameters
    ----------
    buffer_bytes : int, default `BUFFER_BYTES`
        Size of the receive buffer.
    inline_bytes : int, default `INLINE_BYTES`
        Size of the longest payload that stays in the buffer.  It must leave room for a header.

    Attributes
    ----------
    fields : Fields
        Header of the event that `next` returned.
    payload : memoryview
        Payload of a `MESSAGE`, valid until the next call to any method.
    """

    __slots__ = (
        "_after_bulk",
        "_buffer",
        "_capacity",
        "_end",
        "_error",
        "_inline",
        "_length",
        "_own",
        "_placed",
        "_start",
        "_state",
        "_targets",
        "_view",
        "fields",
        "payload",
    )

    def __init__(self, buffer_bytes: int = BUFFER_BYTES, inline_bytes: int = INLINE_BYTES) -> None:
        if inline_bytes + HEADER_BYTES > buffer_bytes:
            raise InternalError(
                f"a buffer of {buffer_bytes} bytes cannot hold a payload of {inline_bytes} bytes"
            )
        self._buffer = bytearray(buffer_bytes)
        self._view = memoryview(self._buffer)
        self._capacity = buffer_bytes
        self._inline = inline_bytes
        #: Unread bytes are buffer[start:end].  Both are 0 if there are none.
        self._start = 0
        self._end = 0
        self._state = _AT_HEADER
        #: Length of the payload that belongs to `fields`, and how much of it has been placed outside the
        #: buffer.
        self._length = 0
        self._placed = 0
        #: Memory for the rest of a payload, in order and without empty views.  If the list is empty, the rest
        #: is discarded.
        self._targets: list[memoryview] = []
        self._own = _EMPTY
        self._after_bulk = False
        self._error: WireError | None = None
        self.fields: Fields = (0,) * 13
        self.payload = _EMPTY

    @property
    def idle(self) -> bool:
        """Whether the reader is between messages, where the stream can end cleanly."""
        return self._state == _AT_HEADER and self._start == self._end

    @property
    def missing(self) -> int:
        """Number of payload bytes that have yet to be stored; meaningful between `SINK` and `RECEIVED`."""
        return self._length - self._placed if _SINKING <= self._state <= _OFFERED else 0

    def space(self) -> memoryview:
        """Return a non-empty buffer for the next bytes of the stream.

        Call this after `next` has returned 0, and call `fill` after each use.
        """
        state = self._state
        if state <= _IN_PAYLOAD:
            start = self._start
            end = self._end
            if start == end:
                self._start = self._end = end = 0
            elif start and self._capacity - start < self._inline + HEADER_BYTES:
                # The rest of the message might not fit after its first part.
                self._view[: end - start] = self._view[start:end]
                self._start, self._end = 0, end - start
                end = self._end
            if self._after_bulk:
                self._after_bulk = False
                return self._view[end : end + AFTER_BULK_BYTES]
            if end == self._capacity:
                raise InternalError("space() was called before next() returned 0")
            return self._view[end:]
        if state <= _OWN:
            if self._targets:
                return self._targets[0]
            # The payload is being discarded.  The buffer is free, because its bytes have been counted as
            # placed.
            return self._view[: min(self._length - self._placed, self._capacity)]
        if self._error is not None:
            raise self._error
        raise InternalError("space() was called between SINK and sink()")

    def fill(self, count: int) -> None:
        """Record that `count` bytes have been written to the start of `space()`."""
        state = self._state
        if state <= _IN_PAYLOAD:
            self._end += count
            if self._end > self._capacity:
                raise InternalError(f"fill({count}) goes beyond the space that was offered")
        elif state <= _OWN:
            self._placed += count
            if self._placed > self._length:
                raise InternalError(f"fill({count}) goes beyond the space that was offered")
            targets = self._targets
            if targets:
                rest = targets[0][count:]
                if rest:
                    targets[0] = rest
                else:
                    del targets[0]
        elif count:
            raise self._error or InternalError("fill() was called between SINK and sink()")

    def feed(self, data: bytes | memoryview) -> None:
        """Add bytes that arrived together with the end of the handshake.

        Raises
        ------
        WireError
            The bytes do not fit into the buffer.
        """
        if self._state > _IN_PAYLOAD or len(data) > self._capacity - self._end:
            raise WireError(f"received more bytes with the handshake ({len(data)}) than fit into the buffer")
        self._view[self._end : self._end + len(data)] = data
        self._end += len(data)

    def next(self) -> int:
        """Return the next event, or 0 if more bytes are needed.

        Raises
        ------
        WireError
            The bytes are malformed.  The rest of the stream cannot be read, so every later call raises the
            same error.
        """
        state = self._state
        if state == _AT_HEADER:
            start = self._start
            if self._end - start < HEADER_BYTES:
                return NEED_MORE
            self.fields = fields = unpack(self._buffer, start)
            try:
                check(fields)
            except WireError as error:
                self._state = _FAILED
                self._error = error
                raise
            self._start = start + HEADER_BYTES
            length = fields[7]
            if not length:
                self.payload = _EMPTY
                return MESSAGE
            self._length = length
            self._placed = 0
            if fields[2] == _COHERENCE:
                start += HEADER_BYTES
                if self._end - start >= length:
                    self.payload = self._view[start : start + length]
                    self._start = start + length
                    return MESSAGE
                self._state = _OFFERED
                return SINK
            if length > self._inline:
                self._own = memoryview(bytearray(length))
                self._place([self._own])
                self._state = state = _OWN
            else:
                self._state = state = _IN_PAYLOAD
        if state == _IN_PAYLOAD:
            start = self._start
            stop = start + self._length
            if self._end < stop:
                return NEED_MORE
            self.payload = self._view[start:stop]
            self._start = stop
            self._state = _AT_HEADER
            return MESSAGE
        if state <= _OWN:
            if self._placed < self._length:
                return NEED_MORE
            self._state = _AT_HEADER
            if state == _SINKING:
                return RECEIVED
            self.payload, self._own = self._own, _EMPTY
            return MESSAGE
        if self._error is not None:
            raise self._error
        raise InternalError("next() was called between SINK and sink()")

    def sink(self, target: memoryview | Sequence[memoryview] | None) -> None:
        """Set the memory for the payload of a `SINK`.

        Another call before `RECEIVED` redirects the rest.  Bytes that have already been stored stay where
        they are.

        Parameters
        ----------
        target : memoryview, sequence of memoryview, or None
            Writable, contiguous memory for the complete payload, including bytes that have already been
            placed.  None discards the rest.
        """
        if self._state == _OFFERED:
            self._state = _SINKING
            start = self._start
            length = self._length
            if isinstance(target, memoryview) and len(target) == length <= self._end - start:
                # A single page that has arrived completely: the usual reply to a fault.
                target[:] = self._view[start : start + length]
                self._start = start + length
                self._placed = length
                return
        elif self._state != _SINKING:
            raise InternalError("sink() was called although no payload is arriving")
        if target is None:
            self._place([])
            return
        targets = [target] if isinstance(target, memoryview) else list(target)
        given = sum(map(len, targets))
        if given != self._length:
            raise InternalError(f"sink() was given {given} bytes for a payload of {self._length}")
        skip = self._placed
        while targets and skip >= len(targets[0]):
            skip -= len(targets[0])
            del targets[0]
        if skip:
            targets[0] = targets[0][skip:]
        self._place(targets)

    def _place(self, targets: list[memoryview]) -> None:
        """Direct the rest of the payload to `targets`, and copy the part that is already in the buffer."""
        start = self._start
        held = min(self._end - start, self._length - self._placed)
        self._placed += held
        # If part of a payload bypasses the buffer, more such messages probably follow.
        self._after_bulk = self._placed < self._length
        stop = start + held
        self._start = stop
        if not targets:
            self._targets = []
            return
        view = self._view
        while start < stop:
            target = targets[0]
            size = len(target)
            if size > stop - start:
                target[: stop - start] = view[start:stop]
                targets[0] = target[stop - start :]
                break
            target[:] = view[start : start + size]
            start += size
            del targets[0]
        self._targets = [target for target in targets if len(target)]
