"""Moves bytes between a TLS connection and one end of a socket pair.

The other end is an ordinary descriptor, so C code can use it and another process can receive it.  Each
direction reads only after it has written everything that it read before, so a slow reader still slows down
its writer.  When one side ends, the bridge delivers that side's last bytes and then closes the other.
"""

import contextlib
import os
import select
import socket
import ssl
import threading
from collections.abc import Callable

from dsm.base.limits import PEER_SILENCE_S
from dsm.system.loop import HANGUP, IN, OUT, Loop
from dsm.system.network.sockets import hang_up
from dsm.system.processes.signal_mask import block_signals

WOULD_BLOCK = (ssl.SSLWantReadError, ssl.SSLWantWriteError)
HANG_UPS = (ssl.SSLEOFError, ssl.SSLZeroReturnError, ssl.SSLSyscallError)
#: The most data in a TLS record.  A shorter read would leave bytes in OpenSSL, where epoll cannot see them.
_RECORD_BYTES = 16 * 1024
#: How many records each direction moves in one burst.  Larger buffers would make malloc use mmap.
_BURST_RECORDS = 7
_EMPTY = memoryview(b"")


class TlsBridge:
    """Serves two non-blocking sockets in `loop`, and closes both when either ends."""

    def __init__(self, loop: Loop, outer: ssl.SSLSocket, inner: socket.socket) -> None:
        self._loop = loop
        self._outer = outer
        self._inner = inner
        #: Bytes that wait for room in `_outer`, and in `_inner`.
        self._outgoing = self._incoming = _EMPTY
        self._outer_ended = self._inner_ended = False
        self._events = {outer: 0, inner: 0}
        self.closed = False
        #: Why the connection broke; empty if it is open, or if the peer simply closed it.
        self.failure = ""
        self._watch()
        loop.call_later(0, lambda: self._outer_ready(IN))  # the handshake may have read only part of a record

    def flush(self) -> bool:
        """Send as much as the connection accepts; return whether that was everything."""
        while self._send():
            pass
        self._watch()
        return not self._outgoing and not self.closed

    def close(self, forked: bool = False) -> None:
        """Close both sockets.  A forked child must leave them, and the loop, intact for its parent."""
        if not self.closed:
            self.closed = True
            for sock in (self._outer, self._inner):
                if forked:
                    sock.close()
                else:
                    self._loop.unwatch(sock.fileno())
                    hang_up(sock)

    def _outer_ready(self, events: int) -> None:
        if self.closed:
            return
        # `ssl` would report a timeout or a reset as an ordinary end.
        if events & select.EPOLLERR and (code := self._outer.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)):
            self.failure = os.strerror(code)
        if events & (IN | HANGUP):
            self._receive()
        if events & (OUT | HANGUP):
            self._send()
        self._watch()

    def _inner_ready(self, events: int) -> None:
        if events & HANGUP and self._outgoing and not self._inner_ended:
            self._inner_ended = True
            self._loop.call_later(PEER_SILENCE_S, self.close)  # the peer may never read the rest
        if events & (OUT | HANGUP):
            self._receive()
        if events & (IN | HANGUP):
            self._send()
        self._watch()

    def _send(self) -> bool:
        """Encrypt one burst's bytes; return whether there were any, and none are left."""
        if self.closed:
            return False
        if not self._outgoing:
            try:
                self._outgoing = memoryview(self._inner.recv(_BURST_RECORDS * _RECORD_BYTES))
            except BlockingIOError:
                return False
            except ConnectionError:
                pass
            if not self._outgoing:
                self.close()
                return False
        try:
            while self._outgoing:
                self._outgoing = self._outgoing[self._outer.write(self._outgoing) :]
        except WOULD_BLOCK:
            return False
        except OSError:  # `_receive` reports the end, after the peer's last bytes
            self._outgoing = _EMPTY
            with contextlib.suppress(OSError):
                self._outer.shutdown(socket.SHUT_RD)
            return False
        self._outgoing = _EMPTY  # even an empty slice keeps its buffer alive
        return True

    def _receive(self) -> None:
        if not self._incoming and not self._outer_ended:
            self._incoming = memoryview(b"".join(self._decrypt()))
        if self._incoming:
            try:
                sent = self._inner.send(self._incoming, socket.MSG_NOSIGNAL)
            except BlockingIOError:
                return
            except ConnectionError:  # the other end has stopped reading, but may still have bytes to send
                sent = len(self._incoming)
            except OSError as error:  # the stream must not continue with a gap
                self.failure = str(error)
                self.close()
                return
            self._incoming = self._incoming[sent:] or _EMPTY

    def _decrypt(self) -> list[bytes]:
        records: list[bytes] = []
        try:
            while record := self._outer.read(_RECORD_BYTES):
                records.append(record)
                # After a short record, another read would usually find nothing.
                if len(record) < _RECORD_BYTES or len(records) == _BURST_RECORDS:
                    return records
        except WOULD_BLOCK:
            return records
        except HANG_UPS:
            pass
        except OSError as error:
            self.failure = str(error.strerror)
        self._outer_ended = True
        return records

    def _watch(self) -> None:
        if self._outer_ended and not self._incoming:
            self.close()
        if self.closed:
            return
        incoming, outgoing = self._incoming, self._outgoing
        self._wait_for(self._outer, self._outer_ready, (0 if incoming else IN) | (OUT if outgoing else 0))
        events = IN if not outgoing else 0 if self._inner_ended else HANGUP
        self._wait_for(self._inner, self._inner_ready, events | (OUT if incoming else 0))

    def _wait_for(self, sock: socket.socket, callback: Callable[[int], None], events: int) -> None:
        before, self._events[sock] = self._events[sock], events
        if not events:  # epoll would keep reporting a hang-up
            self._loop.unwatch(sock.fileno())
        elif not before:
            self._loop.watch(sock.fileno(), callback, events)
        elif events != before:
            self._loop.modify(sock.fileno(), events)


# -- for processes without an event loop -----------------------------------------------------------------

_threaded: dict[TlsBridge, Loop] = {}


def bridge_in_thread(start: Callable[[Loop], tuple[socket.socket, TlsBridge]]) -> socket.socket:
    """Run the bridge that `start` makes in a thread, which ends with it; return the plain socket."""
    loop = Loop()
    plain, bridge = start(loop)

    def run() -> None:
        block_signals()
        try:
            loop.run(lambda: bridge.closed)
        finally:
            bridge.close()
            loop.close()
            del _threaded[bridge]

    _threaded[bridge] = loop
    threading.Thread(target=run, name="dsm-tls", daemon=True).start()
    return plain


def _after_fork() -> None:
    while _threaded:
        bridge, loop = _threaded.popitem()
        bridge.close(forked=True)
        loop.close()


os.register_at_fork(after_in_child=_after_fork)
