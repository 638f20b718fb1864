"""Carries messages and byte streams between `dsm run` and its agent on a host, over ssh's input and output.

A packet has a header, a JSON list ``[verb, *arguments]`` and the bytes of a stream.  The receiver
acknowledges a stream's bytes when it has room for more.  A slow reader therefore stalls only the process that
writes to it, and signals and exit statuses still get through.  Both ends send heartbeats.

The background jobs of a login script can write to the same connection.  The receiver skips their text between
packets, and a checksum detects it inside a packet.
"""

import json
import os
import re
import struct
import sys
import zlib
from collections.abc import Callable, Mapping

from dsm.base.version import RELEASE
from dsm.launch.stdio import DRAIN_READS, READ_BYTES, Cursor, Sink
from dsm.system.loop import Loop

#: The agent's first line.  It ends the output of login scripts, and has this form in every version.
GREETING = f"dsm agent {RELEASE} {sys.byteorder}\n".encode()
GREETING_PATTERN = re.compile(rb"dsm agent ([!-~]+) (\w+)\n")
#: Seconds of silence after which the other end counts as lost.
SILENCE_S = 30
#: The stream of rank 0's standard input.
INPUT = -1

#: The marker, the lengths of the list and of the bytes, and the CRC-32 of both.
_HEADER = struct.Struct("<4sIII")
_MARKER = b"\xffdsm"
_GARBLED = "another program wrote to the connection. Check the login scripts"
#: A stream pauses when this many of its packets are unacknowledged.
_WINDOW = 4


def output_streams(rank: int) -> tuple[int, int]:
    """Return the streams of a rank's standard output and standard error."""
    return 2 * rank, 2 * rank + 1


class Tunnel:
    """One end of the connection.

    Parameters
    ----------
    loop
        The event loop.
    read_fd, write_fd
        The connection, which the caller closes.
    handlers
        Verb -> the function that takes its arguments.
    broken
        Called with the reason if the other end is silent or sends something other than packets.
    received
        Bytes that the caller has already read.
    """

    def __init__(
        self,
        loop: Loop,
        read_fd: int,
        write_fd: int,
        handlers: Mapping[str, Callable[..., None]],
        broken: Callable[[str], None],
        received: bytes = b"",
    ) -> None:
        self._loop = loop
        self._fd = read_fd
        self._sink = Sink(loop, write_fd, Cursor(), lambda _: None)  # the reading side notices the end
        self._handlers: dict[str, Callable[..., None]] = {
            **handlers,
            "ack": self._acknowledged,
            "cancel": self._end_stream,
            "beat": lambda: None,
        }
        self._broken = broken
        self._received = bytearray(received)
        #: The descriptor of each outgoing stream, and its number of unacknowledged packets.
        self._sources: dict[int, int] = {}
        self._in_flight: dict[int, int] = {}
        self._targets: dict[int, tuple[Callable[[bytes], None], Sink]] = {}
        #: Counted in heartbeats, so that the time during which this process is stopped does not count.
        self._silent_s = 0
        self._closed = False
        #: The longest silence to accept; None: no limit.
        self.timeout_s: float | None = SILENCE_S
        #: True once nothing more will arrive.
        self.at_end = False
        os.set_blocking(read_fd, False)
        loop.watch(read_fd, lambda _: self.receive(1))
        self._beat()

    def set_timeout(self, seconds: float | None) -> None:
        """Change the longest silence to accept."""
        self.timeout_s = seconds

    def send(self, verb: str, *arguments: object, data: bytes = b"") -> None:
        """Send a message without blocking."""
        if not self._closed:
            text = json.dumps([verb, *arguments]).encode()
            body = text + data
            header = _HEADER.pack(_MARKER, len(text), len(data), zlib.crc32(body))
            self._sink.write(self, header + body + b"\n")  # srun forwards only whole lines

    def receive(self, reads: int = DRAIN_READS) -> None:
        """Handle the messages that have arrived."""
        for _ in range(reads):
            if self.at_end or (data := _read(self._fd)) is None:
                return
            if not data:
                self.at_end = True
                self._loop.unwatch(self._fd)
            self._received += data
            self._dispatch()

    def _dispatch(self) -> None:
        received, start = self._received, _HEADER.size
        while not self._closed:
            if (noise := received.find(_MARKER)) < 0:
                if len(received) > READ_BYTES:
                    self._broken(_GARBLED)
                return
            del received[:noise]
            if len(received) < start:
                return
            _, text_bytes, data_bytes, checksum = _HEADER.unpack_from(received)
            middle, end = start + text_bytes, start + text_bytes + data_bytes
            if data_bytes <= READ_BYTES and len(received) < end:
                return
            if zlib.crc32(received[start:end]) != checksum:
                self._broken(_GARBLED)
                return
            self._silent_s = 0
            verb, *arguments = json.loads(received[start:middle])
            data = bytes(received[middle:end])
            del received[:end]
            if verb == "data":
                self._deliver(arguments[0], data)
            else:
                self._handlers[verb](*arguments)

    def _beat(self) -> None:
        if self._closed:
            return
        if self.timeout_s is not None and self._silent_s >= self.timeout_s:
            self._broken(f"it was silent for {self._silent_s} s. Check the host and the network")
            return
        self._silent_s += 1
        if self._sink.empty:
            self.send("beat")
        self._loop.call_later(1, self._beat)

    def close(self) -> None:
        """Stop sending and receiving."""
        self._closed = self.at_end = True
        for fd in (self._fd, self._sink.fd):
            self._loop.unwatch(fd)
        for stream in list(self._sources):
            self._end_stream(stream)

    # -- streams -----------------------------------------------------------------------------------------

    def accept(self, stream: int, feed: Callable[[bytes], None], sink: Sink) -> None:
        """Pass an incoming stream to `feed`, which writes to `sink`.  Empty bytes mark the end."""
        self._targets[stream] = feed, sink

    def _deliver(self, stream: int, data: bytes) -> None:
        feed, sink = self._targets[stream]
        feed(data)
        sink.when_empty(lambda: self.send("ack", stream))

    def forward(self, stream: int, fd: int) -> None:
        """Send everything that `fd` yields, and then close it."""
        self._sources[stream], self._in_flight[stream] = fd, 0
        self._resume(stream)

    def drain(self, stream: int) -> None:
        """Send what an exited process left in a non-blocking pipe, even if the receiver has no room."""
        for _ in range(DRAIN_READS):
            self._pump(stream)

    def _resume(self, stream: int) -> None:
        try:
            self._loop.watch(self._sources[stream], lambda _: self._pump(stream))
        except PermissionError:  # epoll refuses files, which are always readable
            while stream in self._sources and self._in_flight[stream] < _WINDOW:
                self._pump(stream)

    def _pump(self, stream: int) -> None:
        if stream not in self._sources or (data := _read(self._sources[stream])) is None:
            return
        self.send("data", stream, data=data)
        self._in_flight[stream] += 1
        if not data:
            self._end_stream(stream)
        elif self._in_flight[stream] >= _WINDOW:
            self._loop.unwatch(self._sources[stream])

    def _acknowledged(self, stream: int) -> None:
        self._in_flight[stream] -= 1
        if stream in self._sources and self._in_flight[stream] == _WINDOW - 1:
            self._resume(stream)

    def _end_stream(self, stream: int) -> None:
        if (fd := self._sources.pop(stream, None)) is not None:
            self._loop.unwatch(fd)
            os.close(fd)


def _read(fd: int) -> bytes | None:
    """Read once; return None if that would block.  An error counts as the end of the input."""
    try:
        return os.read(fd, READ_BYTES)
    except BlockingIOError:
        return None
    except OSError:
        return b""
