"""Performs the server's side of TLS handshakes in an event loop, for nodes and lease servers."""

import contextlib
import socket
import weakref
from collections.abc import Callable, Generator

import msgspec

from dsm.base.limits import HANDSHAKE_TIMEOUT_S, MAX_HALF_OPEN
from dsm.errors import AuthenticationError
from dsm.protocol.wire.address import show_address
from dsm.protocol.wire.handshake import TLS_RECORD, Handshake, Reason, bound_secret
from dsm.system.log import LimitedLog
from dsm.system.loop import IN, Loop
from dsm.system.network.sockets import is_local, tune
from dsm.system.tls.bridge import TlsBridge
from dsm.system.tls.connection import TlsSocket
from dsm.system.tls.policy import ServerPolicy


class _TlsCaller:
    """A connection whose TLS handshake is incomplete."""

    def __init__(self, sock: socket.socket) -> None:
        self.sock = sock
        self.fd = sock.fileno()
        self.name = "a peer"
        with contextlib.suppress(OSError):
            self.name = show_address(*sock.getpeername()[:2])


class TlsAcceptor(msgspec.Struct, eq=False):
    """Passes connections to `accepted`, after any TLS handshake.  Refuses plain clients that need TLS."""

    _loop: Loop
    _policy: ServerPolicy
    _protocol: type[Handshake]
    _log: LimitedLog
    _accepted: Callable[[socket.socket], None]
    _most_half_open: Callable[[], int] = lambda: MAX_HALF_OPEN
    #: The remaining steps of each connection, oldest first.
    _callers: dict[_TlsCaller, Generator[int, None, bool]] = msgspec.field(default_factory=dict)
    _bridges: weakref.WeakSet[TlsBridge] = msgspec.field(default_factory=weakref.WeakSet)

    def __post_init__(self) -> None:
        _ = self._policy.identity  # loading it later would block the loop

    def bind(self, secret: bytes, sock: socket.socket) -> bytes:
        """Return the secret for the handshake on an accepted connection."""
        return bound_secret(secret, self._policy.identity.certificate if isinstance(sock, TlsSocket) else b"")

    def begin(self, sock: socket.socket) -> None:
        """Take a new, non-blocking connection."""
        if len(self._callers) >= (most := self._most_half_open()):
            self._refuse(next(iter(self._callers)), f"more than {most} TLS handshakes are incomplete")
        caller = _TlsCaller(sock)
        self._callers[caller] = self._shake_hands(caller)
        self._loop.watch(caller.fd, lambda _: self._advance(caller))
        late = f"it did not complete the TLS handshake within {HANDSHAKE_TIMEOUT_S:g} s"
        self._loop.set_timeout(HANDSHAKE_TIMEOUT_S, lambda: self._refuse(caller, late))

    def unwrap(self, sock: socket.socket) -> socket.socket:
        """Return a socket that carries the plain bytes of an accepted connection."""
        if not isinstance(sock, TlsSocket):
            return sock
        tune(sock)
        plain, bridge = sock.bridge(self._loop)
        self._bridges.add(bridge)
        return plain

    def _shake_hands(self, caller: _TlsCaller) -> Generator[int, None, bool]:
        first = yield from _receive(caller.sock, socket.MSG_PEEK)
        if not first:  # a host is looking for a route; see `dsm.system.network.interfaces`
            return False
        if first.startswith(TLS_RECORD):
            caller.sock = self._policy.identity.wrap(caller.sock, is_server=True)
            try:
                yield from caller.sock.shake_hands()
                return True
            except AuthenticationError as error:
                self._warn(caller, str(error))
        elif not self._policy.covers(is_local(caller.sock)):
            return True
        else:
            caller.sock.send(self._protocol.refuse(Reason.TLS_REQUIRED))
            self._warn(caller, "it does not use TLS")
        # Closing now could reset the connection before the client has read the reason.
        with contextlib.suppress(OSError):
            caller.sock.shutdown(socket.SHUT_WR)
            while (yield from _receive(caller.sock)):
                yield IN
        return False

    def _advance(self, caller: _TlsCaller) -> None:
        try:
            self._loop.modify(caller.fd, next(self._callers[caller]))
        except StopIteration as end:
            self._drop(caller)
            if end.value:
                self._accepted(caller.sock)
            else:
                caller.sock.close()
        except OSError as error:
            self._refuse(caller, f"its TLS handshake failed: {error.strerror}")

    def _warn(self, caller: _TlsCaller, reason: str) -> None:
        self._log.warn("refused connections", f"refused {caller.name}: {reason}")

    def _refuse(self, caller: _TlsCaller, reason: str) -> None:
        if caller in self._callers:
            self._warn(caller, reason)
            self._drop(caller)
            caller.sock.close()

    def _drop(self, caller: _TlsCaller) -> None:
        del self._callers[caller]
        with contextlib.suppress(OSError):  # `wrap` closes a connection that was reset
            self._loop.unwatch(caller.fd)

    def close(self, forked: bool = False) -> None:
        """Close all connections, once the loop has stopped.  See `TlsBridge.close` for `forked`."""
        while self._callers:
            self._callers.popitem()[0].sock.close()
        for bridge in list(self._bridges):
            if not forked:
                bridge.flush()
            bridge.close(forked)


def _receive(sock: socket.socket, flags: int = 0) -> Generator[int, None, bytes]:
    """Wait for bytes, and return them without decrypting them."""
    while True:
        try:
            return socket.socket.recv(sock, 4096, flags)
        except BlockingIOError:
            yield IN
