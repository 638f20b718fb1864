"""The connection to another node's manager.

A `Link` sends messages in order over one non-blocking TCP socket, and delivers the messages that arrive to
the node's `Inbox`.  Small messages are buffered until `flush`.  Pages are sent directly from their frames,
without a copy.

Data that the peer has not read waits in a queue.  Frames in the queue need no extra memory, but messages do,
so a link is closed when its queued messages take more than `MAX_UNREAD_BYTES`.  A peer that is merely
suspended never comes close to this limit, because each thread of the cluster waits for one answer at a time.
"""

from __future__ import annotations

import fcntl
import socket
import struct
import termios
from collections import deque
from collections.abc import Callable

from dsm.errors import WireError
from dsm.limits import MAX_UNREAD_BYTES, PEER_SILENCE_S
from dsm.loop import HANGUP, IN, OUT, Loop
from dsm.wire.address import show_address
from dsm.wire.framing import MESSAGE, SINK, FrameReader
from dsm.wire.header import Family, Fields

#: How many times a link calls `recv` before other descriptors get their turn.
_ROUNDS = 16
#: Extracts tcpi_retransmits, tcpi_probes and tcpi_last_ack_recv (milliseconds ago) from struct tcp_info.
_TCP_INFO = struct.Struct("=2xBB52xI")
_TCP_INFO_BYTES = 104
#: Memory of one entry in the queue, including its Python objects.
_ENTRY_BYTES = 300
_METADATA = int(Family.METADATA)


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

    The parts of the manager set them before the loop runs.
    """

    __slots__ = ("families", "lost", "pages", "received")

    def __init__(self) -> None:
        #: Family -> handler, called as ``handler(link, fields, payload)`` with each complete message.
        self.families: dict[int, Callable[[Link, Fields, memoryview], None]] = {}
        #: Called as ``pages(link, fields)`` with the header of a page message whose payload is still
        #: arriving.  It must call ``link.reader.sink`` with the memory where the payload belongs.
        self.pages: Callable[[Link, Fields], None]
        #: Called as ``received(link, fields)`` when that payload is complete.
        self.received: Callable[[Link, Fields], None]
        #: Called once as ``lost(link, reason)`` when a connection has closed.
        self.lost: Callable[[Link, str], None]


class Link:
    """The connection to one peer.

    Parameters
    ----------
    loop
        The manager's loop.
    sock
        A connected socket whose peer is authenticated.
    inbox
        Where to deliver messages.
    """

    def __init__(self, loop: Loop, sock: socket.socket, inbox: Inbox) -> None:
        self.loop = loop
        self.sock = sock
        #: The peer's node number; -1 if it has none yet.
        self.node = -1
        #: The peer's address, for log lines.
        self.name = "a peer"
        self.reader = FrameReader()
        self.traffic = Traffic()
        self._inbox = inbox
        #: Headers and payloads that `flush` will send.
        self._gathered: list[bytes | memoryview] = []
        #: True if the loop will flush this link at the end of its current round.
        self._is_dirty = False
        #: Data that did not fit into the socket, in order.
        self._queue: deque[memoryview] = deque()
        #: Bytes of memory that the queue uses.
        self._unread = 0
        self.closed = False
        #: True if the peer announced that it was leaving, so its death need not be reported.
        self.leaving = False
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        _notice_silence(sock)
        loop.watch(sock.fileno(), self._ready)

    # -- out ---------------------------------------------------------------------------------------------

    @property
    def sending(self) -> bool:
        """Whether data is queued for sending.  The queue may refer to frames, which must not change."""
        return bool(self._queue)

    @property
    def peer(self) -> str:
        """The peer's ``host:port``; a question mark if the connection is closed."""
        try:
            return show_address(*self.sock.getpeername()[:2])
        except OSError:
            return "?"

    def send(self, header: bytes, payload: bytes | memoryview | None = None) -> None:
        """Send a message at the end of the loop's round, or earlier with `flush`."""
        if not self._is_dirty:
            self._is_dirty = True
            self.loop.unflushed.append(self)
        self.traffic.messages_out += 1
        self._gathered.append(header)
        if payload is not None:
            self._gathered.append(payload)

    def send_later(self, header: bytes) -> None:
        """Send a non-urgent message along with the next message, or on its own after a few microseconds.

        It keeps its place in the order, so that it cannot arrive after a newer epoch (ordering rule 31).
        """
        if not self._gathered:
            self.loop.deferred.append(self)
        self.traffic.messages_out += 1
        self._gathered.append(header)

    def flush(self) -> None:
        """Pass the buffered messages to the kernel, and queue whatever does not fit into the socket."""
        gathered = self._gathered
        self._is_dirty = False
        if not gathered or self.closed:
            return
        self._gathered = []
        if self._queue:
            for part in gathered:
                self._enqueue(memoryview(part))
            return
        try:
            if len(gathered) == 1:
                sent = self.sock.send(gathered[0])
                self.traffic.bytes_out += sent
                if sent == len(gathered[0]):
                    return
            else:
                sent = self.sock.sendmsg(gathered[:512])
                self.traffic.bytes_out += sent
        except BlockingIOError:
            sent = 0
        except OSError as error:
            # Close the link later.  The caller may be carrying out the engine's effects, and losing a node
            # would modify the list of effects.
            reason = f"sending failed: {error.strerror}"
            self.loop.call_later(0.0, lambda: self._broken(reason))
            return
        for part in gathered:
            size = len(part)
            if sent >= size:
                sent -= size
            else:
                self._enqueue(memoryview(part)[sent:])
                sent = 0
        if self._queue:
            self.loop.modify(self.sock.fileno(), IN | OUT)

    @property
    def unread(self) -> int:
        """The bytes that wait for room in the socket."""
        return self._unread

    def copy_queued(self, memory: object) -> None:
        """Replace the queued views of `memory` with copies, so that the peer sees no later writes."""
        self._queue = deque(
            memoryview(bytearray(part)) if part.obj is memory else part for part in self._queue
        )

    def _enqueue(self, part: memoryview) -> None:
        """Queue a part that does not fit into the socket."""
        self._queue.append(part)
        before = self._unread
        self._unread += _cost(part)
        if before <= MAX_UNREAD_BYTES < self._unread:
            reason = (
                f"it is not reading: the {len(self._queue)} messages queued for it take more than "
                f"{MAX_UNREAD_BYTES} bytes"
            )
            self.loop.call_later(0.0, lambda: self.lose(reason))

    def _drain(self) -> None:
        queue = self._queue
        while queue:
            parts = [queue[i] for i in range(min(len(queue), 64))]
            try:
                sent = self.sock.sendmsg(parts)
            except BlockingIOError:
                return
            except OSError as error:
                self._broken(f"sending failed: {error.strerror}")
                return
            self.traffic.bytes_out += sent
            while sent:
                size = len(queue[0])
                self._unread -= _cost(queue[0])
                if sent >= size:
                    sent -= size
                    queue.popleft()
                else:
                    queue[0] = queue[0][sent:]
                    self._unread += _cost(queue[0])
                    sent = 0
        self.loop.modify(self.sock.fileno(), IN)

    # -- in ----------------------------------------------------------------------------------------------

    def _ready(self, events: int) -> None:
        if events & OUT:
            self._drain()
        if events & (IN | HANGUP) and not self.closed:
            self._receive()

    def _receive(self) -> None:
        reader = self.reader
        recv_into = self.sock.recv_into
        for _ in range(_ROUNDS):
            space = reader.space()
            try:
                count = recv_into(space)
            except BlockingIOError:
                return
            except OSError as error:
                self.lose(f"receiving failed: {error.strerror}")
                return
            if not count:
                self.lose(
                    "the peer closed the connection" + ("" if reader.idle else " in the middle of a message")
                )
                return
            self.traffic.bytes_in += count
            reader.fill(count)
            if not self.read() or count < len(space):
                return

    def read(self) -> bool:
        """Deliver every complete message; return False if the link is closed."""
        reader = self.reader
        traffic = self.traffic
        inbox = self._inbox
        families = inbox.families
        try:
            while event := reader.next():
                fields = reader.fields
                if self.node < 0 and fields[2] != _METADATA:
                    raise WireError("a node that has not joined sent pages or calls")
                if event == MESSAGE:
                    traffic.messages_in += 1
                    families[fields[2]](self, fields, reader.payload)
                elif event == SINK:
                    inbox.pages(self, fields)
                else:
                    traffic.messages_in += 1
                    inbox.received(self, fields)
                if self.closed:
                    return False
        except WireError as error:
            self.lose(str(error))
            return False
        return True

    def deliver(self, fields: Fields, payload: bytes) -> None:
        """Deliver a message that was read before the loop ran."""
        if not self.closed:
            try:
                self._inbox.families[fields[2]](self, fields, memoryview(payload))
            except WireError as error:
                self.lose(str(error))

    def check_silence(self) -> None:
        """Close the link if the peer's host has not acknowledged any sent data for `PEER_SILENCE_S`.

        When a process is stopped, its receive window fills up.  Its host still answers window probes, but the
        kernel sends them less and less often.  So the host counts as silent only after a retransmission or
        two unanswered probes in a row (a single probe may still be in flight).  TCP_USER_TIMEOUT is
        unsuitable, because it closes the connection even if every probe is answered.
        """
        queued = fcntl.ioctl(self.sock, termios.TIOCOUTQ, bytes(4))  # SIOCOUTQ: unacknowledged bytes
        info = self.sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO_BYTES)
        retransmits, probes, silent_ms = _TCP_INFO.unpack_from(info)
        if any(queued) and (retransmits or probes > 1) and silent_ms > PEER_SILENCE_S * 1000:
            self.lose(f"its host has not answered for {silent_ms / 1000:.0f} s")

    def _broken(self, reason: str) -> None:
        """Close the link after a failed send.  Read first, in case the peer has announced its exit."""
        if not self.closed:
            self._receive()
        self.lose(reason)

    def lose(self, reason: str) -> None:
        """Close the connection, and report the reason to the inbox."""
        if not self.closed:
            self.close()
            self._inbox.lost(self, reason)

    def close(self) -> None:
        """Close the connection without reporting it to the inbox."""
        if not self.closed:
            self.closed = True
            self.loop.unwatch(self.sock.fileno())
            self.sock.close()
            self._queue.clear()
            self._gathered.clear()


def _cost(part: memoryview) -> int:
    """Return the memory that a queue entry uses, excluding frames, which are not copied."""
    return _ENTRY_BYTES + (len(part) if isinstance(part.obj, bytes) else 0)


def _notice_silence(sock: socket.socket) -> None:
    """Let the kernel close an idle connection if the peer's host does not answer for `PEER_SILENCE_S`."""
    probes = 3
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, PEER_SILENCE_S // 3)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, PEER_SILENCE_S * 2 // 3 // probes)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, probes)
