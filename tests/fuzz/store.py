"""Fuzz targets for the store.  They run the manager's real driver on socket pairs, with a simulated clock.

No input may raise an exception in the manager, or leave locks, copies or sessions behind.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import socket
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any
from unittest import mock

from msgspec import inspect

from dsm.base.settings import Settings
from dsm.errors import Status
from dsm.services.manager.store import driver as driving
from dsm.services.protocol.wire.store import pages
from dsm.services.protocol.wire.store.framing import (
    BeginSession,
    EndSession,
    JoinSession,
    StoreReader,
    Withdraw,
    frame,
)
from simulator.pages.store import check_empty

_CONNECTIONS = 4
#: Mostly small numbers, so that requests refer to each other's tables, pages, versions and locks.
_INTEGERS = (0,) * 12 + (1,) * 8 + (2, 2, 2, 3, 3, 4, 5, 255, 2**22, 2**32, 2**63, 2**64 - 1)
_SCALARS: dict[type, tuple[Any, ...]] = {
    inspect.IntType: _INTEGERS,
    inspect.FloatType: (0.0, 0.1, 1.0, 1e9) * 8 + (-1.0, float("inf"), float("nan")),
    inspect.BoolType: (False, True),
    inspect.StrType: ("a", "b", "c", "*", "[", "\0", "é" * 255, ""),
    inspect.BytesType: (b"", b"x", b"y" * 8, b"z" * 8, b"long" * 9),
}


class StoreBench:
    """A store with tables 0 and 1, and two sessions of two connections.  It is also the driver's loop."""

    def __init__(self) -> None:
        self.now = 0.0
        self._watched: dict[int, Callable[[int], None]] = {}
        self._timers: list[Callable[[], None]] = []
        self._clients: dict[int, tuple[socket.socket, StoreReader]] = {}
        numbers = itertools.count()
        heaps = SimpleNamespace(
            create_heap=lambda options, then: then(next(numbers)),
            destroy_heap=lambda heap: None,
            free_block=lambda block: None,
            managed_bytes=lambda name: 0,
        )
        self.driver = driving.StoreDriver(
            self,
            SimpleNamespace(warn=lambda kind, line: None),
            heaps,
            b"key",
            Settings(os.environ).table_bytes,
            lambda: None,
        )

    def watch(self, fd: int, callback: Callable[[int], None]) -> None:
        self._watched[fd] = callback

    def modify(self, fd: int, events: int) -> None:
        assert fd in self._watched

    def unwatch(self, fd: int) -> None:
        del self._watched[fd]

    def call_later(self, seconds: float, callback: Callable[[], None]) -> None:
        self._timers.append(callback)

    def wait(self, seconds: float) -> None:
        self.now += seconds
        timers, self._timers = self._timers, []
        for timer in timers:
            timer()

    def connect(self, client: int) -> None:
        """Replace a client's connection with one that has no session yet."""
        self.disconnect(client)
        mine, theirs = socket.socketpair()
        mine.setblocking(False)
        self._clients[client] = mine, StoreReader(tuple[int | str, Any])
        self.driver.adopt(theirs)

    def disconnect(self, client: int) -> None:
        if client in self._clients:
            self._clients.pop(client)[0].close()
            self._turn()

    def send(self, client: int, data: bytes) -> list[Any]:
        """Send bytes, and return the bodies of the frames that the client has received."""
        if client not in self._clients:
            self.connect(client)
            session = client // 2
            data = frame(0, JoinSession(session) if client % 2 else BeginSession(session, session)) + data
        sock, reader = self._clients[client]
        try:
            sock.send(data, socket.MSG_NOSIGNAL)
        except ConnectionError, BlockingIOError:
            self.disconnect(client)
            return []
        self._turn()
        with contextlib.suppress(ConnectionError, BlockingIOError):
            reader.pending += sock.recv(1 << 16)
        bodies = [body for _, body in iter(reader.take, None)]
        assert all(status != Status.INTERNAL for status, _ in bodies), bodies
        return bodies

    def _turn(self) -> None:
        for fd in list(self._watched):
            if fd in self._watched:
                self._watched[fd](0)

    def check_recovery(self) -> None:
        """After the clients have left, nothing of them remains, and the store serves a new one."""
        for client in list(self._clients):
            self.disconnect(client)
        for _ in range(1000):  # a turn handles only some of the requests that a client left behind
            if not self._watched:
                break
            self._turn()
        self.wait(1.0)
        assert not self._watched and not self._timers
        check_empty(self.driver.dispatcher, self.driver.tables.locks, self.driver.tables.copies)
        for number, table in self.driver.tables.tables.items():
            assert all(len(data) <= table.page_length for data, _ in table.pages.values())
            if table.count:
                commit = pages.CommitPages({}, {(number, 0): b"!"}, 0, 0, 0.0)
                [(status, text)] = self.send(0, frame(1, commit))
                assert not status, text

    def close(self) -> None:
        for sock, _ in self._clients.values():
            sock.close()
        self.driver.close()


@contextlib.contextmanager
def running_store() -> Iterator[StoreBench]:
    clock = SimpleNamespace(monotonic=lambda: bench.now)
    with (
        mock.patch.multiple(driving, time=clock, secrets=SimpleNamespace(randbits=lambda bits: 0)),
        contextlib.closing(StoreBench()) as bench,
    ):
        for client in range(_CONNECTIONS):
            answers = bench.send(client, frame(1, pages.OpenTable("ab"[client % 2], 3, 8)))
            assert answers == [(0, [client % 2, 8])]
        yield bench
        bench.check_recovery()


def store_frames(data: bytes) -> None:
    """A client sends any bytes, in pieces.  The first byte is their size; if it is 0, there is no session."""
    if data:
        with running_store() as bench:
            if not data[0]:
                bench.connect(1)
            step = 8 * data[0] or 7
            for low in range(1, len(data), step):
                bench.send(1, data[low : low + step])


def store_requests(data: bytes) -> None:
    """Several clients send requests of the right types with any values, disconnect, and let time pass."""
    stream = iter(data)

    def choose(options: Any) -> Any:
        return options[next(stream, 0) % len(options)]

    with running_store() as bench:
        requests = _request_types(bench.driver.dispatcher.request_type())
        for byte in stream:
            action, client = divmod(byte, _CONNECTIONS)
            if action < 58:
                bench.send(client, frame(choose(range(6)), _build(choose(requests), choose)))
            elif action < 62:
                bench.wait(0.2 * client)
            elif action == 62:
                bench.disconnect(client)
            else:
                bench.driver.node_lost(client)


@functools.cache
def _request_types(union: Any) -> list[inspect.Type]:
    """Return all requests that the store handles, with a higher share of those that make others wait."""
    frequent = inspect.type_info(pages.LockPage | pages.CommitPages | pages.ReadPage).types
    return [*inspect.type_info(union).types, *frequent * 6]


def _build(kind: inspect.Type, choose: Callable[[Any], Any]) -> Any:
    match kind:
        case inspect.StructType():
            return kind.cls(**{field.name: _build(field.type, choose) for field in kind.fields})
        case inspect.UnionType():
            return _build(choose(kind.types), choose)
        case inspect.TupleType():
            return tuple(_build(item, choose) for item in kind.item_types)
        case inspect.CollectionType():
            return [_build(kind.item_type, choose) for _ in range(choose(range(3)))]
        case inspect.DictType():
            count = choose(range(3))
            return {_build(kind.key_type, choose): _build(kind.value_type, choose) for _ in range(count)}
        case inspect.LiteralType():
            return choose(kind.values)
    return choose(_SCALARS.get(type(kind), (None,)))


def valid_frames() -> list[bytes]:
    """Return a conversation that uses every request for pages."""
    key = 0, 1
    requests = (
        pages.LockPage(key, None, False, 1.0, 1, None), pages.LockPage(key, 0, True, 1.0, 2, 0.5),
        pages.ReadPage(key, None, 5), pages.RenewLock(1, 2.0),
        pages.CommitPages({key: 0}, {key: b"new"}, 4, 1, 0.0, 1), pages.Invalidated(0), Withdraw(2),
        pages.GetVersion(key), pages.OpenTable("c", 2, None), pages.DescribeTable(0), pages.ResizeTable(0, 1),
        pages.ResizeTable(0, None), BeginSession(9, None), JoinSession(1), EndSession(),
    )  # fmt: skip
    return [frame(number, request) for number, request in enumerate(requests, 1)]
