"""The driver of the simulated store, and its connections.  Each connection has its own delays."""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Callable
from typing import Any

from dsm.services.protocol.store.dispatcher import Dispatcher
from dsm.services.protocol.store.tables import TableService
from dsm.services.protocol.wire.store.framing import BeginSession, EndSession
from dsm.services.protocol.wire.store.pages import OpenTable
from simulator.pages.referee import LockReferee, check_no_deadlock
from simulator.trace import What
from simulator.world import Violation, World

SECOND = 10**9
TABLE = 7
PAGE_LENGTH = 4
#: Longer than the real interval, so that most events are messages.
TICK = SECOND // 10


class DelayedStream:
    """One direction of a connection.  Messages arrive in order, and only while their receiver runs."""

    def __init__(self, store: SimulatedStore, receiver: Any, handle: Callable[[Any], None]) -> None:
        self._store, self._receiver, self._handle = store, receiver, handle
        self._in_flight: deque[Any] = deque()
        self._broken = False

    def send(self, message: Any) -> None:
        """Send a number and a body, or None for the end of the stream."""
        self._in_flight.append(message)
        self._store.world.after(self._store.delay(), self._receiver.perform, self._arrive)

    def cut(self, delay: int) -> None:
        """Deliver no more messages.  The receiver notices after `delay` nanoseconds."""
        self._broken = True
        self._store.world.after(delay, self._receiver.perform, lambda: self._handle(None))

    def _arrive(self) -> None:
        if not self._broken:
            self._handle(self._in_flight.popleft())


class SimulatedSocket:
    """A connection between a client and the store."""

    def __init__(self, store: SimulatedStore, client: Any) -> None:
        self.number = next(store.numbers)
        self.up = DelayedStream(store, store, lambda message: store.receive(self.number, message))
        self.down = DelayedStream(store, client, lambda message: client.receive(self, message))
        #: The client's function for each answer that it expects.
        self.callbacks: dict[int, Callable[[Any], None]] = {}
        store.sockets[self.number] = self


class SimulatedStore:
    """Runs a store with one table.  It calls `check` after every event."""

    def __init__(self, world: World, pages: int, check: Callable[[], None]) -> None:
        self.world = world
        self.pages = pages
        self._check = check
        self.dispatcher = Dispatcher()
        self.service = TableService(self.dispatcher, 1 << 20, TABLE)
        self.referee = LockReferee()
        self.sockets: dict[int, SimulatedSocket] = {}
        #: For sessions, connections, threads and requests.
        self.numbers = itertools.count(1)
        #: False once a thread has abandoned a connection.  Its old requests can then arrive after its new
        #: ones, so the store may report a deadlock that does not exist, or leave a real one to the deadlines.
        self.knows_threads = True
        self._latency = SECOND // world.random.choice((20, 100, 1000))
        self._ticking = False
        for request in (BeginSession(0, None), OpenTable("table", pages, PAGE_LENGTH), EndSession()):
            self.dispatcher.receive(0, 0, request, 0.0)
        self.dispatcher.outbox.clear()

    @property
    def now(self) -> float:
        return self.world.now / SECOND

    def delay(self) -> int:
        """Return the duration of a message or a step.  A few take longer than a copy lasts."""
        random = self.world.random
        return random.randint(1, SECOND if random.random() < self.world.timing.tail_chance else self._latency)

    def perform(self, action: Callable[[], None]) -> None:
        """Run an event of this process.  `World.stop` postpones it."""
        action()
        for connection, number, body in self.dispatcher.outbox:
            if connection in self.sockets:
                self._send(connection, number, body)
        self.dispatcher.outbox.clear()
        if self.knows_threads:
            check_no_deadlock(self.service.locks)
        self._check()

    def greet(self, client: Any, connection: int, greeting: Any) -> None:
        """Handle the first request of a connection, and close the connection if its session has ended."""
        self.receive(connection, (0, greeting))
        if greeting.session not in self.dispatcher.sessions:
            self.receive(connection, None)

    def lose_node(self, node: int) -> None:
        self.dispatcher.node_lost(node, self.now)

    def check_idle(self) -> None:
        """Nothing remains after all clients have left."""
        check_empty(self.dispatcher)

    def receive(self, connection: int, message: Any) -> None:
        if connection not in self.sockets:
            return
        self.world.note(What.STORE_IN, 0, connection, more=message or "the end")
        if message is None:
            self._send(connection, 0, None)
            self.dispatcher.disconnected(connection, self.now)
        else:
            self.referee.requested(connection, *message, self.now)
            self.dispatcher.receive(connection, *message, self.now)
        if not self._ticking:
            self._ticking = True
            self.world.after(TICK, self._tick)

    def _send(self, connection: int, number: int, body: Any) -> None:
        self.world.note(What.STORE_OUT, 0, connection, more=(number, body) if body else "the end")
        if body is None:
            self.referee.closed(connection)
            self.sockets.pop(connection).down.send(None)
            return
        if number:
            self.referee.answered(connection, number, *body, self.now)
        self.sockets[connection].down.send((number, body))

    def _tick(self, _: None) -> None:
        self._ticking = self.dispatcher.tick(self.now)
        self.perform(lambda: self.referee.check_deadlines(self.service.locks, self.now))
        if self._ticking:
            self.world.after(TICK, self._tick)


def check_empty(*parts: object) -> None:
    """These parts of a store keep no state of any client."""
    for part in parts:
        for name, value in vars(part).items():
            if (
                isinstance(value, dict | list | set | deque)
                and value
                and name not in ("services", "handlers")
            ):
                raise Violation(f"leak: {type(part).__name__}.{name} still contains {value}")
