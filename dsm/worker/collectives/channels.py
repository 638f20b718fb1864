"""This rank's connections to its neighbours in a schedule.  `dsm.manager.sync.channels` opens them."""

from __future__ import annotations

import contextlib
import math
import select
import socket
import time
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from dsm.errors import WaitTimeoutError
from dsm.protocol.sync.schedules import place_of
from dsm.protocol.wire import control
from dsm.worker.runtime.attachment import Attachment

#: A token consists of the dialing rank's nonce and the other rank.
_RANK_BYTES = 4
NONCE_BYTES = control.CHANNEL_TOKEN_BYTES - _RANK_BYTES
#: A rank alternates between sending and receiving this much, so that the data stays in the caches.
SEGMENT_BYTES = 512 * 1024
#: While a channel is idle, a rank checks this often that the other node is still a member.
_CHECK_S = 0.25


class Channels:
    """The channels of one rank, given the node of every rank.

    A lost channel raises `ConnectionError`.  Waits end at `deadline`, a value of `time.monotonic`.
    """

    def __init__(self, attachment: Attachment, nodes: Mapping[int, int], deadline: float) -> None:
        self.nodes = nodes
        self.place = place_of(attachment.rank, nodes)
        self.deadline = deadline
        self._attachment = attachment
        self._peers = [each.rank for each in self.place.children + self.place.partners]
        self._sockets: dict[int, socket.socket] = {}

    def dial(self, nonce: bytes) -> None:
        """Open the channels to lower nodes, and to lower ranks of this node."""
        own = self._attachment.node_id, self.place.rank
        for peer in self._peers:
            if (self.nodes[peer], peer) < own:
                self._request(peer, control.OpenChannel(self.nodes[peer]))
                self.exchange(peer, [nonce + peer.to_bytes(_RANK_BYTES)], [bytearray(1)])

    def claim(self, nonces: Mapping[int, Any]) -> None:
        """Take the other channels, once all ranks have called `dial`."""
        for peer in self._peers:
            if peer not in self._sockets:
                self._request(
                    peer, control.ClaimChannel(nonces[peer] + self.place.rank.to_bytes(_RANK_BYTES))
                )

    def _request(self, peer: int, request: control.OpenChannel | control.ClaimChannel) -> None:
        left = None if self.deadline == math.inf else max(0, self.deadline - time.monotonic())
        try:
            _, received = self._attachment.session.call(request, control.Done, timeout_s=left)
        except TimeoutError:
            raise _timed_out(peer) from None
        self._sockets[peer] = socket.socket(fileno=received.take(1)[0])
        self._sockets[peer].setblocking(False)

    def exchange(self, peer: int, outgoing: Iterable[Any], incoming: Iterable[Any]) -> None:
        """Send some buffers of bytes to `peer` while filling others.

        `incoming` is advanced when its latest buffer is full, so a generator can process that buffer.
        """
        sock, sources, sinks = self._sockets[peer], _views(outgoing), _views(incoming)
        source, sink = next(sources, None), next(sinks, None)
        while source or sink:
            sent = received = 0
            try:
                if source:
                    sent = _send(sock, source[:SEGMENT_BYTES])
                    source = source[sent:] or next(sources, None)
                if sink:
                    received = _receive(sock, sink)
                    sink = sink[received:] or next(sinks, None)
            except (OSError, EOFError) as error:
                raise ConnectionError(f"the connection to rank {peer} broke: {error}") from None
            if not sent and not received:
                self._wait(peer, (select.POLLOUT if source else 0) | (select.POLLIN if sink else 0))

    def _wait(self, peer: int, events: int) -> None:
        poll = select.poll()
        poll.register(self._sockets[peer], events)
        while not poll.poll(1000 * min(_CHECK_S, max(0, self.deadline - time.monotonic()))):
            if time.monotonic() >= self.deadline:
                raise _timed_out(peer)
            if self.nodes[peer] not in self._attachment.nodes():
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


def _views(buffers: Iterable[Any]) -> Iterator[memoryview]:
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


def _timed_out(peer: int) -> WaitTimeoutError:
    return WaitTimeoutError(
        f"exchanging values with rank {peer}: timed out. Check that it is running, or raise timeout="
    )
