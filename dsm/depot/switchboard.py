"""Connects the depot's clients with its services.

A client has one *session*, which consists of a connection for notices and any number of connections for
requests.  The driver reports requests, closed connections and the time.  After each call, it sends the
entries of `Switchboard.outbox` in order.
"""

from __future__ import annotations

import functools
import operator
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec

from dsm.errors import DSMError, NodeLostError, Status, WaitTimeoutError, WireError, status_of
from dsm.wire.depot import BeginSession, DepotRequest, EndSession, JoinSession, Withdraw

#: A handler returns this if it calls `Switchboard.answer` or `Switchboard.fail` itself, now or later.
LATER: Final = object()


class DepotCall(msgspec.Struct, frozen=True, gc=False):
    """Identifies a request."""

    session: int
    connection: int
    number: int

    def sibling(self, number: int) -> DepotCall:
        """Return the `DepotCall` for another request on the same connection."""
        return DepotCall(self.session, self.connection, number)


class DepotService:
    """Base class of services that handle timeouts, cancellations and disconnects."""

    def busy(self) -> bool:
        """Return whether a deadline is pending, in which case `tick` must be called."""
        return False

    def tick(self) -> None:
        """Handle the deadlines that have passed."""

    def withdraw(self, call: DepotCall) -> bool:
        """Cancel a request, or release what it acquired.  Return whether the request was known."""
        return False

    def connection_closed(self, connection: int) -> None:
        """Withdraw all requests of a connection."""

    def session_ended(self, session: int, cleanly: bool) -> None:
        """Forget a session.  Unless it ended `cleanly`, its client may still be running."""


@dataclass
class ClientSession:
    """The connections of one client."""

    node: int | None
    notices: int
    connections: set[int] = field(default_factory=set)


class Switchboard:
    """Passes requests to their handlers, and collects answers and notices."""

    def __init__(self) -> None:
        #: Monotonic seconds, as of the event that is being handled.
        self.now = 0.0
        #: Frames to send: connection, number, body.  A body of None closes the connection.
        self.outbox: list[tuple[int, int, Any]] = []
        self.services: list[DepotService] = []
        #: A handler returns the value of the answer or `LATER`, or raises a `DSMError` for the client.
        self.handlers: dict[type, Callable[[DepotCall, Any], Any]] = {
            EndSession: lambda call, _: self._end(call.session, cleanly=True),
            Withdraw: self._withdraw,
        }
        self.sessions: dict[int, ClientSession] = {}
        self._session_of: dict[int, int] = {}

    def request_type(self) -> Any:
        """Return the union of all request types, for a `DepotReader`."""
        return functools.reduce(operator.or_, self.handlers, BeginSession | JoinSession)

    # -- events from the driver --------------------------------------------------------------------------

    def receive(self, connection: int, number: int, request: DepotRequest, now: float) -> None:
        """Handle a request.  The driver never reuses the number of a connection."""
        self.now = now
        call = DepotCall(self._session_of.get(connection, -1), connection, number)
        handler = self.handlers.get(type(request), self._greet) if call.session >= 0 else self._greet
        try:
            value = handler(call, request)
        except DSMError as error:
            self.fail(call, error)
        else:
            if value is not LATER:
                self.answer(call, value)

    def disconnected(self, connection: int, now: float) -> None:
        """Clean up after a connection has closed."""
        self.now = now
        session = self._session_of.get(connection)
        if session is None:
            return
        if self.sessions[session].notices == connection:
            self._end(session, cleanly=False)
        else:
            self._forget(connection)

    def node_lost(self, node: int, now: float) -> None:
        """End the sessions of a dead node's workers."""
        self.now = now
        for session in [number for number, each in self.sessions.items() if each.node == node]:
            self._end(session, cleanly=False)

    def tick(self, now: float) -> bool:
        """Handle the deadlines that have passed; return whether others are pending."""
        self.now = now
        for service in self.services:
            service.tick()
        return any(service.busy() for service in self.services)

    # -- for services ------------------------------------------------------------------------------------

    def answer(self, call: DepotCall, value: Any) -> None:
        """Answer a request."""
        if call.number:
            self.outbox.append((call.connection, call.number, (0, value)))

    def fail(self, call: DepotCall, error: DSMError) -> None:
        """Answer a request with an error, which the client raises."""
        status = Status.CANCELLED if isinstance(error, WaitTimeoutError) else status_of(error)
        if call.number:
            self.outbox.append((call.connection, call.number, (int(status), str(error))))

    def notify(self, session: int, topic: str, *arguments: Any) -> None:
        """Send a notice, unless the session has ended."""
        if session in self.sessions:
            self.outbox.append((self.sessions[session].notices, 0, (topic, arguments)))

    # -- sessions ----------------------------------------------------------------------------------------

    def _greet(self, call: DepotCall, request: Any) -> Any:
        if call.session >= 0 or not isinstance(request, BeginSession | JoinSession):
            raise WireError(
                "malformed depot request: a connection must first begin or join exactly one session"
            )
        if isinstance(request, BeginSession):
            self.sessions.setdefault(request.session, ClientSession(request.node, call.connection))
        elif request.session not in self.sessions:
            raise NodeLostError("cannot reach the depot: it has closed this client's session. Try again")
        self.sessions[request.session].connections.add(call.connection)
        self._session_of[call.connection] = request.session

    def _withdraw(self, call: DepotCall, request: Withdraw) -> bool:
        return any(service.withdraw(call.sibling(request.number)) for service in self.services)

    def _forget(self, connection: int) -> None:
        self.sessions[self._session_of.pop(connection)].connections.remove(connection)
        for service in self.services:
            service.connection_closed(connection)

    def _end(self, session: int, cleanly: bool) -> None:
        for connection in sorted(self.sessions[session].connections):
            self.outbox.append((connection, 0, None))
            self._forget(connection)
        del self.sessions[session]
        for service in self.services:
            service.session_ended(session, cleanly)
