"""Socket helpers that nodes, the lease service and the store use."""

import contextlib
import socket
import struct

from dsm.errors import NodeLostError
from dsm.protocol.wire.handshake import Handshake

#: With these options, the system closes the connection to a host that has not answered for about two minutes.
_KEEPALIVE = ((socket.TCP_KEEPIDLE, 60), (socket.TCP_KEEPINTVL, 15), (socket.TCP_KEEPCNT, 4))


def is_loopback_ip(ip: str) -> bool:
    """Return whether an address, as a socket reports it, can be reached only from this host."""
    return ip == "::1" or ip.startswith(("127.", "::ffff:127."))


def is_local(sock: socket.socket, peer: str = "") -> bool:
    """Return whether a connection stays on this host.  Without the `peer`'s IP, a reset raises `OSError`."""
    peer = peer or sock.getpeername()[0]
    return is_loopback_ip(peer) or peer == sock.getsockname()[0]


def tune(sock: socket.socket) -> None:
    """Make a TCP socket send small messages immediately and detect an unreachable peer."""
    if sock.family != socket.AF_UNIX:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in _KEEPALIVE:
            sock.setsockopt(socket.IPPROTO_TCP, option, value)


def limit_waits(sock: socket.socket, seconds: float | None) -> None:
    """Make sends and receives raise `BlockingIOError` after `seconds` without progress.

    With Python's own timeouts, every call that may wait would need a second system call.
    """
    whole = 0.0 if seconds is None else max(seconds, 0.001)
    sock.settimeout(None)
    for option in (socket.SO_RCVTIMEO, socket.SO_SNDTIMEO):
        sock.setsockopt(socket.SOL_SOCKET, option, struct.pack("@ll", int(whole), int(whole % 1 * 1_000_000)))


def authenticate(sock: socket.socket, handshake: Handshake) -> None:
    """Perform the client's side of a handshake on a blocking socket."""
    sock.sendall(handshake.start())
    while not handshake.done:
        data = sock.recv(4096)
        if not data:
            raise NodeLostError(
                f"it closed the connection during the handshake, so it is not {handshake.server_name}"
            )
        if out := handshake.feed(data):
            sock.sendall(out)


def shut_down(sock: socket.socket) -> None:
    """End a connection, and wake the threads that wait on it.  The descriptor stays open."""
    with contextlib.suppress(OSError):
        sock.shutdown(socket.SHUT_RDWR)


def hang_up(sock: socket.socket) -> None:
    """Close a connection, even if another process also has its descriptor."""
    shut_down(sock)
    sock.close()
