"""Opens and authenticates every connection from this node to another one.

A joining node blocks in `Dialer.connect`; a running node uses `Dialer.start`, which works in the event loop.
An acceptor hangs up on handshakes that are too slow or too many, so both try again after a hang-up.
They also dial again if the acceptor asks for TLS, as it does behind a forwarded port of this host.
"""

import contextlib
import errno
import os
import secrets
import socket
import time
from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import Any, NamedTuple

from dsm.base.limits import HANDSHAKE_TIMEOUT_S, MAX_NODES, PEER_SILENCE_S
from dsm.errors import AuthenticationError, DSMError, LimitError
from dsm.manager.peers.acceptor import parse_address
from dsm.manager.peers.link import avoid_pacing, notice_silence
from dsm.manager.peers.messaging import ClusterView
from dsm.protocol.wire.handshake import (
    NO_CLUSTER,
    NO_NODE,
    NONCE_BYTES,
    Handshake,
    NodeHandshake,
    StoreHandshake,
    TlsRequiredError,
    bound_secret,
)
from dsm.system.loop import IN, OUT, Loop
from dsm.system.network.sockets import is_local, is_loopback_ip, tune
from dsm.system.tls.policy import NodePolicy, is_encrypted

#: The pauses after successive hang-ups.
_PAUSES_S = (0.01, 0.02, 0.04, 0.08, 0.16, 0.32, 0.64, 1.28)
_ADVICE = "Check that the node is running, and that all hosts can connect to each other"
_HANG_UPS = (EOFError, ConnectionResetError, BrokenPipeError)


class Dialed(NamedTuple):
    """An authenticated connection, and the bytes that arrived with the end of its handshake."""

    node: int
    sock: socket.socket
    leftover: bytes

    def for_worker(self, loop: Loop) -> socket.socket:
        """Return a socket that carries the plain bytes, and that another process can receive."""
        tune(self.sock)
        return self.sock.bridge(loop)[0] if is_encrypted(self.sock) else self.sock


#: Yields the events for which it waits.
_Steps = Generator[int, None, Dialed]


class Dialer:
    """Connects to other nodes."""

    def __init__(self, loop: Loop, secret: bytes, members: ClusterView, tls: NodePolicy) -> None:
        self._tls = tls
        self._loop = loop
        self._secret = secret
        self._members = members

    def connect(self, address: str, node: int | None, claim: int) -> Dialed:
        """Connect to a node (None: whichever is at the address), and authenticate as node `claim`."""
        name = f"the node at {address}" if node is None else f"node {node} at {address}"
        pauses, is_asked_for_tls = iter(_PAUSES_S), False
        while True:
            try:
                sock, peer = _open_connection(address)
                if is_asked_for_tls or self._tls.covers(is_local(sock, peer)):
                    sock = self._tls.identity.wrap(sock)
                    self._members.tls = True
            except OSError as error:
                raise AuthenticationError(
                    f"host {socket.gethostname()} cannot connect to {name}: {error}. Check that its manager "
                    "is running, or set DSM_INTERFACE to a network that all hosts share."
                ) from None
            steps = self._shake_hands(sock, name, node, claim)
            try:
                while True:
                    next(steps)
            except StopIteration as end:
                dialed: Dialed = end.value
                return dialed
            except TlsRequiredError as error:
                sock.close()
                if self._tls.is_off or is_encrypted(sock):
                    raise AuthenticationError(str(error)) from None
                is_asked_for_tls = True
            except _HANG_UPS:
                sock.close()
                if not (pause := next(pauses, 0)):
                    raise AuthenticationError(f"{name} closed the connection. {_ADVICE}") from None
                time.sleep(pause)
            except TimeoutError:
                raise AuthenticationError(
                    f"{name} did not answer within {HANDSHAKE_TIMEOUT_S:g} s. {_ADVICE}"
                ) from None
            except OSError as error:
                raise AuthenticationError(f"the connection to {name} failed: {error}. {_ADVICE}") from None

    def start(self, address: str, node: int, done: Callable[[Dialed | DSMError], None]) -> Callable[[], None]:
        """Begin to connect to a member at a numeric address; return a function that cancels the attempt.

        The loop calls `done` later.  A `LimitError` means that this node is at fault.  Like a link, the
        attempt waits for a stopped manager for as long as its host answers.
        """
        name = f"node {node} at {address}"
        claim = self._members.node
        return _Dial(
            self._loop, self._tls, address, lambda sock: self._shake_hands(sock, name, node, claim), done
        ).cancel

    def start_service(
        self,
        address: str,
        node: int,
        handshake: type[StoreHandshake],
        key: bytes,
        done: Callable[[Dialed | DSMError], None],
    ) -> Callable[[], None]:
        """Like `start`, but connect to one of the node's `PeerAcceptor.services`."""

        def shake_hands(sock: socket.socket) -> _Steps:
            secret = yield from self._secure(sock, key)
            client = handshake(secret, secrets.token_bytes(NONCE_BYTES))
            yield from _authenticate(sock, client)
            return Dialed(node, sock, client.leftover)

        return _Dial(self._loop, self._tls, address, shake_hands, done).cancel

    def _secure(self, sock: socket.socket, secret: bytes) -> Generator[int, None, bytes]:
        """Perform the TLS handshake if there is one; return the secret for this connection."""
        if not is_encrypted(sock):
            return secret
        yield from sock.shake_hands()
        return bound_secret(secret, sock.peer_certificate)

    def _shake_hands(self, sock: socket.socket, name: str, node: int | None, claim: int) -> _Steps:
        cluster = NO_CLUSTER if claim == NO_NODE else self._members.cluster
        secret = yield from self._secure(sock, self._secret)
        client = NodeHandshake(secret, secrets.token_bytes(NONCE_BYTES), node=claim, cluster=cluster)
        yield from _authenticate(sock, client)
        if client.peer is None or client.peer.node >= MAX_NODES or node not in (None, client.peer.node):
            found = "an unknown node" if client.peer is None else f"node {client.peer.node}"
            raise AuthenticationError(f"expected {name}, but found {found}; was it restarted?")
        return Dialed(client.peer.node, sock, client.leftover)


def _open_connection(address: str) -> tuple[socket.socket, str]:
    """Return a socket and its peer's IP.  `socket.create_connection` cannot set an option first."""
    for family, kind, _, _, target in socket.getaddrinfo(*parse_address(address), type=socket.SOCK_STREAM):
        try:
            with contextlib.ExitStack() as stack:
                sock = stack.enter_context(socket.socket(family, kind))
                sock.settimeout(HANDSHAKE_TIMEOUT_S)
                avoid_pacing(sock)
                sock.connect(target)
                stack.pop_all()
                return sock, str(target[0])
        except OSError as error:
            failure = error
    raise failure


def _is_this_host(family: int, address: str) -> bool:
    """Return what `is_local` will return for a connection to a numeric address."""
    try:
        target = _numeric_target(address)
    except DSMError, OSError, UnicodeError:  # `_Dial._connect` reports this
        return False
    if is_loopback_ip(target[0]):
        return True
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        return not probe.connect_ex(target) and is_local(probe)  # finds the route and sends nothing


def _numeric_target(address: str) -> Any:
    return socket.getaddrinfo(*parse_address(address), flags=socket.AI_NUMERICHOST)[0][4]


def _authenticate(sock: socket.socket, client: Handshake) -> Generator[int]:
    output = client.start()
    while not client.done:
        try:
            if output:
                output = output[sock.send(output) :]
            elif data := sock.recv(4096):
                output = client.feed(data)
            else:
                raise EOFError("it closed the connection")
        except BlockingIOError:
            yield OUT if output else IN


@dataclass(eq=False, repr=False)
class _Dial:
    """One connection that the loop is opening."""

    _loop: Loop
    _tls: NodePolicy
    _address: str
    _shake_hands: Callable[[socket.socket], _Steps]
    _done: Callable[[Dialed | DSMError], None]

    def __post_init__(self) -> None:
        self._pauses = iter(_PAUSES_S)
        self._sock: socket.socket | None = None
        self._is_cancelled = self._is_asked_for_tls = False
        self._loop.call_later(0, self._begin)

    def cancel(self) -> None:
        self._is_cancelled = True
        self._close()

    def _close(self) -> None:
        if self._sock is not None:
            self._loop.unwatch(self._sock.fileno())
            self._sock.close()
            self._sock = None

    def _begin(self) -> None:
        if self._is_cancelled:
            return
        try:
            family = socket.AF_INET6 if "[" in self._address else socket.AF_INET
            uses_tls = self._is_asked_for_tls or self._tls.covers(_is_this_host(family, self._address))
            sock = socket.socket(family)
            sock = self._sock = self._tls.identity.wrap(sock) if uses_tls else sock
        except OSError as error:
            self._done(LimitError(self._explain(error, "Raise `ulimit -n` on this host")))
            return
        steps = self._connect(sock)
        self._loop.watch(sock.fileno(), lambda _: self._advance(sock, steps))
        self._advance(sock, steps)

    def _connect(self, sock: socket.socket) -> _Steps:
        sock.setblocking(False)
        avoid_pacing(sock)
        notice_silence(sock)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, PEER_SILENCE_S * 1000)
        target = _numeric_target(self._address)
        code = sock.connect_ex(target)
        while code in (errno.EINPROGRESS, errno.EALREADY):
            yield OUT
            code = socket.socket.connect_ex(sock, target)  # a TLS socket allows only one call
        if code:
            raise OSError(code, os.strerror(code))
        dialed = yield from self._shake_hands(sock)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 0)  # see `Link.check_silence`
        return dialed

    def _advance(self, sock: socket.socket, steps: _Steps) -> None:
        try:
            self._loop.modify(sock.fileno(), next(steps))
        except StopIteration as end:
            self._loop.unwatch(sock.fileno())
            self._sock = None
            self._done(end.value)
        except (DSMError, EOFError, OSError, UnicodeError) as error:
            self._close()
            if isinstance(error, TlsRequiredError) and not self._tls.is_off and not is_encrypted(sock):
                self._is_asked_for_tls = True
                self._begin()
            elif isinstance(error, _HANG_UPS) and (pause := next(self._pauses, 0)):
                self._loop.call_later(pause, self._begin)
            elif isinstance(error, OSError) and error.errno in (errno.EMFILE, errno.ENFILE):
                self._done(LimitError(self._explain(error, "Raise `ulimit -n` on this host")))
            else:
                self._done(AuthenticationError(self._explain(error, _ADVICE)))

    def _explain(self, error: Exception, advice: str) -> str:
        return f"host {socket.gethostname()} cannot connect to {self._address}: {error}. {advice}."
