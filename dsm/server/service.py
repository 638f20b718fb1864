"""The loop of a lease server: accepts clients, expires leases, and cleans their memory.

The loop runs in one thread.  After an event, it polls for a short time before it sleeps, because waking up
takes longer than answering a request.
"""

from __future__ import annotations

import contextlib
import os
import socket
import time
from typing import TYPE_CHECKING, Final

from dsm.base.limits import MAX_HALF_OPEN, MAX_LEASE_CONNECTIONS, SPIN_NS
from dsm.errors import AuthenticationError, NodeLostError
from dsm.protocol.wire.address import show_address
from dsm.protocol.wire.handshake import NONCE_BYTES, Reason
from dsm.server.channel import ServerContext
from dsm.server.cluster_leases import ClusterLeases
from dsm.server.connection import ClientConnection
from dsm.server.gateway import ObjectAgent, StoreGateway
from dsm.server.leases import Allocation, ServerLeases
from dsm.server.loop_calls import LoopCalls
from dsm.server.memory import Cleaner, ServerMemory
from dsm.services.protocol.wire.lease_service import LeaseHandshake
from dsm.system.log import LimitedLog, logger
from dsm.system.loop import Loop
from dsm.system.network.sockets import tune
from dsm.system.network.tcp_owners import peer_user
from dsm.system.tls.policy import ServerPolicy

if TYPE_CHECKING:
    from dsm.worker.node import Node

#: Maximum time to spend on ending leases in one round.
_EXPIRE_NS: Final = 2_000_000
#: How often to check that the node that provides the memory is still alive.
_NODE_CHECK_S: Final = 1.0


class Service:
    """Serves clients until `stop`.

    Parameters
    ----------
    listeners
        Non-blocking listening sockets.
    memory
        The memory to lease.
    secret
        The secret that clients must know.  With None, they must belong to this user.
    tls
        Decides which connections must begin with a TLS handshake.
    """

    def __init__(
        self,
        listeners: list[socket.socket],
        memory: ServerMemory,
        secret: bytes | None,
        tls: ServerPolicy | None = None,
    ) -> None:
        if uses_tls := tls and tls.covers_any(listeners):
            _ = tls.identity  # may fail, so load it before anything needs to be closed
        self.leases = ServerLeases(memory.address, memory.nbytes)
        self.leases.on_end = self._on_end
        self.memory = memory
        self._secret = secret
        self._listeners = listeners
        self._loop = Loop(SPIN_NS)
        self._loop.on_round = self._on_round
        self._cleaner = Cleaner(self.leases, memory)
        #: Connections whose handshake may still be in progress, oldest first.
        self._half_open: list[ClientConnection] = []
        self._agent: ObjectAgent | None = None
        self.calls = LoopCalls(self._loop)
        self.context = ServerContext(self._loop, self.leases, memory)
        self._log = LimitedLog(logger.warning, self._loop.call_later)
        self._tls = None
        if tls and uses_tls:
            from dsm.system.tls.listening import TlsAcceptor

            self._tls = TlsAcceptor(self._loop, tls, LeaseHandshake, self._log, self._accept)
        for listener in listeners:
            self._loop.accept(listener, self._tls.begin if self._tls else self._accept, self._exhausted)

    def join(self, node: Node) -> None:
        """Give clients access to the cluster's leases, and let workers map this server's leases."""
        self.context.cluster = ClusterLeases(node, self.calls, self.leases, self.memory, self._receives_into)
        self._agent = ObjectAgent(node)
        self.context.gateway = StoreGateway(self._agent.dial_for_client)

    # -- running -----------------------------------------------------------------------------------------

    def run(self) -> None:
        """Serve until `stop`.

        Raises
        ------
        NodeLostError
            The node has ended, so the memory is lost.
        """
        try:
            self._check_node()
            self._loop.run()
        finally:
            self.calls.ended.set()

    def stop(self) -> None:
        """Make `run` return.  Any thread may call this."""
        self.calls.call(self._loop.stop)

    def close(self) -> None:
        """Close the connections and the listeners."""
        for connection in list(self.context.connections.values()):
            connection.close("")
        for listener in self._listeners:
            with contextlib.suppress(OSError):  # a forked child may also have the listener open
                listener.shutdown(socket.SHUT_RDWR)
        self._close_descriptors(forked=False)
        if self._agent is not None:
            self._agent.close()

    def abandon(self) -> None:
        """Close the descriptors in a forked child, because the connections belong to the parent."""
        for connection in self.context.connections.values():
            connection.sock.close()
        self._close_descriptors(forked=True)

    def _close_descriptors(self, forked: bool) -> None:
        if self.context.gateway is not None:
            self.context.gateway.close(forked)
        if self._tls:
            self._tls.close(forked)
        self._loop.close()
        self.calls.close(forked=forked)
        for listener in self._listeners:
            listener.close()

    def _check_node(self) -> None:
        if self.memory.lost:
            raise NodeLostError("the manager of the server's node has ended, and the leased memory is lost")
        self._loop.call_later(_NODE_CHECK_S, self._check_node)

    # -- accepting clients -------------------------------------------------------------------------------

    def _accept(self, sock: socket.socket) -> None:
        if len(self.context.connections) + len(self.context.gateway or ()) >= MAX_LEASE_CONNECTIONS:
            _turn_away(sock, Reason.TOO_MANY_CONNECTIONS)
            return
        try:
            tune(sock)
            name = show_address(*sock.getpeername()[:2])
            if self._secret is None and (user := peer_user(sock)) != os.geteuid():
                if user is not None:  # otherwise, the client has already closed its socket
                    self._log.warn("refused connections", f"refused {name}: it belongs to user {user}")
                _turn_away(sock, Reason.OTHER_USER)
                return
            secret = self._secret
            if self._tls:
                secret = secret and self._tls.bind(secret, sock)
                sock = self._tls.unwrap(sock)
            self.begin(sock, name, secret)
        except OSError as error:  # the client has disconnected, or the system cannot watch another descriptor
            self._log.warn("refused connections", f"cannot accept a lease client: {error.strerror}")
            sock.close()

    def begin(self, sock: socket.socket, name: str, secret: bytes | None = None) -> ClientConnection:
        """Begin the handshake with a client.  Inside TLS, `secret` replaces the server's own."""
        if len(self._half_open) >= MAX_HALF_OPEN:
            self._half_open = [each for each in self._half_open if each.half_open]
        if len(self._half_open) >= MAX_HALF_OPEN:
            self._half_open.pop(0).close("closed during the handshake to make room for a newer connection")
        handshake = LeaseHandshake(secret or self._secret, os.urandom(NONCE_BYTES))
        connection = ClientConnection(self.context, sock, name, handshake)
        self._half_open.append(connection)
        return connection

    def _exhausted(self, error: OSError, sock: socket.socket | None) -> None:
        """Reject a client because this process has run out of descriptors."""
        self._log.warn("refused connections", f"cannot accept a lease client: {error.strerror}")
        if sock is not None and self._tls:
            sock.close()  # a plain refusal would look like a server without TLS
        elif sock is not None:
            _turn_away(sock, Reason.TOO_MANY_CONNECTIONS)

    # -- leases ------------------------------------------------------------------------------------------

    def _on_round(self, now_ns: int) -> int | None:
        """Expire leases and clean memory; return the time at which to call this again."""
        leases = self.leases
        deadline = leases.table.next_deadline
        due_ns = None if deadline is None else deadline * 1_000_000
        if not leases.cleaning and (due_ns is None or due_ns > now_ns):
            return due_ns
        self._expire(now_ns // 1_000_000)
        if leases.cleaning and self._cleaner.clean():
            waiting, leases.waiting_for_memory = leases.waiting_for_memory, []
            for resume in waiting:
                resume()
        return now_ns  # there may be more to do

    def _expire(self, now: int) -> None:
        """End expired leases, stopping after `_EXPIRE_NS` so that clients are not kept waiting."""
        end = time.monotonic_ns() + _EXPIRE_NS
        while (deadline := self.leases.table.next_deadline) is not None and deadline <= now:
            self.leases.expire(deadline)
            if time.monotonic_ns() > end:
                return

    def _on_end(self, allocation: Allocation) -> None:
        """Stop writing to an ended lease's memory, and give clients a limited time to finish reading it."""
        receiving = self.context.receiving
        for connection in [each for each in receiving if each.receives_into(allocation)]:
            receiving.discard(connection)
            connection.drop_upload(allocation)
        if allocation.transfers:
            for connection in self.context.connections.values():
                if connection.sends(allocation):
                    connection.expect_progress()

    def _receives_into(self, allocation: Allocation, cut: bool) -> bool:
        """Return whether a connection is still receiving a SET for the lease.

        If `cut` is true, close such connections and return False.
        """
        receiving = [each for each in self.context.receiving if each.receives_into(allocation)]
        if cut:
            for connection in receiving:
                connection.close("closed in the middle of a SET, because the lease is moving to the cluster")
        return bool(receiving) and not cut


def _turn_away(sock: socket.socket, reason: Reason) -> None:
    with contextlib.suppress(OSError, AuthenticationError):
        sock.send(LeaseHandshake.refuse(reason))
    sock.close()
