"""A simulated client of the store.  It models `dsm.services.store.session` around a real `PageCache`."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Any

from dsm.errors import Status
from dsm.services.protocol.store.cache import PageCache
from dsm.services.protocol.wire.store.framing import BeginSession, EndSession, JoinSession, Withdraw
from dsm.services.protocol.wire.store.pages import Invalidated
from simulator.pages.store import PAGE_LENGTH, TABLE, SimulatedSocket, SimulatedStore
from simulator.trace import What
from simulator.world import Violation

_LOST = int(Status.NODE_LOST), "the outcome is unknown"


class PreemptedEntries(OrderedDict):
    """The entries of a cache.  Another thread can run before and after each change."""

    preempt: Callable[[], None]

    def __setitem__(self, index: int, entry: Any) -> None:
        self.preempt()
        super().__setitem__(index, entry)
        self.preempt()

    def pop(self, *arguments: Any) -> Any:
        self.preempt()
        entry = super().pop(*arguments)
        self.preempt()
        return entry


class SimulatedClient:
    """A process with one session at a time."""

    def __init__(self, store: SimulatedStore, number: int) -> None:
        self.store, self.world, self.number = store, store.world, number
        random = self.world.random
        #: Whether all threads share one connection, as asyncio tasks do.
        self.multiplexed = random.random() < 0.3
        self.cache = PageCache(TABLE, PAGE_LENGTH, random.choice((0, 1, 8, 8, 8)))
        self.cache.entries = PreemptedEntries()
        self.cache.entries.preempt = self._preempt
        self._clock_rate, self._clock_offset = random.uniform(0.985, 1.015), random.uniform(1, 1000)
        self.alive = True
        #: The open connections.  The first one is for notices.
        self.sockets: list[SimulatedSocket] = []
        self._idle: list[SimulatedSocket] = []
        self._session = 0
        #: Continuations of the threads that are between two operations.
        self._runnable: list[Callable[[], None]] = []

    @property
    def now(self) -> float:
        return self._clock_offset + self._clock_rate * self.store.now

    def perform(self, action: Callable[[], None]) -> None:
        """Run an event of this process.  `World.stop` postpones it."""
        if self.alive:
            action()
            self.check_cache()

    def check_cache(self) -> None:
        """Every copy that a read would return now is current."""
        table = self.store.service.tables[TABLE]
        for index, entry in self.cache.entries.items():
            data, version = table.pages.get(index, (b"", 0))
            current = (self.cache.padded(data), version) if index < table.count else None
            if self.now < entry.expiry and entry.page != current:
                raise Violation(f"client {self.number} caches page {index} as {entry.page}, not {current}")

    # -- threads -----------------------------------------------------------------------------------------

    def schedule(self, resume: Callable[[], None]) -> None:
        """Continue a thread soon, possibly in the middle of another thread's step."""
        self._runnable.append(resume)
        self.world.after(self.store.delay(), self.perform, self._switch)

    def _switch(self) -> None:
        if self._runnable:
            self._runnable.pop(0)()

    def _preempt(self) -> None:
        if self.world.random.random() < 0.3:
            self._switch()

    # -- connections -------------------------------------------------------------------------------------

    def borrow(self) -> SimulatedSocket:
        if not self.sockets:
            self._session = next(self.store.numbers)
            self._connect(BeginSession(self._session, self.number))
        self._idle = [each for each in self._idle if each in self.sockets]
        if not self._idle:
            self._idle.append(self._connect(JoinSession(self._session)))
        return self._idle[0] if self.multiplexed else self._idle.pop()

    def give_back(self, sock: SimulatedSocket) -> None:
        if not self.multiplexed:
            self._idle.append(sock)

    def _connect(self, greeting: Any) -> SimulatedSocket:
        """Connect and greet in one step, because a real client sends nothing else until the answer."""
        sock = SimulatedSocket(self.store, self)
        self.sockets.append(sock)
        self.store.greet(self, sock.number, greeting)
        return sock

    def ask(self, sock: SimulatedSocket, request: Any, callback: Callable[[Any], None]) -> None:
        if sock in self.sockets:
            number = next(self.store.numbers)
            sock.callbacks[number] = callback
            sock.up.send((number, request))
        else:
            self._fail(callback)

    def _fail(self, callback: Callable[[Any], None]) -> None:
        self.world.after(self.store.delay(), self.perform, lambda: callback(_LOST))

    def receive(self, sock: SimulatedSocket, message: Any) -> None:
        if sock not in self.sockets:
            return
        self.world.note(What.STORE_IN, self.number, sock.number, more=message or "the end")
        if message is None:
            self.hang_up(sock)
        elif sock is self.sockets[0]:
            _, (_, (_, index, serial)) = message
            self.cache.drop(index)
            sock.up.send((0, Invalidated(serial)))
        elif callback := sock.callbacks.pop(message[0], None):
            callback(message[1])

    def hang_up(self, sock: SimulatedSocket) -> None:
        """Close a connection.  Closing the one for notices ends the session."""
        if sock is self.sockets[0]:
            self.cache.entries.clear()
            closed = list(self.sockets)
        else:
            self.store.knows_threads = False
            closed = [sock]
        for each in closed:
            self.sockets.remove(each)
            each.up.send(None)
            for callback in each.callbacks.values():
                self._fail(callback)

    def interrupt(self) -> None:
        """Abandon a call, as after Ctrl-C or the cancellation of a task."""
        calls = [(sock, number) for sock in self.sockets for number in sock.callbacks]
        if calls:
            sock, number = self.world.random.choice(calls)
            if self.multiplexed:
                sock.up.send((0, Withdraw(number)))
                self._fail(sock.callbacks.pop(number))
            else:
                self.hang_up(sock)

    def close(self) -> None:
        """End the session cleanly."""
        if self.sockets:
            self.sockets[0].up.send((0, EndSession()))
            self.hang_up(self.sockets[0])

    def kill(self) -> None:
        self.alive = False
        if self.sockets:
            self.hang_up(self.sockets[0])
