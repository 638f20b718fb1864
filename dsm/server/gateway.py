"""Connects the clients of a lease server to the store of its cluster.

On the first node, and with etcd on every node, the client's socket is passed to the manager, so requests
bypass this process.  Otherwise, two threads for each connection relay the bytes, because the client may not
be able to reach the first node.  `ObjectAgent` accesses the memory of data objects for these clients.
"""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING

from dsm.errors import DSMError, Status
from dsm.services.protocol.wire import lease_service as wire
from dsm.services.protocol.wire.lease_service import LeaseOp
from dsm.services.protocol.wire.store.objects import OfferAgent
from dsm.services.store.objects.session import ObjectSession, session_of
from dsm.services.store.session import StoreClient
from dsm.services.worker.store.connection import DirectStoreSocket, dial_store
from dsm.system.network.sockets import hang_up, shut_down

if TYPE_CHECKING:
    from dsm.worker.node import Node

_RELAY_BYTES = 256 * 1024


class StoreGateway:
    """The connections that have switched to the store's protocol.  `dial` connects to the store."""

    def __init__(self, dial: Callable[[], socket.socket]) -> None:
        self._dial = dial
        self._sockets: set[socket.socket] = set()

    def __len__(self) -> int:
        """Return the number of clients, each of which has two sockets."""
        return len(self._sockets) // 2

    def take(self, client: socket.socket, number: int) -> None:
        """Take over a connection, and answer its STORE request."""
        self._sockets.add(client)
        threading.Thread(target=self._serve, args=(client, number), name="dsm-gateway", daemon=True).start()

    def _serve(self, client: socket.socket, number: int) -> None:
        opened = [client]
        try:
            client.setblocking(True)
            try:
                store = self._dial()
            except (DSMError, OSError) as error:
                text = f"the lease server cannot reach the store of its cluster: {error}"
                client.sendall(wire.error_reply(LeaseOp.STORE, number, Status.NODE_LOST, text))
                return
            opened.append(store)
            self._sockets.add(store)
            store.setblocking(True)
            client.sendall(wire.reply(LeaseOp.STORE, number))
            _connect(client, store)
        except OSError:
            pass  # one side has disconnected; the other one notices when its socket closes
        finally:
            for sock in opened:
                self._sockets.discard(sock)
                hang_up(sock)

    def close(self, forked: bool) -> None:
        """Disconnect all clients.  In a forked child, just close the inherited descriptors instead."""
        for sock in list(self._sockets):
            if forked:
                sock.close()
            else:
                shut_down(sock)


def _connect(client: socket.socket, store: socket.socket) -> None:
    """Let a client talk to the store until one of them disconnects."""
    if isinstance(store, DirectStoreSocket):
        socket.send_fds(store, [b"\0"], [client.fileno()])
        store.recv(1)
        return
    answers = threading.Thread(target=_relay, args=(store, client), name="dsm-gateway", daemon=True)
    answers.start()
    _relay(client, store)
    answers.join()


def _relay(source: socket.socket, target: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while data := source.recv(_RELAY_BYTES):
            target.sendall(data)
    shut_down(source)
    shut_down(target)


class ObjectAgent:
    """Lets the store use this process to allocate, read and write data objects for remote clients.

    The agent has its own session at the store, which begins when the first client needs the store.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self._store = StoreClient(node._store.dial, node._store.timeout, node.node_id).used_by(self)
        self._session: ObjectSession | None = None

    def dial_for_client(self) -> socket.socket:
        """Offer this process as an agent, and return a client's connection to the store."""
        heaps = self._node._object_heaps
        assert heaps is not None
        session = session_of(self._store, heaps)
        if session is not self._session:
            session.ask(OfferAgent(heaps.proof(session.link.session)))
            self._session = session
        return dial_store(self._node._attachment, for_client=True)

    def close(self) -> None:
        """End the session once no job is running, or the store could free an object that a job is using."""
        with self._session.working if self._session else threading.Lock():
            self._store.close(self)
