"""Finds out which user owns a TCP socket of this host, as SO_PEERCRED does for Unix sockets.

The kernel's ``sock_diag`` interface looks up one connection.  Where it is missing, this module searches the
list of all connections in ``/proc``, which is slower.
"""

import contextlib
import errno
import socket
import struct
from typing import NamedTuple

_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST = 4, 20, 1
_TCP_LISTEN = 10
#: struct nlmsghdr: length, type, flags, sequence number, port.
_HEADER = struct.Struct("=IHHII")
#: struct inet_diag_req_v2: family, protocol, states, both ports, both addresses, interface, cookie.
_REQUEST = struct.Struct("=BB2xI4s16s16sI8s")
#: Of struct inet_diag_msg: state, user and inode.
_ANSWER = struct.Struct("=xB62xII")
_ALL_STATES, _ANY_COOKIE = 0xFFFFFFFF, b"\xff" * 8

_Endpoint = tuple[str, int]


class TcpSocket(NamedTuple):
    """One end of a connection.  If no process has it open, `inode` is 0 and `user` has no meaning."""

    user: int
    inode: int


def peer_user(sock: socket.socket) -> int | None:
    """Return the user who owns the other end; None unless a process of this host has that end open."""
    try:
        there, here = sock.getpeername()[:2], sock.getsockname()[:2]
    except OSError:  # the connection was reset
        return None
    found = _ask_kernel(there, here) or find_in_proc("self", there, here)
    return found.user if found and found.inode else None


def _ask_kernel(local: _Endpoint, remote: _Endpoint) -> TcpSocket | None:
    family, ports = _family(local), struct.pack("!HH", local[1], remote[1])
    request = _REQUEST.pack(
        family, socket.IPPROTO_TCP, _ALL_STATES, ports, _packed(local), _packed(remote), 0, _ANY_COOKIE
    )
    header = _HEADER.pack(_HEADER.size + len(request), _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST, 0, 0)
    try:
        with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel:
            kernel.setblocking(False)  # the kernel answers during `send`
            kernel.connect((0, 0))  # a connected socket receives from no other sender
            kernel.send(header + request)
            answer = kernel.recv(4096)
    except OSError as error:
        if error.errno in (errno.EMFILE, errno.ENFILE):
            raise
        return None
    if _HEADER.unpack_from(answer)[1] != _SOCK_DIAG_BY_FAMILY:  # no such socket, or no such kernel module
        return None
    state, user, inode = _ANSWER.unpack_from(answer, _HEADER.size)
    # If the connection has ended, the kernel finds a listener that has taken its port.
    return TcpSocket(user, 0 if state == _TCP_LISTEN else inode)


def find_in_proc(pid: int | str, local: _Endpoint, remote: _Endpoint) -> TcpSocket | None:
    """Return a socket of a process's network namespace, or None if no socket has these addresses."""
    wanted = [_as_in_proc(local), _as_in_proc(remote)]
    path = f"/proc/{pid}/net/{'tcp' if _family(local) == socket.AF_INET else 'tcp6'}"
    with contextlib.suppress(OSError), open(path, encoding="ascii") as file:
        for fields in map(str.split, file):
            if fields[1:3] == wanted:
                return TcpSocket(int(fields[7]), int(fields[9]))
    return None


def _family(endpoint: _Endpoint) -> int:
    return socket.AF_INET6 if ":" in endpoint[0] else socket.AF_INET


def _packed(endpoint: _Endpoint) -> bytes:
    return socket.inet_pton(_family(endpoint), endpoint[0].partition("%")[0])


def _as_in_proc(endpoint: _Endpoint) -> str:
    """Return an address in the format of /proc/net/tcp: 4-byte words in the machine's byte order."""
    packed = _packed(endpoint)
    words = struct.unpack(f"={len(packed) // 4}I", packed)
    return "".join(f"{word:08X}" for word in words) + f":{endpoint[1]:04X}"
