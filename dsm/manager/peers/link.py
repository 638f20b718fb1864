"""The connection to another node's manager.

A `Link` sends messages in order over one non-blocking TCP socket, and delivers the messages that arrive to
the node's `Inbox`.  The manager's wait does the I/O in C (``links.c``): it sends the queued messages,
receives, checks headers, and reports whole messages.  Pages are sent directly from their frames, and long
payloads are received directly into them.  With TLS, C calls OpenSSL (``tls.c``).  If it cannot, it uses a
local socket that a `TlsBridge` serves.

Data that the peer has not read waits in a queue.  Frames in the queue need no extra memory, but messages do,
so a link is closed when its queued messages take more than `MAX_UNREAD_BYTES`.  A peer that is merely
suspended never comes close to this limit, because each thread of the cluster waits for one answer at a time.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import socket
import struct
import termios
import time
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, cast

from dsm import _native
from dsm._native import ControlBlock, ffi, lib
from dsm.base.limits import MAX_UNREAD_BYTES, PEER_SILENCE_S
from dsm.errors import InternalError, WireError
from dsm.manager.events import Event
from dsm.protocol.wire.address import show_address
from dsm.protocol.wire.header import HEADER_BYTES, HEADER_LIMITS, Family, Fields, check, unpack
from dsm.system.loop import Loop
from dsm.system.tls.policy import is_encrypted

if TYPE_CHECKING:
    from dsm.system.tls.bridge import TlsBridge
    from dsm.system.tls.native import NodeSocket

#: The longest name of a congestion control algorithm (TCP_CA_NAME_MAX).
_ALGORITHM_BYTES = 16
#: Size of a link's receive buffer.
_BUFFER_BYTES = 256 * 1024
#: Copying a payload up to this size costs less than keeping it alive for C.
_COPY_BYTES = 16 * 1024
#: What the wait reports about a link (links.h).
_RECEIVED, _MESSAGES, _HEADER, _DRAINED, _ENDED = (0x10000 << bit for bit in range(5))
#: Extracts tcpi_retransmits, tcpi_probes and tcpi_last_ack_recv (milliseconds ago) from struct tcp_info.
_TCP_INFO = struct.Struct("=2xBB52xI")
_TCP_INFO_BYTES = 104
_COHERENCE, _METADATA = int(Family.COHERENCE), int(Family.METADATA)
_EMPTY = memoryview(b"")
_NOT_JOINED = "a node that has not joined sent pages or calls"
_send, _send_ref, _flush = lib.dsm_link_send, lib.dsm_link_send_ref, lib.dsm_link_flush
_from_buffer = ffi.from_buffer
_allocate = ffi.new_allocator(should_clear_after_alloc=False)


class Traffic:
    """The number of messages and bytes that were sent and received."""

    __slots__ = ("bytes_in", "bytes_out", "messages_in", "messages_out")

    def __init__(self) -> None:
        self.messages_in = self.messages_out = self.bytes_in = self.bytes_out = 0

    def add(self, other: Traffic) -> None:
        """Add the counts of `other`."""
        for name in self.__slots__:
            setattr(self, name, getattr(self, name) + getattr(other, name))


class Inbox:
    """The functions to which every link of this node delivers its messages.

    The parts of the manager register them before the loop runs.
    """

    __slots__ = ("adopt", "families", "links", "lost", "pages", "received")

    def __init__(self) -> None:
        #: Family -> handler, called as ``handler(link, fields, payload)`` with each complete message.
        self.families: dict[int, Callable[[Link, Fields, memoryview], None]] = {}
        #: Called as ``pages(link, fields)`` with the header of a page message whose payload is still
        #: arriving.  It must call ``link.sink`` with the memory where the payload belongs.
        self.pages: Callable[[Link, Fields], None]
        #: Called instead, if C has begun to receive that payload.
        self.adopt: Callable[[Link, Fields], None]
        #: Called as ``received(link, fields)`` when that payload is complete.
        self.received: Callable[[Link, Fields], None]
        #: Called once as ``lost(link, reason)`` when a connection has closed.
        self.lost: Event[Link, str] = Event()
        #: The `struct dsm_links` with which new links register.
        self.links: Any

    def connect(self, control_block: ControlBlock) -> None:
        """Let the wait of `control_block` serve the links, and tell it which headers are valid."""
        self.links = control_block.links
        _native.check(lib.dsm_links_configure(self.links, HEADER_LIMITS, MAX_UNREAD_BYTES), "prepare links")

    def route_pending_messages(self, reach: Callable[[int], object]) -> None:
        """Open links for the messages that fast paths have sent without one, or drop these messages."""
        while (node := lib.dsm_links_pending_message_node(self.links)) >= 0:
            reach(node)
            lib.dsm_links_settle_pending_messages(self.links, node)


class Link:
    """The connection to one peer.

    Parameters
    ----------
    loop
        The manager's loop.
    sock
        A connected socket whose peer is authenticated.  With None, the link queues messages until `attach`.
    inbox
        Where to deliver messages.
    leftover
        Bytes that arrived with the end of the handshake.  Call `read` before the loop next waits.
    """

    def __init__(self, loop: Loop, sock: socket.socket | None, inbox: Inbox, leftover: bytes = b"") -> None:
        self.loop = loop
        #: The TCP connection, and the socket that C uses.  They exist only if `is_attached`.
        self.sock: socket.socket
        self._plain: socket.socket
        #: With TLS, the link has either a `struct dsm_tls` or a bridge.
        self._tls: Any = None
        self._bridge: TlsBridge | None = None
        self.is_attached = False
        self._node = -1
        #: The peer's address, for log lines.
        self.name = "a peer"
        self._inbox = inbox
        self._leftover = b""
        self._c = ffi.new("struct dsm_link *")
        #: The C structure has the same counters.
        self.traffic: Traffic = self._c
        buffer = ffi.new("uint8_t[]", _BUFFER_BYTES)
        self._view = memoryview(ffi.buffer(buffer))
        #: Payloads that the queue may still refer to, oldest first.
        self._referenced: deque[object] = deque()
        #: The header of the long payload that is arriving, and the memory that C writes it to.
        self._arriving: Fields
        self._sink = ffi.NULL
        self.closed = False
        #: True if the peer announced that it was leaving, so its death need not be reported.
        self.leaving = False
        code = lib.dsm_link_open(self._c, inbox.links, -1, loop.fileno(), buffer, _BUFFER_BYTES)
        _native.check(code, "open a link")
        if sock is not None:
            self.attach(sock, leftover)

    def attach(self, sock: socket.socket, leftover: bytes) -> None:
        """Give the link its connection, and start to send the queued messages."""
        self.sock, self._leftover, self.is_attached = sock, bytes(leftover), True
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        notice_silence(sock)
        if is_encrypted(sock):
            sock = self._secure(cast("NodeSocket", sock))
        self._plain = sock
        self.loop.watch(sock.fileno(), self._ready)
        _native.check(lib.dsm_link_attach(self._c, sock.fileno()), "open a link")

    def _secure(self, sock: NodeSocket) -> socket.socket:
        """Return the socket that C uses for a TLS connection."""
        self._tls = sock.open_native()
        if self._tls is None:
            plain, self._bridge = sock.bridge(self.loop)
            return plain
        self._c.tls = self._tls
        self._take_decrypted()
        return sock

    def _take_decrypted(self) -> None:
        """Keep the rest of a record that Python has begun to read, because epoll cannot report it."""
        if self._tls is not None and (count := cast("NodeSocket", self.sock).pending()):
            self._leftover += self.sock.recv(count)

    @property
    def node(self) -> int:
        """The peer's node number; -1 if it has none yet."""
        return self._node

    @node.setter
    def node(self, node: int) -> None:
        self._node = node
        lib.dsm_link_set_node(self._c, node)

    # -- out ---------------------------------------------------------------------------------------------

    @property
    def sending(self) -> bool:
        """Whether data is queued for sending.  The queue may refer to frames, which must not change."""
        self._release()
        self._c.is_awaited = self._c.blocked
        return bool(self._referenced or self._c.blocked)

    @property
    def peer(self) -> str:
        """The peer's ``host:port``; a question mark if there is no connection."""
        try:
            return show_address(*self.sock.getpeername()[:2]) if self.is_attached else "?"
        except OSError:
            return "?"

    def send(self, header: bytes, payload: bytes | memoryview | None = None) -> None:
        """Send a message at the end of the loop's round, or earlier with `flush`."""
        if not payload:
            _send(self._c, header, b"", 0)
        elif type(payload) is bytes and len(payload) <= _COPY_BYTES:
            _send(self._c, header, payload, len(payload))
        else:
            if self._referenced:
                self._release()
            memory = _from_buffer(payload)
            self._referenced.append(memory)
            _send_ref(self._c, header, memory, len(memory), type(getattr(payload, "obj", payload)) is bytes)

    def send_now(self, header: bytes, start: bytes, rest: memoryview) -> None:
        """Send a payload of two parts.  The second is copied only if the socket has no room for it."""
        _send(self._c, header, start, len(start))
        if rest:
            lib.dsm_link_extend(self._c, _from_buffer(rest), len(rest))
        self.flush()
        if rest:
            self.copy_queued(rest)

    def flush(self) -> None:
        """Send as much of the queue as the socket accepts.  The next wait reports a failure."""
        if not _flush(self._c):
            self._referenced.clear()
        if self._bridge is not None:
            self._bridge.flush()

    @property
    def unread(self) -> int:
        """The bytes that wait for room in the socket."""
        return int(self._c.unread) if self._c.blocked else 0

    def copy_queued(self, memory: object) -> None:
        """Replace the queued views of `memory` with copies, so that the peer sees no later writes."""
        with _from_buffer(memory) as start:
            lib.dsm_link_copy_queued(self._c, start, len(start))

    def _release(self) -> None:
        """Drop the references to payloads that have been sent."""
        for _ in range(len(self._referenced) - self._c.referenced):
            self._referenced.popleft()

    # -- in ----------------------------------------------------------------------------------------------

    def _ready(self, news: int) -> None:
        """Deliver what the wait has received.  A payload is valid only until its handler returns."""
        try:
            if news & _RECEIVED:
                self._finish_payload()
            if news & _MESSAGES:
                view, families, at, end = self._view, self._inbox.families, self._c.first, self._c.start
                while at < end and not self.closed:
                    fields = unpack(view, at)
                    if self._node < 0 and fields.family != _METADATA:
                        raise WireError(_NOT_JOINED)
                    length = fields.length
                    at += HEADER_BYTES + length
                    families[fields.family](self, fields, view[at - length : at] if length else _EMPTY)
            if news < _HEADER or self.closed:
                return
            if news & _HEADER:
                self._begin_payload()
        except WireError as error:
            self.lose(str(error))
        if news & _DRAINED:
            self._c.is_awaited = False
            self._release()
        if news & _ENDED:
            self.lose(self._why_ended())

    def _begin_payload(self) -> None:
        """Find memory for a long payload, or raise `WireError` if the header is malformed."""
        fields = self._arriving = unpack(self._view, self._c.start)
        check(fields)
        if self._node < 0 and fields.family != _METADATA:
            raise WireError(_NOT_JOINED)
        lib.dsm_link_begin(self._c, fields.length)
        if fields.family == _COHERENCE:
            self._inbox.pages(self, fields)
        else:
            self.sink(memoryview(ffi.buffer(_allocate("char[]", fields.length))))

    def adopt_payload(self) -> None:
        """Take over the pages that a fast path is receiving, if there are any."""
        if self._c.receiver:
            self._c.receiver = ffi.NULL
            self._arriving = unpack(ffi.buffer(self._c.arriving))
            self._inbox.adopt(self, self._arriving)

    def _finish_payload(self) -> None:
        fields, memory, self._sink = self._arriving, self._sink, ffi.NULL
        if fields.family == _COHERENCE:
            self._inbox.received(self, fields)
        else:
            self._inbox.families[fields.family](self, fields, memoryview(ffi.buffer(memory)))

    def sink(self, target: memoryview | None, fd: int = -1, offset: int = 0) -> None:
        """Set the memory for the whole of the long payload that is arriving; None drops the payload.

        Another call redirects the `missing` bytes.  Bytes that have already been stored stay where they are.
        If `target` maps the file `fd` from `offset` on, passing both makes the link write to the file.
        """
        length = self._arriving.length
        if target is not None and len(target) != length:
            raise InternalError(f"sink() was given {len(target)} bytes for a payload of {length}")
        self._sink = ffi.NULL if target is None else _from_buffer(target, require_writable=True)
        lib.dsm_link_sink(self._c, self._sink, fd, offset)

    @property
    def missing(self) -> int:
        """The number of bytes of the long payload that have yet to be stored."""
        return int(self._c.missing)

    def _why_ended(self) -> str:
        state = self._c
        if state.send_error == errno.EOVERFLOW:
            return f"it is not reading: the messages queued for it take more than {MAX_UNREAD_BYTES} bytes"
        if self._bridge is not None and self._bridge.failure:
            return f"receiving failed: {self._bridge.failure}"
        if state.receive_error == errno.EBADMSG:
            return "TLS failed: a record was corrupted or forged. Check the network between the hosts"
        if state.receive_error:
            return f"receiving failed: {os.strerror(state.receive_error)}"
        if state.send_error not in (0, errno.EPIPE, errno.ECONNRESET):
            return f"sending failed: {os.strerror(state.send_error)}"
        is_cut = state.missing or state.start < state.end
        return "the peer closed the connection" + (" in the middle of a message" if is_cut else "")

    # -- before the loop serves the link -----------------------------------------------------------------

    def wait_message(self, deadline: float) -> tuple[Fields, memoryview]:
        """Block until the next message has arrived, and read nothing beyond it.

        Raises
        ------
        EOFError, OSError, WireError
            The peer closed the connection; it failed or the deadline passed; the header is malformed.
        """
        try:
            fields = unpack(self._wait_bytes(HEADER_BYTES, deadline))
            check(fields)
            return fields, self._wait_bytes(fields.length, deadline)
        finally:
            self.sock.setblocking(False)

    def _wait_bytes(self, count: int, deadline: float) -> memoryview:
        data, self._leftover = bytearray(self._leftover[:count]), self._leftover[count:]
        while len(data) < count:
            self.sock.settimeout(max(0.001, deadline - time.monotonic()))
            part = self.sock.recv(count - len(data))
            if not part:
                raise EOFError
            data += part
        self._take_decrypted()
        return memoryview(data)

    def read(self) -> None:
        """Deliver the messages that arrived with the end of the handshake."""
        data, self._leftover = self._leftover, b""
        if data and not self.closed:
            self._view[: len(data)] = data
            self._c.end = len(data)
            self._ready(lib.dsm_link_cut(self._c))

    def deliver(self, fields: Fields, payload: bytes) -> None:
        """Deliver a message that was read before the loop ran."""
        if not self.closed:
            try:
                self._inbox.families[fields.family](self, fields, memoryview(payload))
            except WireError as error:
                self.lose(str(error))

    # -- the end -----------------------------------------------------------------------------------------

    def check_silence(self) -> None:
        """Close the link if the peer's host has not acknowledged any sent data for `PEER_SILENCE_S`.

        When a process is stopped, its receive window fills up.  Its host still answers window probes, but the
        kernel sends them less and less often.  So the host counts as silent only after a retransmission or
        two unanswered probes in a row (a single probe may still be in flight).  TCP_USER_TIMEOUT is
        unsuitable, because it closes the connection even if every probe is answered.
        """
        if not self.is_attached:
            return
        self._release()  # an idle link must not keep its last payloads alive
        try:
            queued = fcntl.ioctl(self.sock, termios.TIOCOUTQ, bytes(4))  # SIOCOUTQ: unacknowledged bytes
        except OSError:  # under gVisor, only TCP's own timeouts apply
            return
        info = self.sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO_BYTES)
        retransmits, probes, silent_ms = _TCP_INFO.unpack_from(info)
        if any(queued) and (retransmits or probes > 1) and silent_ms > PEER_SILENCE_S * 1000:
            self.lose(f"its host has not answered for {silent_ms / 1000:.0f} s")

    def lose(self, reason: str) -> None:
        """Close the connection, and report the reason to the inbox."""
        if not self.closed:
            self.close()
            self._inbox.lost(self, reason)

    def close(self) -> None:
        """Close the connection without reporting it to the inbox."""
        if not self.closed:
            self.closed = True
            if self._bridge is not None:
                # The local socket holds less than TCP does, so flushed messages may still be in the queue.
                while self._bridge.flush() and self._c.blocked:
                    self._c.blocked = False
                    _flush(self._c)
                self._bridge.close()
            lib.dsm_link_close(self._c)
            if self.is_attached:
                self.loop.unwatch(self._plain.fileno())
                self._plain.close()
            self._referenced.clear()
            self._sink, self._tls = ffi.NULL, None


def avoid_pacing(sock: socket.socket) -> None:
    """Replace BBR with CUBIC, or with Reno if CUBIC needs a privilege (docs/internals/links.md).

    Call this before the socket connects or listens.  Once BBR has started, the kernel keeps pacing.
    """
    option = socket.IPPROTO_TCP, socket.TCP_CONGESTION
    for algorithm in b"cubic", b"reno":
        with contextlib.suppress(OSError):
            if sock.getsockopt(*option, _ALGORITHM_BYTES).startswith(b"bbr"):
                sock.setsockopt(*option, algorithm)


def notice_silence(sock: socket.socket) -> None:
    """Let the kernel close an idle connection if the peer's host does not answer for `PEER_SILENCE_S`."""
    probes = 3
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, PEER_SILENCE_S // 3)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, PEER_SILENCE_S * 2 // 3 // probes)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, probes)
