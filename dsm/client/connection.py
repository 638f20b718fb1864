"""A blocking connection to a lease server, used by one thread at a time.

This module connects, sends, receives, and reconnects if the connection breaks.  A small GET or SET takes two
system calls.  After sending a request, the client briefly polls the socket before it sleeps.  If no reply
arrives in that time, it skips polling for the next few requests.
"""

import errno
import math
import os
import select
import socket
import threading
import time
from collections.abc import Sequence
from typing import Final, Literal

from dsm.base.settings import settings
from dsm.base.units import Duration, seconds_of
from dsm.client.protocol import (
    COPY_BYTES,
    REPEATABLE,
    Buffer,
    ClientProtocol,
    Reply,
    Request,
    closed_error,
    connect_failure,
    fixed,
)
from dsm.errors import (
    AuthenticationError,
    ClosedError,
    DSMError,
    NodeLostError,
    UsageError,
    WaitTimeoutError,
    WireError,
)
from dsm.protocol.wire.address import DEFAULT_PORT, parse_address, show_address
from dsm.protocol.wire.handshake import NONCE_BYTES, TlsRequiredError, bound_secret
from dsm.services.protocol.wire.lease_service import NO_TOKEN, REPLY_BYTES, LeaseHandshake, LeaseOp
from dsm.system.network.sockets import authenticate, hang_up, is_local, limit_waits, shut_down, tune
from dsm.system.network.tcp_owners import peer_user
from dsm.system.secret import checked_secret, find_secret
from dsm.system.tls.policy import TlsPolicy, is_encrypted

#: Requests and replies up to this size are sent or received with a single call.
_AT_ONCE: Final = COPY_BYTES
#: How long to poll for a reply, and how many replies to skip polling for after a poll times out.
_SPIN_NS: Final = 50_000
_NO_SPIN_REPLIES: Final = 32
#: A connection that has been idle for this long is checked before the next request.
_IDLE_NS: Final = 1_000_000_000
#: How long `close` waits for a thread that is in the middle of a call.
_CLOSE_S: Final = 1.0
#: A socket always accepts this number of bytes, even if the server is not reading.
_SURE_BYTES: Final = 8 * 1024


Secret = str | bytes | Literal[False] | None


class ServerConnection:
    """A connection that is established when it is first needed, and again if it breaks.

    Parameters
    ----------
    address
        Host and port.
    secret
        The server's secret, or None.
    timeout
        How many seconds to wait for an unresponsive server, or None to wait forever.
    tls
        Decides whether to use TLS; by default, the environment does.
    """

    def __init__(
        self,
        address: tuple[str, int],
        secret: bytes | None,
        timeout: float | None,
        tls: TlsPolicy | None = None,
    ) -> None:
        self.address = address
        self.secret = secret
        self.timeout = timeout
        self.tls = tls or TlsPolicy(os.environ)
        #: Whether the server has refused a plain connection, as it does behind a forwarded port.
        self._is_asked_for_tls = False
        #: Held while the socket is used.  The lock knows its owner, so `ask` can refuse a call that
        #: interrupts another call in the same thread.
        self.lock = threading.RLock()
        self._sock: socket.socket | None = None
        self._protocol = ClientProtocol()
        self._used_ns = 0
        #: Number of replies for which to skip polling.
        self._no_spin = 0
        #: Whether `close` was called.
        self.closed = False

    @classmethod
    def from_options(cls, address: str | None, secret: Secret, timeout: Duration | None) -> ServerConnection:
        """Return a connection for the arguments of `dsm.connect`."""
        return cls(server_address(address), server_secret(secret), checked_timeout(timeout))

    @property
    def options(self) -> tuple[tuple[str, int], bytes | None, float | None, TlsPolicy]:
        """The constructor's arguments for a connection like this one."""
        return self.address, self.secret, self.timeout, self.tls

    def clone(self) -> ServerConnection:
        """Return a new connection to the same server.  It connects on first use."""
        return ServerConnection(*self.options)

    # -- requests ----------------------------------------------------------------------------------------

    def ask(self, op: LeaseOp, token: bytes, offset: int, count: int, data: Buffer, limit: int) -> Reply:
        """Send a `Request`; return its reply, or raise the server's error.

        Raises
        ------
        DSMError
            The server's error, or the error that `check_retry` raises for a broken connection.
        """
        nbytes = len(data)
        if nbytes <= _AT_ONCE and type(data) is not bytes:
            data = fixed(data)  # may raise, so do it before sending anything
        if self.lock._is_owned():  # type: ignore[attr-defined]
            raise _call_inside_call()
        with self.lock:
            repeated = False
            while True:
                sock = self._ready()
                protocol = self._protocol
                try:
                    header = protocol.request(op, token, offset, count, nbytes, limit)
                    if nbytes <= _AT_ONCE:
                        sock.sendall(header + data if nbytes else header)
                    else:
                        sock.sendall(header, socket.MSG_MORE)
                        _send_all(sock, data)
                    # A long payload is received separately, which avoids a copy.
                    most = REPLY_BYTES + limit if limit <= _AT_ONCE else REPLY_BYTES
                    replies = protocol.receive(self._first_bytes(sock, most))
                    while not replies:
                        replies = protocol.receive(_receive(sock, protocol.missing))
                except BaseException as error:
                    self._handle_failure(error, op, repeated)
                    repeated = True
                    continue
                reply = replies[0]
                if type(reply) is tuple:
                    return reply
                if isinstance(reply, WireError):
                    self.drop()  # the server also closes it
                assert isinstance(reply, DSMError)
                raise reply

    def exchange(self, requests: Sequence[Request]) -> list[Reply | DSMError]:
        """Send several GETs and SETs in one round trip; return their replies and errors."""
        if self.lock._is_owned():  # type: ignore[attr-defined]
            raise _call_inside_call()
        with self.lock:
            repeated = False
            while True:
                sock = self._ready()
                try:
                    return self._exchange(sock, requests)
                except BaseException as error:
                    self._handle_failure(error, LeaseOp.GET, repeated)
                    repeated = True

    def _exchange(self, sock: socket.socket, requests: Sequence[Request]) -> list[Reply | DSMError]:
        protocol = self._protocol
        parts: list[Buffer] = []
        incoming = 0
        for op, token, offset, count, data, limit in requests:
            parts.append(protocol.request(op, token, offset, count, len(data), limit))
            if data:
                parts.append(data)
            incoming += REPLY_BYTES + limit
        outgoing = b"".join(parts)
        replies: list[Reply | DSMError] = []
        most = min(incoming, _AT_ONCE)
        if min(len(outgoing), incoming) <= _SURE_BYTES:
            sock.sendall(outgoing)
        else:
            self._send_and_receive(sock, memoryview(outgoing), replies, most)
        while protocol.pending:
            replies += protocol.receive(_receive(sock, most, 0))
        return replies

    def _send_and_receive(
        self, sock: socket.socket, outgoing: memoryview, replies: list[Reply | DSMError], most: int
    ) -> None:
        """Send requests while reading replies.  Otherwise both sides could block on full socket buffers."""
        poll = select.poll()
        poll.register(sock, select.POLLIN | select.POLLOUT)
        timeout_ms = None if self.timeout is None else self.timeout * 1000
        while outgoing:
            ready = poll.poll(timeout_ms)
            if not ready:
                raise TimeoutError
            events = ready[0][1]
            if events & ~select.POLLOUT:
                replies += self._protocol.receive(_receive(sock, most, 0))
                if not self._protocol.pending:
                    raise WireError("the lease server answered a request that had not been sent completely")
            if events & select.POLLOUT:
                outgoing = outgoing[sock.send(outgoing, socket.MSG_DONTWAIT) :]

    def _first_bytes(self, sock: socket.socket, most: int) -> bytes:
        """Return the first bytes of a reply, polling for them before sleeping."""
        if self._no_spin:
            self._no_spin -= 1
            return _receive(sock, most, 0)
        end = 0
        while True:
            try:
                data = sock.recv(most, socket.MSG_DONTWAIT)
            except BlockingIOError:
                now = time.monotonic_ns()
                if not end:
                    end = now + _SPIN_NS
                elif now > end:
                    self._no_spin = _NO_SPIN_REPLIES
                    return _receive(sock, most, 0)
                os.sched_yield()
            else:
                if data:
                    return data
                raise ConnectionResetError("the server closed the connection")

    def _handle_failure(self, error: BaseException, op: LeaseOp, repeated: bool) -> None:
        """Drop the connection after a failure.  Raise an error unless the request should be retried."""
        self.drop()  # the next request must not get the rest of this one's reply
        if isinstance(error, DSMError) or not isinstance(error, OSError):
            raise error
        if isinstance(error, BlockingIOError):  # the socket timed out
            error = TimeoutError()
        self.check_retry(op, error, sent=True, repeated=repeated)

    def check_retry(self, op: LeaseOp, error: OSError, *, sent: bool, repeated: bool) -> None:
        """Raise the error for a request whose connection broke, unless the request should be retried.

        `sent` is True if the request may have reached the server, and `repeated` if this was the retry.
        """
        address = show_address(*self.address)
        if self.closed:
            raise ClosedError(
                f"{op.name} was not answered, because this lease client was closed. Connect again"
            ) from None
        if isinstance(error, TimeoutError):
            raise WaitTimeoutError(
                f"the lease server at {address} did not answer {op.name} within {self.timeout} s. The "
                "operation may already have taken effect, so check before you retry it"
            ) from None
        if not repeated and (op in REPEATABLE or not sent):
            return
        raise NodeLostError(
            f"the connection to the lease server at {address} broke during {op.name} "
            f"({error.strerror or error}). The operation may already have taken effect, so check before you "
            "retry it"
        ) from None

    # -- the socket --------------------------------------------------------------------------------------

    def connect(self) -> socket.socket:
        """Connect.  The caller must hold the lock.

        Raises
        ------
        DSMError
            Connecting failed (see `connect_failure`), or the client is closed.
        """
        self._check_open()
        address = show_address(*self.address)
        try:
            try:
                sock = self._open()
            except TlsRequiredError as error:
                if self.tls.is_off or self._is_asked_for_tls:
                    raise AuthenticationError(str(error)) from None
                self.drop()
                self._is_asked_for_tls = True
                sock = self._open()
            limit_waits(sock, self.timeout)
            self._check_open()
        except (OSError, ValueError, DSMError) as error:
            self.drop()
            self._check_open()  # `close` shut the socket down
            raise connect_failure(address, error, self.timeout) from None
        except BaseException:
            self.drop()
            raise
        self._protocol = ClientProtocol()
        self._used_ns = time.monotonic_ns()
        return sock

    def _open(self) -> socket.socket:
        """Connect and perform the handshakes; return a socket that carries the plain bytes."""
        sock, peer = self._dial()
        self._check_open()
        tune(sock)
        secret, stays_here = self.secret, is_local(sock, peer)
        if secret is None and not (stays_here or self.tls.files):
            raise AuthenticationError(
                "cannot verify a server on another host without a secret. Pass the server's secret"
            )
        if self._is_asked_for_tls or self.tls.covers(stays_here):
            sock = self._sock = self.tls.identity.wrap(sock)
            self._check_open()
            next(sock.shake_hands(), None)
            secret = secret and bound_secret(secret, sock.peer_certificate)
        authenticate(sock, LeaseHandshake(secret, os.urandom(NONCE_BYTES)))
        # Any user could have taken the port.  The server's socket has an owner once it has been accepted.
        if secret is None and stays_here and (user := peer_user(sock)) not in (None, os.geteuid()):
            raise AuthenticationError(
                f"the server belongs to user {user}, and has no secret. Start your own on another port"
            )
        if is_encrypted(sock):
            from dsm.system.tls.bridge import bridge_in_thread

            self._sock = bridge_in_thread(sock.bridge)
            return self._sock
        return sock

    def _dial(self) -> tuple[socket.socket, str]:
        """Return a connected socket and its peer's IP.  `close` can interrupt this."""
        for family, kind, _, _, target in socket.getaddrinfo(*self.address, type=socket.SOCK_STREAM):
            try:
                sock = self._sock = socket.socket(family, kind)
                self._check_open()
                sock.settimeout(self.timeout)
                sock.connect(target)
                return sock, str(target[0])
            except OSError as error:
                self.drop()
                failure = error
        raise failure

    def dial_store(self) -> socket.socket:
        """Return a new connection to the store of the server's cluster."""
        other = self.clone()
        try:
            other.ask(LeaseOp.STORE, NO_TOKEN, 0, 0, b"", 0)
        except BaseException:
            other.drop()
            raise
        assert other._sock is not None
        return other._sock

    def _check_open(self) -> None:
        if self.closed:
            raise closed_error()

    def _ready(self) -> socket.socket:
        """Return the socket for a request, connecting if necessary.  The caller must hold the lock."""
        sock = self._sock
        if sock is None:
            return self.connect()
        now = time.monotonic_ns()
        if now - self._used_ns > _IDLE_NS:
            poll = select.poll()
            poll.register(sock, select.POLLIN)
            if poll.poll(0):  # no reply is due, so a readable socket means that the server closed it
                self.drop()
                return self.connect()
        self._used_ns = now
        return sock

    def drop(self) -> None:
        """Close the socket.  The next request connects again."""
        sock, self._sock = self._sock, None
        if sock is not None:
            hang_up(sock)

    def close(self) -> None:
        """Close the connection for good.  A thread that is waiting for a reply gets an error."""
        self.closed = True
        sock = self._sock
        if sock is not None:
            shut_down(sock)
        # If `close` interrupted a call in this thread, that call drops the socket when it resumes.
        interrupts = self.lock._is_owned()  # type: ignore[attr-defined]
        if not interrupts and self.lock.acquire(timeout=_CLOSE_S):
            try:
                self.drop()
            finally:
                self.lock.release()

    def after_fork(self) -> None:
        """In a forked child, forget the parent's socket and lock."""
        self.lock = threading.RLock()
        sock, self._sock = self._sock, None
        if sock is not None:
            sock.close()  # the parent's connection stays open


def _call_inside_call() -> UsageError:
    return UsageError(
        "this thread is in the middle of another call of this lease client. In signal handlers and __del__, "
        "which interrupt calls, use a clone() of the client"
    )


def _receive(sock: socket.socket, most: int, flags: int = socket.MSG_WAITALL) -> bytes:
    data = sock.recv(most, flags)
    if not data:
        raise ConnectionResetError("the server closed the connection")
    return data


def _send_all(sock: socket.socket, data: Buffer) -> None:
    """Send `data` without copying it, except for parts that are on absent pages."""
    rest = memoryview(data)
    while rest:
        try:
            sent = sock.send(rest)
        except OSError as error:
            if error.errno != errno.EFAULT:
                raise
            sent = sock.send(bytes(rest[:COPY_BYTES]))  # fetches a node's absent pages, or raises an error
        rest = rest[sent:]


def server_address(address: str | None) -> tuple[str, int]:
    """Return the server's host and port."""
    if address is not None:
        host, port = parse_address(address)
    else:
        text = settings.server
        host, port = parse_address(text, "DSM_SERVER") if text else ("", DEFAULT_PORT)
    return host or "127.0.0.1", port


def server_secret(secret: Secret) -> bytes | None:
    """Return the secret from the argument or, if that is None, the environment.  False means no secret."""
    if secret is False:
        return None
    return find_secret(os.environ) if secret is None else checked_secret(secret, "secret=")


def checked_timeout(timeout: Duration | None) -> float | None:
    """Return the number of seconds to wait for an answer, or None to wait forever."""
    if timeout is None or timeout == math.inf:
        return None
    if not (seconds := seconds_of(timeout, "timeout")) > 0:
        raise UsageError(
            f"invalid timeout {timeout!r}. Pass a positive number of seconds, or None to wait forever"
        )
    return float(min(seconds, 10**9))
