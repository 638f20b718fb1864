"""Connects the store's clients with its services.

A client has one *session*, which consists of a connection for notices and any number of connections for
requests.  The driver reports requests, closed connections and the time.  After each call, it sends the
entries of `Dispatcher.outbox` in order.
"""

import functools
import itertools
import operator
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec

from dsm.errors import DSMError, NodeLostError, Status, WaitTimeoutError, WireError, status_of
from dsm.protocol.replication.tracker import ChangeTracker, RecordKind
from dsm.services.protocol.wire.store.framing import (
    BeginSession,
    EndSession,
    JoinSession,
    ServedBy,
    StoreRequest,
    Withdraw,
)

#: A handler returns this if it calls `Dispatcher.answer` or `Dispatcher.fail` itself, now or later.
LATER: Final = object()


class StoreCall(msgspec.Struct, frozen=True, gc=False):
    """Identifies a request."""

    session: int
    connection: int
    number: int

    @property
    def key(self) -> tuple[int, int, int]:
        """The key of records about this request."""
        return self.session, self.connection, self.number

    def sibling(self, number: int) -> StoreCall:
        """Return the `StoreCall` for another request on the same connection."""
        return StoreCall(self.session, self.connection, number)


class StoreService:
    """Base class of services that handle timeouts, cancellations and disconnects."""

    def busy(self) -> bool:
        """Return whether a deadline is pending, in which case `tick` must be called."""
        return False

    def tick(self) -> None:
        """Handle the deadlines that have passed."""

    def withdraw(self, call: StoreCall) -> bool:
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


class Dispatcher:
    """Passes requests to their handlers, and collects answers and notices."""

    def __init__(self, on_late_answer: Callable[[], None] = lambda: None) -> None:
        #: Monotonic seconds, as of the event that is being handled.
        self.now = 0.0
        #: Frames to send: connection, number, body.  A body of None closes the connection.
        self.outbox: list[tuple[int, int, Any]] = []
        self.services: list[StoreService] = []
        #: A handler returns the value of the answer or `LATER`, or raises a `DSMError` for the client.
        self.handlers: dict[type, Callable[[StoreCall, Any], Any]] = {
            EndSession: lambda call, _: self._end(call.session, cleanly=True),
            Withdraw: self._withdraw,
        }
        self.sessions: dict[int, ClientSession] = {}
        #: By connection: its session, and the node of a remote client's lease server.
        self.session_of: dict[int, int] = {}
        self.gateways: dict[int, int] = {}
        #: Ascending numbers for all services.  They stay unique across takeovers.
        self.serials = itertools.count()
        #: The requests that a new leader must start again: order and time of arrival, and the request.
        self.postponed: dict[StoreCall, tuple[int, float, Any]] = {}
        #: Tells the driver about output that none of its own calls has caused.
        self.on_late_answer = on_late_answer
        #: The state of all services, as records for the backups.
        self.tracker = ChangeTracker()
        self.tracker.kinds["session"] = RecordKind(
            tuple[int | None, int],
            lambda: zip(self.sessions),
            lambda session: (it := self.sessions.get(session)) and (it.node, it.notices),
            lambda session, saved: self.sessions.update({session: ClientSession(*saved)}),
        )
        self.tracker.keep("connection", int, self.session_of, self._join)
        self.tracker.keep("gateway", int, self.gateways)

    def request_type(self) -> Any:
        """Return the union of all request types, for a `StoreReader`."""
        return functools.reduce(operator.or_, self.handlers, BeginSession | JoinSession | ServedBy)

    # -- events from the driver --------------------------------------------------------------------------

    def receive(self, connection: int, number: int, request: StoreRequest, now: float) -> None:
        """Handle a request.  The driver never reuses the number of a connection."""
        self.now = now
        call = StoreCall(self.session_of.get(connection, -1), connection, number)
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
        if self.gateways.pop(connection, None) is not None:
            self.tracker.mark("gateway", connection)
        session = self.session_of.get(connection)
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

    def resume(self, term: int) -> None:
        """After a takeover, start the postponed requests again, in order and with the time they have left."""
        self.serials = itertools.count(term << 40)
        for call, (_, arrival, request) in sorted(self.postponed.items(), key=lambda item: item[1][0]):
            self._settle(call)
            if getattr(request, "timeout", None):
                request.timeout = max(0.0, request.timeout - (self.now - arrival))
            self.receive(call.connection, call.number, request, self.now)

    # -- for services ------------------------------------------------------------------------------------

    def postpone(self, call: StoreCall, request: StoreRequest) -> None:
        """Keep a request that may wait, and that has no lasting effect until it is answered."""
        if self.tracker.active:
            self.postponed[call] = next(self.serials), self.now, request
            self.tracker.mark("postponed", *call.key)

    def _settle(self, call: StoreCall) -> None:
        if self.postponed.pop(call, None):
            self.tracker.mark("postponed", *call.key)

    def answer(self, call: StoreCall, value: Any) -> None:
        """Answer a request."""
        if self.postponed:
            self._settle(call)
        if call.number:
            self.outbox.append((call.connection, call.number, (0, value)))

    def fail(self, call: StoreCall, error: DSMError) -> None:
        """Answer a request with an error, which the client raises."""
        self._settle(call)
        status = Status.CANCELLED if isinstance(error, WaitTimeoutError) else status_of(error)
        if call.number:
            self.outbox.append((call.connection, call.number, (int(status), str(error))))

    def notify(self, session: int, topic: str, *arguments: Any) -> None:
        """Send a notice, unless the session has ended."""
        if session in self.sessions:
            self.outbox.append((self.sessions[session].notices, 0, (topic, arguments)))

    # -- sessions ----------------------------------------------------------------------------------------

    def _greet(self, call: StoreCall, request: Any) -> Any:
        if call.session < 0 and isinstance(request, ServedBy):
            self.gateways.setdefault(call.connection, request.node)
            self.tracker.mark("gateway", call.connection)
            return
        if call.session >= 0 or not isinstance(request, BeginSession | JoinSession):
            raise WireError(
                "malformed store request: a connection must first begin or join exactly one session"
            )
        if isinstance(request, BeginSession):
            self.sessions.setdefault(request.session, ClientSession(request.node, call.connection))
            self.tracker.mark("session", request.session)
        elif request.session not in self.sessions:
            raise NodeLostError("cannot reach the store: it has closed this client's session. Try again")
        self._join(call.connection, request.session)

    def _join(self, connection: int, session: int) -> None:
        self.sessions[session].connections.add(connection)
        self.session_of[connection] = session
        self.tracker.mark("connection", connection)

    def _withdraw(self, call: StoreCall, request: Withdraw) -> bool:
        other = call.sibling(request.number)
        if found := any(service.withdraw(other) for service in self.services):
            self._settle(other)
        return found

    def _forget(self, connection: int) -> None:
        self.tracker.mark("connection", connection)
        for call in [each for each in self.postponed if each.connection == connection]:
            self._settle(call)
        self.sessions[self.session_of.pop(connection)].connections.remove(connection)
        for service in self.services:
            service.connection_closed(connection)

    def _end(self, session: int, cleanly: bool) -> None:
        for connection in sorted(self.sessions[session].connections):
            self.outbox.append((connection, 0, None))
            self._forget(connection)
        del self.sessions[session]
        self.tracker.mark("session", session)
        for service in self.services:
            service.session_ended(session, cleanly)
