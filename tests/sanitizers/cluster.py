"""Real managers in one process.  They run one at a time, and the test carries each message between them.

A fast path keeps its work only while the manager stays in its wait.  So each manager has a thread, which
hands control back where it would sleep.  Time stands still unless the test advances it.
"""

from __future__ import annotations

import mmap
import os
import select
import signal
import socket
import sys
import threading
import time
from collections import deque
from contextlib import suppress
from unittest import mock

from dsm._native import ffi, lib
from dsm.base.settings import Settings
from dsm.errors import WireError
from dsm.manager import manager as manager_module
from dsm.manager.core import Core
from dsm.manager.peers.dialing import Dialer
from dsm.manager.peers.link import Link
from dsm.manager.storage import frames
from dsm.protocol.wire.header import HEADER_BYTES, unpack

_SECRET = b"a secret that all nodes of the test know"
#: The addresses after a region's frames at which any access is an error.
_GUARD_BYTES = 1 << 32
#: One segment on the loopback interface, so that a seed determines where a long message is cut.
_PIECE_BYTES = 32768
#: Seconds after which a manager counts as being in an endless loop.
_BUSY_S = 60
_running: list[Node] = []


@ffi.callback("void(void)")
def _sleep():
    _running[-1].pause()


def _map_guarded(fd, size):
    """ASan knows nothing about maps, but the kernel refuses an access beyond the end of a file."""
    os.ftruncate(fd, size + _GUARD_BYTES)
    whole = mmap.mmap(fd, size + _GUARD_BYTES)
    os.ftruncate(fd, size)
    return whole, 0


class _NoWatchdog(mock.Mock):
    """A process has only one; streams.py tests it."""

    def silence(self, _node):
        return -1


def _forgive(lose):
    def forgiving(link, reason):
        """Keep the link after a rejected message, so that one cluster can receive many."""
        is_rejection = isinstance(sys.exception(), WireError) and _running[-1].is_forgiving
        if not is_rejection:
            lose(link, reason)
        elif link.missing:  # drop the rest of a long payload
            link._finish_payload = lambda: delattr(link, "_finish_payload")

    return forgiving


def _prepare_process():
    lib.test_sleep = _sleep
    time.monotonic_ns, time.monotonic = lambda: lib.test_time, lambda: lib.test_time / 1e9
    manager_module.signal = mock.Mock()  # only the main thread may set handlers
    manager_module.Watchdog = lambda *_: _NoWatchdog()
    frames._map_frames = _map_guarded
    Link.lose = _forgive(Link.lose)


class Node:
    """A manager and its thread."""

    def __init__(self, settings, ranks, join):
        self.manager = None
        #: The exception with which the manager has shut down.
        self.error = None
        self.is_alive = self.is_forgiving = True
        self.core = Core(Settings(settings), f"@dsm-sanitized-{os.urandom(8).hex()}", _SECRET)
        self._turn, self._paused = threading.Lock(), threading.Lock()
        self._turn.acquire(), self._paused.acquire()
        self._thread = threading.Thread(target=self._run, args=(ranks, join), daemon=True)

    def start(self, others):
        """Join the cluster.  That blocks, so the other nodes run meanwhile."""
        self._thread.start()
        while not self._paused.acquire(timeout=0.001):
            for other in others:
                other.step()
        if self.error:
            raise self.error

    def _run(self, ranks, join):
        try:
            self.manager = manager_module.Manager(self.core, ranks, "127.0.0.1:0", join)
            self.pause()
            self.manager.run()
        except Exception as error:
            self.error = error
        self.is_alive = False
        self._paused.release()

    def pause(self):
        self._paused.release()
        self._turn.acquire()

    def step(self):
        """Let the manager work until it would sleep."""
        if self.is_alive:
            _running.append(self)
            self._turn.release()
            while not self._paused.acquire(timeout=_BUSY_S):
                signal.pthread_kill(self._thread.ident, signal.SIGABRT)  # ASan prints where it loops
            _running.pop()


class Route:
    """One direction of a link.  The test takes messages out of the socket, and later puts them back."""

    def __init__(self, sender, receiver):
        self.sender, self.receiver = sender, receiver
        self._out = sender.core.members.links[receiver.core.members.node]
        self._in = receiver.core.members.links[sender.core.members.node]
        self._taken, self._partial = self._out.traffic.bytes_out, bytearray()
        self.messages = deque()

    @property
    def is_open(self):
        return not (self._in.closed or self._out.closed) and self.sender.is_alive and self.receiver.is_alive

    @property
    def has_sent(self):
        return self.is_open and self._taken < self._out.traffic.bytes_out

    def collect(self):
        while self.has_sent:
            select.select([self._in.sock], [], [])
            data = self._in.sock.recv(1 << 20)
            self._taken += len(data)
            self._partial += data
            if self._out.unread:
                self.sender.step()
        while len(self._partial) >= HEADER_BYTES:
            size = HEADER_BYTES + unpack(self._partial)[7]
            if size > len(self._partial):
                break
            self.messages.append(bytes(self._partial[:size]))
            del self._partial[:size]

    def deliver(self, data):
        """Let the receiver read these bytes, and nothing after them."""
        for at in range(0, len(data), _PIECE_BYTES):
            if not self.is_open:
                return
            piece = data[at : at + _PIECE_BYTES]
            expected = self._in.traffic.bytes_in + len(piece)
            self._out.sock.sendall(piece)
            while self.is_open and self._in.traffic.bytes_in < expected:
                self.receiver.step()

    def cut(self):
        with suppress(OSError):
            self._out.sock.shutdown(socket.SHUT_WR)


class Cluster:
    """Nodes with these settings.  It patches modules, and frees nothing, so each needs its own process."""

    def __init__(self, count, ranks, settings):
        _prepare_process()
        self.nodes, self.routes = [], []
        for _ in range(count):
            node = Node(settings, ranks, self.nodes[0].core.members.address if self.nodes else None)
            node.start(self.nodes)
            self.nodes.append(node)
            self._settle()
        Dialer.start = Dialer.start_service = lambda *_: lambda: None  # a damaged address could be anyone's
        self.routes = [Route(a, b) for a in self.nodes for b in self.nodes if a is not b]

    def _settle(self):
        def in_flight():
            links = [link for node in self.nodes for link in node.core.members.links.values()]
            return sum(it.traffic.bytes_out for it in links), sum(it.traffic.bytes_in for it in links)

        before = None
        while before != (before := in_flight()):
            for node in self.nodes:
                node.step()

    def collect(self, node):
        """Take all that a node has sent, or another node would read it directly."""
        while routes := [it for it in self.routes if it.sender is node and it.has_sent]:
            routes[0].collect()

    def step(self, node):
        node.step()
        self.collect(node)

    def pass_time(self, nanoseconds):
        lib.test_time += nanoseconds
        for node in self.nodes:
            self.step(node)
