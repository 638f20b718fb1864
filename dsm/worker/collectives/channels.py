"""This rank's connections to other ranks of its group.  `dsm.manager.sync.channels` opens them."""

import contextlib
import math
import select
import socket
import time
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from dsm.errors import WaitTimeoutError
from dsm.protocol.sync.schedules import place_of
from dsm.protocol.wire import control
from dsm.worker.runtime.attachment import Attachment
from dsm.worker.synchronization.contributions import show_ranks

type Buffers = Iterable[Any]

#: A token consists of the dialing rank's nonce and the other rank.
_RANK_BYTES = 4
NONCE_BYTES = control.CHANNEL_TOKEN_BYTES - _RANK_BYTES
#: A rank alternates between sending and receiving this much, so that the data stays in the caches.
SEGMENT_BYTES = 512 * 1024
#: While a channel is idle, a rank checks this often that the other node is still a member.
_CHECK_S = 0.25


class Pattern(NamedTuple):
    """Which ranks exchange data.  Without `is_direct`, these are the neighbours in a schedule."""

    is_direct: bool = False
    #: With `is_direct`: the rank that is one end of every channel; None if all pairs have one.
    root: int | None = None


class _Stream:
    """What remains to be sent to one peer, and to be received from it."""

    def __init__(self, peer: int, sock: socket.socket, outgoing: Buffers, incoming: Buffers) -> None:
        self.peer, self.sock = peer, sock
        self._sources, self._sinks = _views(outgoing), _views(incoming)
        self._source, self._sink = next(self._sources, None), next(self._sinks, None)

    @property
    def events(self) -> int:
        """The events to wait for; 0 once the stream has ended."""
        return (select.POLLOUT if self._source else 0) | (select.POLLIN if self._sink else 0)

    def advance(self) -> int:
        """Send and receive without waiting; return the number of bytes."""
        sent = received = 0
        try:
            if self._source:
                sent = _send(self.sock, self._source[:SEGMENT_BYTES])
                self._source = self._source[sent:] or next(self._sources, None)
            if self._sink:
                received = _receive(self.sock, self._sink)
                self._sink = self._sink[received:] or next(self._sinks, None)
        except (OSError, EOFError) as error:
            raise ConnectionError(f"the connection to rank {self.peer} broke: {error}") from None
        return sent + received


class Channels:
    """The channels of one rank, given the node of every rank.

    A lost channel raises `ConnectionError`.  Waits end at `deadline`, a value of `time.monotonic`.
    """

    def __init__(self, attachment: Attachment, rank: int, nodes: Mapping[int, int]) -> None:
        self.nodes = nodes
        self.place = place_of(rank, nodes)
        self.deadline = math.inf
        #: The patterns whose channels all ranks have opened.
        self.patterns: set[Pattern] = set()
        self._attachment = attachment
        self._sockets: dict[int, socket.socket] = {}

    def peers_in(self, pattern: Pattern) -> list[int]:
        """Return the ranks to which this one needs channels."""
        rank = self.place.rank
        if not pattern.is_direct:
            return [each.rank for each in self.place.children + self.place.partners]
        peers = [peer for peer in self.nodes if peer != rank and pattern.root in (None, rank, peer)]
        return sorted(peers, key=lambda peer: (peer < rank, peer))  # so that ranks begin with different peers

    def dial(self, pattern: Pattern, nonce: bytes) -> None:
        """Open the missing channels to lower nodes, and to lower ranks of this node."""
        own = self._attachment.node_id, self.place.rank
        for peer in self.peers_in(pattern):
            if peer not in self._sockets and (self.nodes[peer], peer) < own:
                self._request(peer, control.OpenChannel(self.nodes[peer]))
                self.exchange({peer: ([nonce + peer.to_bytes(_RANK_BYTES)], [bytearray(1)])})

    def claim(self, pattern: Pattern, nonces: Mapping[int, Any]) -> None:
        """Take the other channels, once all ranks have called `dial`."""
        for peer in self.peers_in(pattern):
            if peer not in self._sockets:
                token = nonces[peer] + self.place.rank.to_bytes(_RANK_BYTES)
                self._request(peer, control.ClaimChannel(token))

    def _request(self, peer: int, request: control.OpenChannel | control.ClaimChannel) -> None:
        left = None if self.deadline == math.inf else max(0, self.deadline - time.monotonic())
        try:
            _, received = self._attachment.session.call(request, control.Done, timeout_s=left)
        except TimeoutError:
            raise _timed_out([peer]) from None
        self._sockets[peer] = socket.socket(fileno=received.take(1)[0])
        self._sockets[peer].setblocking(False)

    def exchange(self, buffers: Mapping[int, tuple[Buffers, Buffers]]) -> None:
        """For each peer, send some buffers of bytes while filling others.

        The second iterable advances when its latest buffer is full, so a generator can process that buffer.
        """
        streams = [_Stream(peer, self._sockets[peer], *both) for peer, both in buffers.items()]
        while streams := [stream for stream in streams if stream.events]:
            if not sum(map(_Stream.advance, streams)):
                self._wait(streams)

    def _wait(self, streams: list[_Stream]) -> None:
        poll = select.poll()
        for stream in streams:
            poll.register(stream.sock, stream.events)
        while not poll.poll(1000 * min(_CHECK_S, max(0, self.deadline - time.monotonic()))):
            if time.monotonic() >= self.deadline:
                raise _timed_out([stream.peer for stream in streams])
            living = self._attachment.nodes()
            for peer in (stream.peer for stream in streams if self.nodes[stream.peer] not in living):
                raise ConnectionError(f"rank {peer} has died with node {self.nodes[peer]}")

    def close(self) -> None:
        """Close all channels, which ends the neighbours' waits."""
        while self._sockets:
            with self._sockets.popitem()[1] as sock, contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)  # a child may still have the descriptor

    def abandon(self) -> None:
        """In a forked child, close the descriptors but leave the parent's channels open."""
        while self._sockets:
            self._sockets.popitem()[1].close()


def _views(buffers: Buffers) -> Iterator[memoryview]:
    return (memoryview(buffer) for buffer in buffers if len(buffer))


def _send(sock: socket.socket, source: memoryview) -> int:
    try:
        return sock.send(source, socket.MSG_NOSIGNAL)
    except BlockingIOError:
        return 0


def _receive(sock: socket.socket, sink: memoryview) -> int:
    try:
        count = sock.recv_into(sink)
    except BlockingIOError:
        return 0
    if not count:
        raise EOFError("it was closed")
    return count


def _timed_out(peers: list[int]) -> WaitTimeoutError:
    return WaitTimeoutError(
        f"exchanging values with {show_ranks(sorted(peers))}: timed out. Check that no rank is stopped, or "
        "raise timeout="
    )
