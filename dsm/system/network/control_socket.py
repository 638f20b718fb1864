"""Carries the messages of `dsm.protocol.wire.control` between a manager and the processes on its host.

A message is one SOCK_SEQPACKET datagram, and an answer may include descriptors.  Sending or receiving takes a
single system call and keeps no state, so threads, signal handlers and finalizers share a socket without a
lock.
"""

import array
import os
import socket
from collections.abc import Sequence

import msgspec

from dsm.base.limits import MAX_CONTROL_BYTES
from dsm.errors import AuthenticationError, LimitError, WireError
from dsm.protocol.wire import control
from dsm.system.processes.manager_process import peer_of

#: Maximum number of descriptors in an answer.
_MAX_DESCRIPTORS = 5


def connect(address: str, timeout_s: float | None) -> socket.socket:
    """Connect to the manager at `address`, a name such as ``@dsm-<hex>`` in the abstract namespace.

    Raises
    ------
    OSError
        No process is listening at `address`.  With a timeout, `BlockingIOError` means that its queue is full.
    AuthenticationError
        The listening process belongs to another user.
    """
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    try:
        connection.settimeout(timeout_s)
        connection.connect("\0" + address.removeprefix("@"))
        _, uid = peer_of(connection)
        if uid != os.geteuid():
            raise AuthenticationError(
                f"the manager at {address} belongs to user {uid}, but this process runs as user "
                f"{os.geteuid()}"
            )
        return connection
    except BaseException:
        connection.close()
        raise


def send_call(connection: socket.socket, number: int, body: control.Request) -> None:
    """Send a request.  Raises `LimitError` if it does not fit into a datagram."""
    data = control.encode(control.Call(number, body))
    if len(data) > MAX_CONTROL_BYTES:
        raise LimitError(
            f"cannot send {type(body).__name__} to the manager: it has {len(data)} bytes, but "
            f"only {MAX_CONTROL_BYTES} are allowed. Use a shorter name, dtype or fill"
        )
    connection.send(data)


def receive_call(connection: socket.socket) -> bytes | None:
    """Return the next encoded request, ``b""`` if the connection has ended, or None if nothing is waiting."""
    try:
        return connection.recv(MAX_CONTROL_BYTES)
    except BlockingIOError:
        return None
    except ConnectionResetError:  # Linux reports unread answers once, before the last requests
        return receive_call(connection)
    except OSError:
        return b""


def send_answer(connection: socket.socket, answer: control.Answer, fds: Sequence[int] = ()) -> bool:
    """Send an answer, unless the process has hung up; return False if the socket is full.

    Raises
    ------
    OSError
        The kernel refuses the answer, for example because the user has too many descriptors in flight.
    """
    ancillary = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", fds))] if fds else []
    try:
        connection.sendmsg([control.encode(answer)], ancillary)
    except BlockingIOError:
        return False
    except ConnectionError:
        pass  # `receive_call` reports the end of the connection
    return True


def receive_answer(connection: socket.socket, flags: int = 0) -> tuple[control.Answer, list[int], bool]:
    """Return the next answer, its descriptors, and whether the limit of open files has cut some of them off.

    The caller must close the descriptors.

    Raises
    ------
    EOFError
        The manager has closed the connection.
    WireError
        The answer is malformed.
    """
    fds = array.array("i")
    # `socket.recv_fds` would ignore the flags.
    data, ancillary, flags, _ = connection.recvmsg(
        MAX_CONTROL_BYTES, socket.CMSG_SPACE(_MAX_DESCRIPTORS * fds.itemsize), flags | socket.MSG_CMSG_CLOEXEC
    )
    if not data:
        raise EOFError
    for level, kind, carried in ancillary:
        if level == socket.SOL_SOCKET and kind == socket.SCM_RIGHTS:
            fds.frombytes(carried[: len(carried) - len(carried) % fds.itemsize])
    try:
        if flags & socket.MSG_TRUNC:
            raise msgspec.DecodeError(f"it has more than {MAX_CONTROL_BYTES} bytes")
        return control.decode_answer(data), list(fds), bool(flags & socket.MSG_CTRUNC)
    except msgspec.MsgspecError as error:
        for fd in fds:
            os.close(fd)
        raise WireError(f"malformed answer: {error}") from None
