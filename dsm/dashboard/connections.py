"""Accepts the dashboard's connections, and drops those whose clients are silent or too slow.

A client has a deadline for each complete request, and for reading each answer.  When there are too many
connections, the one that has waited longest for its client makes room.  asyncio's own server would accept
connections until no descriptor is left.
"""

import asyncio
import contextlib
import resource
import socket
import ssl
from collections.abc import Callable, Iterator

from dsm.base.limits import HANDSHAKE_TIMEOUT_S, MAX_HALF_OPEN
from dsm.system.loop import ACCEPT_PAUSE_S

#: Seconds for reading an answer and sending the next request.
_KEEP_ALIVE_S = 75.0


class HttpConnections:
    """The open connections of a server."""

    def __init__(self) -> None:
        descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        self._limit = min(MAX_HALF_OPEN, descriptors // 2)
        #: The connections that wait for their clients, oldest first, with their deadlines.
        self._waiting: dict[asyncio.Transport, asyncio.TimerHandle] = {}
        self._answering: set[asyncio.Transport] = set()
        #: The TLS handshakes in progress, oldest first.
        self._handshakes: dict[asyncio.Task[None], None] = {}

    async def accept(
        self, listener: socket.socket, protocol: Callable[[], asyncio.Protocol], tls: ssl.SSLContext | None
    ) -> None:
        """Accept connections until this task is cancelled."""
        loop = asyncio.get_running_loop()
        listener.setblocking(False)
        while True:
            try:
                sock, _ = await loop.sock_accept(listener)
            except ConnectionError:
                continue
            except OSError:  # the system is out of descriptors or memory
                await asyncio.sleep(ACCEPT_PAUSE_S)
                continue
            if tls is None:
                await self._begin(sock, protocol, None)
                continue
            handshake = loop.create_task(self._begin(sock, protocol, tls))
            self._handshakes[handshake] = None
            handshake.add_done_callback(self._handshakes.pop)
            if len(self._handshakes) > self._limit // 2:
                oldest = next(iter(self._handshakes))
                oldest.cancel()
                await asyncio.wait([oldest])
            else:
                await asyncio.sleep(0)  # a task that is cancelled before it starts would leak its socket

    async def _begin(
        self, sock: socket.socket, protocol: Callable[[], asyncio.Protocol], tls: ssl.SSLContext | None
    ) -> None:
        try:
            transport, _ = await asyncio.get_running_loop().connect_accepted_socket(
                protocol, sock, ssl=tls, ssl_handshake_timeout=HANDSHAKE_TIMEOUT_S if tls else None
            )
        except OSError:
            sock.close()
            return
        if transport not in self._answering and transport not in self._waiting:
            self._await_client(transport, HANDSHAKE_TIMEOUT_S)
        self._make_room()

    @contextlib.contextmanager
    def answering(self, transport: asyncio.Transport) -> Iterator[None]:
        """Suspend a connection's deadline while the server works on its request."""
        if deadline := self._waiting.pop(transport, None):
            deadline.cancel()
        self._answering.add(transport)
        try:
            yield
        finally:
            self._answering.remove(transport)
            self._await_client(transport, _KEEP_ALIVE_S)

    def _await_client(self, transport: asyncio.Transport, seconds: float) -> None:
        self._waiting[transport] = asyncio.get_running_loop().call_later(seconds, self._drop, transport)

    def _make_room(self) -> None:
        while self._waiting and len(self._waiting) + len(self._answering) > self._limit:
            closed = (each for each in self._waiting if _is_closed(each))
            self._drop(next(closed, next(iter(self._waiting))))

    def _drop(self, transport: asyncio.Transport) -> None:
        self._waiting.pop(transport).cancel()
        if not _is_closed(transport):
            transport.abort()


def _is_closed(transport: asyncio.Transport) -> bool:
    return transport.is_closing() and not transport.get_write_buffer_size()
