"""A real link with its loop and control block, and the socket of its peer."""

from __future__ import annotations

import os
import socket

from dsm._native import ControlBlock, node_control_block_bytes
from dsm.manager.peers.link import Inbox, Link
from dsm.protocol.wire.header import Family
from dsm.system.loop import Loop


class _LocalSocket(socket.socket):
    """Unlike TCP, a Unix socket delivers before `send` returns, so a test decides where a stream is cut."""

    def setsockopt(self, *_):
        """Ignore TCP's options."""


class LinkRig:
    """Records what a link delivers."""

    def __init__(self, *, tcp=False, node=1, leftover=b""):
        if tcp:
            with socket.create_server(("127.0.0.1", 0)) as listener:
                sock = socket.create_connection(listener.getsockname())
                self.peer, _ = listener.accept()
        else:
            sock, self.peer = socket.socketpair()
            sock = _LocalSocket(fileno=sock.detach())
        self.peer.settimeout(60)
        self._fds = os.memfd_create("node"), os.eventfd(0)
        os.ftruncate(self._fds[0], node_control_block_bytes())
        self.control_block = ControlBlock(*self._fds)
        self.loop = Loop(0, self.control_block.wait)
        #: (fields, payload) of each message, and the reason for the loss of the link.
        self.messages, self.lost = [], []
        #: The sink of the last long page message.
        self.frames = None
        inbox = self.inbox = Inbox()
        inbox.connect(self.control_block)
        inbox.families = dict.fromkeys(Family, self._record)
        inbox.pages = self._sink
        inbox.received = lambda link, fields: self._record(link, fields, self.frames)
        inbox.lost = lambda link, reason: self.lost.append(reason)
        self.link = Link(self.loop, sock, inbox, leftover)
        self.link.node = node

    def _record(self, _link, fields, payload):
        self.messages.append((fields, bytes(payload)))

    def _sink(self, link, fields):
        self.frames = bytearray(fields[7])
        link.sink(memoryview(self.frames))

    def step(self):
        """Run one round of the loop without sleeping."""
        self.loop.call_later(0, self.loop.stop)
        self.loop.run()

    def feed(self, data, cuts=()):
        """Let the link receive `data`, with a new read at each of the offsets in `cuts`."""
        link, at = self.link, 0
        before = link.traffic.bytes_in
        for end in sorted({*cuts, len(data)}):
            while at < min(end, len(data)) and not link.closed:
                at += self.peer.send(data[at:end])
                while link.traffic.bytes_in < before + at and not link.closed:
                    self.step()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for each in (self.link, self.peer, self.loop, self.control_block):
            each.close()
        for fd in self._fds:
            os.close(fd)
