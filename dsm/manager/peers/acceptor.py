"""Accepts and authenticates connections from other nodes.

Nothing that a peer sends is parsed before the peer has proven that it knows the secret.  Each step has a
deadline.

The coordinator admits one node at a time, assigns node numbers in ascending order, and never reuses them.  So
a peer that claims a number this node already knows, or a lower one, is either an impostor or a node that was
declared dead while it was stopped.  Links that open on first use are the exception; see `peering`.
"""

from __future__ import annotations

import contextlib
import hmac
import secrets
import socket
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from dsm.base.limits import HANDSHAKE_TIMEOUT_S, JOIN_TIMEOUT_S, MAX_HALF_OPEN, MAX_JOINING, MAX_NODES
from dsm.errors import DSMError, Status, UsageError, WireError
from dsm.manager.peers.link import Inbox, Link, avoid_pacing
from dsm.manager.peers.membership import Membership
from dsm.protocol.wire import address
from dsm.protocol.wire import membership as meta
from dsm.protocol.wire.address import show_address
from dsm.protocol.wire.control import Failed
from dsm.protocol.wire.handshake import (
    NO_NODE,
    NONCE_BYTES,
    NodeHandshake,
    StoreHandshake,
    WatchdogHandshake,
)
from dsm.protocol.wire.membership import MetaKind
from dsm.system.log import LimitedLog
from dsm.system.loop import Loop
from dsm.system.tls.policy import NodePolicy

if TYPE_CHECKING:
    from dsm.system.tls.listening import TlsAcceptor

#: Every other node may dial while this one is stopped.
_BACKLOG = MAX_HALF_OPEN + MAX_NODES


class _HalfOpen:
    """A connection whose peer has not yet proven that it knows the secret."""

    def __init__(self, sock: socket.socket, engine: NodeHandshake) -> None:
        self.sock = sock
        self.engine: NodeHandshake | StoreHandshake = engine
        self.silent = True
        try:
            self.name = show_address(*sock.getpeername()[:2])
        except OSError:  # it was reset
            self.name = "a peer"


@dataclass(eq=False, repr=False)
class PeerAcceptor:
    """Accepts connections from other nodes."""

    #: The manager's loop.
    _loop: Loop
    #: The cluster's secret.
    _secret: bytes
    #: Receives the links of nodes that have a number.
    _members: Membership
    #: Where the links deliver their messages.
    _inbox: Inbox
    #: For warnings about refused connections.
    _log: LimitedLog
    #: Decides which connections must begin with a TLS handshake.
    _policy: NodePolicy
    #: Takes the connections of links that open on first use; see `Peering.accepted`.
    _to_peering: Callable[[int, socket.socket, bytes], None]

    def __post_init__(self) -> None:
        #: Authenticates workers to the store.  It does not reveal the cluster's secret.
        self.store_key = hmac.digest(self._secret, b"dsm store key", "sha256")
        self._tls: TlsAcceptor | None = None
        self._listener: socket.socket | None = None
        self._half_open: dict[int, _HalfOpen] = {}
        #: Links of authenticated nodes without a number.
        self._unnumbered: set[Link] = set()
        #: Link with a deadline for its next step -> the number of the deadline.
        self._deadlines: dict[Link, int] = {}
        self._deadline_count = 0
        #: Type of handshake -> the service that takes the connections of workers that have completed it.
        self.services: dict[type[StoreHandshake], Callable[[socket.socket], object]] = {}

    def listen(self, text: str) -> None:
        """Bind ``host:port``; port 0 picks a free one.

        Raises
        ------
        UsageError
            The address cannot be bound.
        """
        host, port = parse_address(text)
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        listener = socket.socket(family, socket.SOCK_STREAM | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        avoid_pacing(listener)
        try:
            listener.bind((host, port))
            listener.listen(_BACKLOG)
        except OSError as error:
            listener.close()
            raise UsageError(
                f"cannot listen on {text}: {error.strerror}. Use an address of this host and a free port."
            ) from None
        self._listener = listener
        self._members.set_address(show_address(host, listener.getsockname()[1]))
        if self._policy.covers_any([listener]):
            from dsm.system.tls.listening import TlsAcceptor

            self._tls = TlsAcceptor(
                self._loop, self._policy, NodeHandshake, self._log, self._begin, self._most_half_open
            )
            self._members.tls = True

    def start(self) -> None:
        """Start accepting connections."""
        if self._listener is not None:
            self._loop.accept(self._listener, self._accept, self._exhausted)

    def _accept(self, sock: socket.socket) -> None:
        (self._tls.begin if self._tls else self._begin)(sock)

    def _exhausted(self, error: OSError, sock: socket.socket | None) -> None:
        if sock is not None:
            self._accept(sock)
            return
        self._log.warn(
            "connections that could not be accepted",
            f"cannot accept a connection: {error.strerror}. Trying again in a second.",
        )

    # -- the handshake -----------------------------------------------------------------------------------

    def _most_half_open(self) -> int:
        # All members without a link may dial together, for example to reach the home of a barrier.
        unlinked = len(self._members.nodes) - 1 - len(self._members.links) + len(self._members.unconnected)
        return MAX_HALF_OPEN + max(0, unlinked)

    def _bind(self, secret: bytes, sock: socket.socket) -> bytes:
        return self._tls.bind(secret, sock) if self._tls else secret

    def _begin(self, sock: socket.socket) -> None:
        if len(self._half_open) >= (most := self._most_half_open()):
            oldest = next(iter(self._half_open.values()))
            self._refuse(oldest, f"more than {most} connections are not authenticated")
        members = self._members
        engine = NodeHandshake(
            self._bind(self._secret, sock),
            secrets.token_bytes(NONCE_BYTES),
            node=members.node,
            epoch=members.epoch,
            cluster=members.cluster,
            admits=members.objection,
        )
        half = _HalfOpen(sock, engine)
        fd = sock.fileno()
        self._half_open[fd] = half
        self._loop.watch(fd, lambda _: self._shake_hands(half))

        def expire() -> None:
            if self._half_open.get(fd) is half:
                self._refuse(half, f"it did not authenticate within {HANDSHAKE_TIMEOUT_S:g} s")

        self._loop.set_timeout(HANDSHAKE_TIMEOUT_S, expire)

    def _shake_hands(self, half: _HalfOpen) -> None:
        try:
            data = half.sock.recv(4096)
            if not data and half.silent:  # a host is looking for a route; see `dsm.system.network.interfaces`
                self._drop(half)
                half.sock.close()
                return
            if not data:
                self._refuse(half, "it closed the connection before it was authenticated")
                return
            for handshake in self.services:
                if half.silent and data.startswith(handshake.magic):
                    key = self._bind(self.store_key, half.sock)
                    half.engine = handshake(key, secrets.token_bytes(NONCE_BYTES))
            half.silent = False
            reply = half.engine.feed(data)
            if reply:
                half.sock.send(reply)  # a few hundred bytes into an empty buffer
        except BlockingIOError:
            return
        except (DSMError, OSError) as error:
            with contextlib.suppress(DSMError, OSError):
                half.sock.send(half.engine.refusal)
            self._refuse(half, str(error))
            return
        if half.engine.done:
            self._drop(half)
            self._authenticated(half)

    def _refuse(self, half: _HalfOpen, reason: str) -> None:
        self._log.warn("refused connections", f"refused {half.name}: {reason}")
        self._drop(half)
        half.sock.close()

    def _drop(self, half: _HalfOpen) -> None:
        fd = half.sock.fileno()
        self._half_open.pop(fd, None)
        self._loop.unwatch(fd)

    # -- nodes without a number --------------------------------------------------------------------------

    def _authenticated(self, half: _HalfOpen) -> None:
        if isinstance(half.engine, StoreHandshake):
            if self._tls and not isinstance(half.engine, WatchdogHandshake):  # a bridge would need the loop
                half.sock = self._tls.unwrap(half.sock)
            self.services[type(half.engine)](half.sock)
            return
        assert half.engine.peer is not None
        node = half.engine.peer.node
        if self._members.is_on_demand(node):
            self._to_peering(node, half.sock, half.engine.leftover)
            return
        link = Link(self._loop, half.sock, self._inbox, half.engine.leftover)
        link.name = half.name
        if node != NO_NODE:
            self._members.adopt(node, link)
        else:
            self._unnumbered = {each for each in self._unnumbered if each.node < 0 and not each.closed}
            self._unnumbered.add(link)
            if len(self._unnumbered) > MAX_JOINING:
                self._reject(link, Status.LIMIT, f"{MAX_JOINING} nodes are waiting to join", "Try later.")
                return
            self.set_deadline(
                link, f"it was authenticated, but did not ask to join within {JOIN_TIMEOUT_S:g} s"
            )
        link.read()

    def set_deadline(self, link: Link, reason: str) -> None:
        """Close `link` for `reason` after `JOIN_TIMEOUT_S`.  This replaces an earlier deadline."""
        self._deadline_count += 1
        number = self._deadlines[link] = self._deadline_count

        def expire() -> None:
            if self._deadlines.get(link) == number:
                del self._deadlines[link]
                if not link.closed:
                    self._reject(link, Status.NODE_LOST, reason, "Start that node again.")

        self._loop.set_timeout(JOIN_TIMEOUT_S, expire)

    def cancel_deadline(self, link: Link) -> None:
        """Cancel the deadline of `link`, because the peer has taken its next step in time."""
        self._deadlines.pop(link, None)

    def _reject(self, link: Link, status: Status, reason: str, advice: str) -> None:
        """Tell a node that is not a member why it is being refused, then close its connection."""
        refusal = Failed(status, f"node {self._members.node} closed the connection: {reason}. {advice}")
        self._members.send(link, MetaKind.REPLY, meta.CoordinatorAnswer(refusal))
        link.flush()
        link.lose(reason)

    def close(self) -> None:
        """Close the listener and the connections of peers that have no node number yet."""
        for half in list(self._half_open.values()):
            self._drop(half)
            half.sock.close()
        for link in self._unnumbered:
            link.close()
        if self._tls:
            self._tls.close()
        if self._listener is not None:
            self._loop.unwatch(self._listener.fileno())
            self._listener.close()


def parse_address(text: str) -> tuple[str, int]:
    """Split a node's address, ``host:port``, into host and port.

    Raises
    ------
    WireError
        The host or port is missing or malformed.
    """
    try:
        host, port = address.parse_address(text, default_port=None)
    except UsageError:
        host, port = "", 0
    if not host:
        raise WireError(f"{text!r} is not HOST:PORT")
    return host, port


def numeric_address(text: str) -> str:
    """Resolve the host name in an address at which this node listens; return "" if it has no name."""
    host, port = parse_address(text)
    numeric = host if ":" in host else socket.gethostbyname(host)
    return "" if numeric == host else show_address(numeric, port)


def announced_address(listening: str, outward: str) -> str:
    """Return the address at which other hosts reach this node.

    This is the address where it listens.  If it listens on all interfaces, the host is `outward`, the address
    from which it connects to the coordinator.
    """
    host, port = parse_address(listening)
    if host not in ("0.0.0.0", "::"):
        return listening
    return show_address(outward, port)
