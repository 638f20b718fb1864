"""Runs the store (`dsm.services.protocol.store`) on node 0, and tells workers how to reach it.

Every client talks to node 0 directly, so a request takes one round trip:

* A worker of the first node gets one end of a socket pair from its manager.
* A worker of another node connects to the coordinator's port, with a key that it gets from its manager.
* A lease server on the first node passes its client's socket through a socket pair.  The pair stays open, and
  the client is disconnected when the lease server closes it.

With etcd, `dsm.services.manager.store.replicated` runs on every node instead.
"""

import contextlib
import itertools
import secrets
import socket
import time
from collections import deque
from collections.abc import Callable

import msgspec

from dsm.base.limits import FAIR_SHARE, MAX_STORE_CONNECTIONS, MAX_STORE_FRAME_BYTES, STORE_TICK_S
from dsm.errors import Status, WireError
from dsm.manager.storage.resources import shortage
from dsm.manager.workers.session import WorkerSession
from dsm.protocol.wire import control
from dsm.services.protocol.store.dispatcher import Dispatcher
from dsm.services.protocol.store.objects import ObjectService
from dsm.services.protocol.store.pools import PoolHeaps
from dsm.services.protocol.store.proxy import StoreProxy
from dsm.services.protocol.store.tables import TableService
from dsm.services.protocol.wire.store.framing import ServedBy, StoreReader, frame
from dsm.system.log import LimitedLog
from dsm.system.loop import IN, OUT, Loop
from dsm.system.network.sockets import hang_up, tune

_RECEIVE_BYTES = 1 << 20


class StoreSocket(msgspec.Struct, eq=False):
    """The store's end of a connection."""

    number: int
    sock: socket.socket
    reader: StoreReader
    on_close: Callable[[], None]
    unsent: bytearray = msgspec.field(default_factory=bytearray)
    #: Frames that wait for room in `unsent`.  Until they are encoded, they share the data of their pages.
    backlog: deque[tuple[int, object]] = msgspec.field(default_factory=deque)
    #: True if requests may be left in `reader`, because the client's turn ended.
    behind: bool = False
    events: int = IN


class StoreDriver:
    """Moves bytes between the clients' sockets and the store."""

    def __init__(
        self,
        loop: Loop,
        log: LimitedLog,
        heaps: PoolHeaps,
        key: bytes,
        table_bytes: int,
        gateway: Callable[[], int | None],
    ) -> None:
        self._loop = loop
        self._log = log
        self.dispatcher = Dispatcher(lambda: loop.call_later(0, self._send_late_answers))
        self.tables = TableService(self.dispatcher, table_bytes, secrets.randbits(48))
        self.objects = ObjectService(self.dispatcher, heaps, key)
        #: Takes the clients' requests, and has the frames for them.
        self._entrance: Dispatcher | StoreProxy = self.dispatcher
        #: Returns this node's number if the cluster has replicas; see `ServedBy`.
        self._gateway = gateway
        self._sockets: dict[int, StoreSocket] = {}
        self._numbers = itertools.count()
        self._buffer = memoryview(bytearray(_RECEIVE_BYTES))
        self._ticking = False

    # -- new connections ---------------------------------------------------------------------------------

    def open_pair(self, session: WorkerSession, number: int, request: control.OpenStore) -> None:
        """Send a worker of this node a socket that is connected to the store."""
        try:
            ours, theirs = socket.socketpair()
        except OSError as error:
            session.fail(number, Status.LIMIT, shortage(error))
            return
        with theirs:
            session.answer(number, control.StoreRoute(), (theirs.fileno(),))
        ours.setblocking(False)
        if request.for_client:
            self._await_client(ours)
        else:
            self.adopt(ours)

    def _await_client(self, pair: socket.socket) -> None:
        client: StoreSocket | None = None

        def close_pair() -> None:
            self._loop.unwatch(pair.fileno())
            hang_up(pair)

        def readable(_events: int) -> None:
            nonlocal client
            try:
                descriptors = socket.recv_fds(pair, 1, 0 if client else 1)[1]
            except BlockingIOError:
                return
            except OSError:
                descriptors = []
            if client is not None:
                self._close(client)
                self._flush()
            elif descriptors:
                client = self.adopt(socket.socket(fileno=descriptors[0]), close_pair)
                if (node := self._gateway()) is not None:
                    client.reader.pending += frame(0, ServedBy(node))
            else:
                close_pair()

        self._loop.watch(pair.fileno(), readable)

    def adopt(self, sock: socket.socket, closed: Callable[[], None] = lambda: None) -> StoreSocket:
        """Serve an authenticated connection, and call `closed` when it ends."""
        client = StoreSocket(next(self._numbers), sock, StoreReader(self.dispatcher.request_type()), closed)
        sock.setblocking(False)
        tune(sock)
        self._sockets[client.number] = client
        self._loop.watch(sock.fileno(), lambda _: self._turn(client))
        if len(self._sockets) > MAX_STORE_CONNECTIONS:
            text = f"cannot reach the store: it has {MAX_STORE_CONNECTIONS} connections. Close some clients"
            self._send(client, frame(1, (int(Status.LIMIT), text)))
            self._close(client)
        return client

    # -- requests and answers ----------------------------------------------------------------------------

    def _turn(self, client: StoreSocket) -> None:
        """Send pending output, read new input, and handle up to `FAIR_SHARE` requests."""
        reader = client.reader
        try:
            if client.unsent:
                with contextlib.suppress(BlockingIOError):
                    del client.unsent[: client.sock.send(client.unsent)]
                while client.backlog and len(client.unsent) <= MAX_STORE_FRAME_BYTES:
                    client.unsent += frame(*client.backlog.popleft())
            if not client.behind:
                self._receive(client)
            client.behind = True
            for _ in range(FAIR_SHARE):
                if len(client.unsent) > MAX_STORE_FRAME_BYTES or client.number not in self._sockets:
                    break
                if reader.pending and self._must_wait(client):
                    break
                request = reader.take() if reader.pending else None
                if request is None:
                    client.behind = False
                    break
                self._entrance.receive(client.number, *request, time.monotonic())
                self._flush()
        except (OSError, WireError) as error:
            if isinstance(error, WireError):
                self._log.warn("malformed store messages", f"closed a connection to the store: {error}")
            self._close(client)
            self._flush()
        self._watch(client)
        self._start_ticking()

    def _must_wait(self, client: StoreSocket) -> bool:
        """Return whether the store has no room for another request of this client."""
        return False

    def _start_ticking(self) -> None:
        if not self._ticking:
            self._ticking = True
            self._loop.call_later(STORE_TICK_S, self._tick)

    def _receive(self, client: StoreSocket) -> None:
        try:
            count = client.sock.recv_into(self._buffer)
        except BlockingIOError:
            return
        if not count:
            raise ConnectionResetError
        client.reader.pending += self._buffer[:count]

    def _watch(self, client: StoreSocket) -> None:
        """Update the watched events.  A client with requests left resumes once its socket is writable."""
        events = OUT if client.behind else IN | OUT if client.unsent else IN
        if client.behind and not client.unsent and self._must_wait(client):
            events = 0
        if events != client.events and client.number in self._sockets:
            client.events = events
            self._loop.modify(client.sock.fileno(), events)

    def _send_late_answers(self) -> None:
        self._flush()

    def _flush(self) -> None:
        for connection, number, body in self._entrance.outbox:  # `_close` may append more
            client = self._sockets.get(connection)
            if client is None:
                continue
            if body is None:
                self._close(client)
            elif len(client.unsent) > MAX_STORE_FRAME_BYTES:
                client.backlog.append((number, body))
            else:
                self._send(client, frame(number, body))
        self._entrance.outbox.clear()

    def _send(self, client: StoreSocket, data: bytes) -> None:
        try:
            sent = 0 if client.unsent else client.sock.send(data)
        except OSError:  # if the connection is broken, its next turn closes it
            sent = 0
        if sent < len(data):
            client.unsent += memoryview(data)[sent:]
            self._watch(client)

    def _pass_time(self) -> bool:
        return self.dispatcher.tick(time.monotonic())

    def _tick(self) -> None:
        self._ticking = self._pass_time()
        self._flush()
        if self._ticking:
            self._loop.call_later(STORE_TICK_S, self._tick)

    # -- departures --------------------------------------------------------------------------------------

    def _close(self, client: StoreSocket) -> None:
        if self._sockets.pop(client.number, None) is not None:
            self._loop.unwatch(client.sock.fileno())
            hang_up(client.sock)
            client.on_close()
            self._entrance.disconnected(client.number, time.monotonic())

    def node_lost(self, node: int) -> None:
        """Disconnect the workers of a dead node."""
        self.dispatcher.node_lost(node, time.monotonic())
        self._flush()

    def close(self) -> None:
        """Disconnect all clients."""
        self.dispatcher.services.clear()  # free no blocks: the heaps have already shut down
        for client in list(self._sockets.values()):
            self._close(client)
