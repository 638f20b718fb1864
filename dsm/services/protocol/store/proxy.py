"""Forwards the requests of one node's clients to the node that leads the store.

Clients stay connected to their own node, so they do not notice a takeover.  Their requests share one
`CallStream`, whose other end is in `dsm.services.protocol.store.replicated`.
"""

from collections import Counter
from collections.abc import Callable
from typing import Any

import msgspec

from dsm.base.limits import STORE_FORWARDED_REQUESTS
from dsm.protocol.replication.stream import CallStream
from dsm.services.protocol.wire.store.framing import Forwarded, StoreRequest

_encode = msgspec.msgpack.Encoder().encode

#: A connection, and the number and body of its request.
type _Request = tuple[int, int, bytes]


class StoreProxy:
    """Takes the place of a `Dispatcher` for the driver.  `send` queues a message for the current leader."""

    def __init__(self, send: Callable[[Forwarded], None]) -> None:
        self._send = send
        #: As in `Dispatcher`, but the bodies are already encoded.
        self.outbox: list[tuple[int, int, Any]] = []
        self._stream = CallStream(self._transmit, self._executed)
        #: The number of each connection's requests that the store has not acknowledged.
        self._load: Counter[int] = Counter()

    def receive(self, connection: int, number: int, request: StoreRequest, now: float) -> None:
        """Forward a request."""
        self._forward(connection, number, _encode(request))

    def disconnected(self, connection: int, now: float) -> None:
        """Report that a connection has closed."""
        self._forward(connection, 0, b"")

    def _forward(self, connection: int, number: int, body: bytes) -> None:
        self._load[connection] += 1
        self._stream.send((connection, number, body))

    def _transmit(self, request: _Request, serial: int, received: int) -> None:
        self._send(Forwarded(serial, received, *request))

    def _executed(self, request: _Request) -> None:
        connection = request[0]
        self._load[connection] -= 1
        if not self._load[connection]:
            del self._load[connection]

    def is_full(self, connection: int) -> bool:
        """Return whether the driver should leave a connection's further requests unread for now."""
        return self._load[connection] >= STORE_FORWARDED_REQUESTS

    def deliver(self, message: Forwarded) -> None:
        """Handle a message from the leader."""
        if self._stream.accept(message.serial, message.seen):
            body = msgspec.Raw(message.body) if message.body else None
            self.outbox.append((message.connection, message.number, body))

    def leader_changed(self) -> None:
        """Repeat the messages that the old leader has not acknowledged."""
        self._stream.redirect(self._transmit)
