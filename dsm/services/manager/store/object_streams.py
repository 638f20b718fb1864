"""Sends a range of a data object from this node's frames straight to a worker of another node.

This is a fast path for reading large objects.  No page changes state: like a local worker, the manager reads
only pages that are valid on this node, and the socket copies them immediately.  If the next piece contains a
page that is not valid here, the manager closes the connection, and the worker fetches the rest through the
coherence protocol.
"""

import socket

import numpy as np

from dsm.base.limits import OBJECT_PIECE_BYTES, STORE_TIMEOUT_S
from dsm.base.types import OBJECT_HEAP_PREFIX
from dsm.manager.storage.frames import Frames
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.page_table.states import State
from dsm.services.protocol.wire.store.objects import STREAM_REQUEST
from dsm.system.loop import OUT, Loop
from dsm.system.network.sockets import tune

_VALID = bytes([State.SHARED, State.EXCLUSIVE])


class ObjectStream:
    """Serves one request on an authenticated connection, then closes the connection."""

    def __init__(self, loop: Loop, engine: Engine, frames: dict[int, Frames], sock: socket.socket) -> None:
        self._loop = loop
        self._engine = engine
        self._frames = frames
        self._sock = sock
        self._request = b""
        self._sent = 0
        tune(sock)
        loop.watch(sock.fileno(), self._turn)
        self._check_progress(-1)

    def _check_progress(self, before: int) -> None:
        """Disconnect a reader that has stalled.  If it resumes, it fetches the remaining pages."""
        if self._sock.fileno() < 0:
            return
        if (sent := self._sent) == before:
            self._close()
        else:
            self._loop.call_later(STORE_TIMEOUT_S, lambda: self._check_progress(sent))

    def _close(self) -> None:
        self._loop.unwatch(self._sock.fileno())
        self._sock.close()

    def _turn(self, _events: int) -> None:
        try:
            more = self._receive() if len(self._request) < STREAM_REQUEST.size else self._send()
        except OSError as error:
            more = isinstance(error, BlockingIOError)
        if not more:
            self._close()

    def _receive(self) -> bool:
        data = self._sock.recv(STREAM_REQUEST.size - len(self._request))
        self._request += data
        if len(self._request) == STREAM_REQUEST.size:
            self._loop.modify(self._sock.fileno(), OUT)
        return bool(data)

    def _send(self) -> bool:
        number, offset, length = STREAM_REQUEST.unpack(self._request)
        frames, region = self._frames.get(number), self._engine.regions.get(number)
        if frames is None or region is None or offset + length > frames.region.size:
            return False
        if not (frames.region.options.heap or "").startswith(OBJECT_HEAP_PREFIX):
            return False
        size = min(OBJECT_PIECE_BYTES, length - self._sent)
        page, skip = divmod(offset + self._sent, frames.page_size)
        count = -(-(skip + size) // frames.page_size)
        if not size or region.table.states[page : page + count].tobytes().strip(_VALID):
            return False
        if region.pins and region.pinned(np.arange(page, page + count), write=True).any():
            return False  # a device may be writing, so the reader must wait for the pages
        self._sent += self._sock.send(frames.view(page, count)[skip : skip + size])
        return True
