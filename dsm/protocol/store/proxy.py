"""Forwards the requests of one node's clients to the node that leads the store.

Clients stay connected to their own node, so they do not notice a takeover.  The proxy numbers its messages,
keeps each one until the store has safely handled it, and sends the rest again to a new leader.  The store
(`dsm.protocol.store.replicated`) does the same in the other direction.  Both ignore repetitions (ordering
rule 38).
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from typing import Any

import msgspec

from dsm.base.limits import STORE_FORWARDED_REQUESTS
from dsm.errors import WireError
from dsm.protocol.wire.store.framing import Forwarded, StoreRequest

_encode = msgspec.msgpack.Encoder().encode


class StoreProxy:
    """Takes the place of a `Dispatcher` for the driver.  `send` queues a message for the current leader."""

    def __init__(self, send: Callable[[Forwarded], None]) -> None:
        self._send = send
        #: As in `Dispatcher`, but the bodies are already encoded.
        self.outbox: list[tuple[int, int, Any]] = []
        self._sent = self._seen = 0
        #: The messages that the store has not acknowledged, and how many of them each connection has.
        self._kept: deque[Forwarded] = deque()
        self._load: Counter[int] = Counter()

    def receive(self, connection: int, number: int, request: StoreRequest, now: float) -> None:
        """Forward a request."""
        self._forward(connection, number, _encode(request))

    def disconnected(self, connection: int, now: float) -> None:
        """Report that a connection has closed."""
        self._forward(connection, 0, b"")

    def _forward(self, connection: int, number: int, body: bytes) -> None:
        self._sent += 1
        self._kept.append(message := Forwarded(self._sent, self._seen, connection, number, body))
        self._load[connection] += 1
        self._send(message)

    def is_full(self, connection: int) -> bool:
        """Return whether the driver should leave a connection's further requests unread for now."""
        return self._load[connection] >= STORE_FORWARDED_REQUESTS

    def deliver(self, message: Forwarded) -> None:
        """Handle a message from the leader."""
        if message.serial > self._seen + 1 or message.seen > self._sent:
            raise WireError(f"the store sent message {message.serial} out of turn")
        while self._kept and self._kept[0].serial <= message.seen:
            connection = self._kept.popleft().connection
            self._load[connection] -= 1
            if not self._load[connection]:
                del self._load[connection]
        if message.serial > self._seen:
            self._seen = message.serial
            body = msgspec.Raw(message.body) if message.body else None
            self.outbox.append((message.connection, message.number, body))

    def leader_changed(self) -> None:
        """Repeat the messages that the old leader has not acknowledged."""
        for message in list(self._kept):
            self._send(message)
