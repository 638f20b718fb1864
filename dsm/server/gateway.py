"""Connects the clients of a lease server to the depot of its cluster.

On the first node, and with etcd on every node, the client's socket is passed to the manager, so requests
bypass this process.  Otherwise, two threads for each connection relay the bytes, because the client may not
be able to reach the first node.
"""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Callable

from dsm.errors import DSMError, Status
from dsm.protocol.wire.memory import lease_service as wire
from dsm.protocol.wire.memory.lease_service import LeaseOp
from dsm.system.network.sockets import hang_up, shut_down
from dsm.worker.store.connection import DirectDepotSocket

_RELAY_BYTES = 256 * 1024


class DepotGateway:
    """The connections that have switched to the depot's protocol.  `dial` connects to the depot."""

    def __init__(self, dial: Callable[[], socket.socket]) -> None:
        self._dial = dial
        self._sockets: set[socket.socket] = set()

    def __len__(self) -> int:
        """Return the number of clients, each of which has two sockets."""
        return len(self._sockets) // 2

    def take(self, client: socket.socket, number: int) -> None:
        """Take over a connection, and answer its DEPOT request."""
        self._sockets.add(client)
        threading.Thread(target=self._serve, args=(client, number), name="dsm-gateway", daemon=True).start()

    def _serve(self, client: socket.socket, number: int) -> None:
        opened = [client]
        try:
            client.setblocking(True)
            try:
                depot = self._dial()
            except (DSMError, OSError) as error:
                text = f"the lease server cannot reach the depot of its cluster: {error}"
                client.sendall(wire.error_reply(LeaseOp.DEPOT, number, Status.NODE_LOST, text))
                return
            opened.append(depot)
            self._sockets.add(depot)
            depot.setblocking(True)
            client.sendall(wire.reply(LeaseOp.DEPOT, number))
            _connect(client, depot)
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


def _connect(client: socket.socket, depot: socket.socket) -> None:
    """Let a client talk to the depot until one of them disconnects."""
    if isinstance(depot, DirectDepotSocket):
        socket.send_fds(depot, [b"\0"], [client.fileno()])
        depot.recv(1)
        return
    answers = threading.Thread(target=_relay, args=(depot, client), name="dsm-gateway", daemon=True)
    answers.start()
    _relay(client, depot)
    answers.join()


def _relay(source: socket.socket, target: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while data := source.recv(_RELAY_BYTES):
            target.sendall(data)
    shut_down(source)
    shut_down(target)
