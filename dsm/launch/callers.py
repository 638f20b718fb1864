"""Receives the messages of `dsm.system.processes.launcher_socket` from the ranks on this host."""

import contextlib
import itertools
import os
import re
import socket
from collections.abc import Callable
from typing import NamedTuple, Protocol

from dsm.base.settings import LAUNCHER_SOCKET
from dsm.system.loop import Loop
from dsm.system.processes.launcher_socket import ANSWER
from dsm.system.processes.manager_process import peer_of

_MESSAGE = re.compile(rb"(?:debug|line) \d+|blocked \d+ [01] -?\d+")
_MAX_MESSAGE_BYTES = 256
#: The default for PYTHONBREAKPOINT.  It is pdb's `set_trace`, but importing it installs dsm's wrapper first.
_BREAKPOINT = "dsm.worker.compat.debugger.set_trace"


class Host(Protocol):
    """The listener on this host, or the connection to another one."""

    def answer(self, connection: int, line: bytes) -> None:
        """Send an answer, unless the connection has ended."""


class Caller(NamedTuple):
    """One connection from a process of the job."""

    host: Host
    connection: int
    pid: int

    def answer(self, line: bytes = b"") -> None:
        """Send an answer."""
        self.host.answer(self.connection, line)


class CallerListener:
    """Listens for this user's processes.

    `heard` is called with the caller and each message, and with an empty one when the connection ends.
    """

    def __init__(self, loop: Loop, heard: Callable[[Caller, str], None]) -> None:
        self._loop = loop
        self._heard = heard
        self._name = f"dsm.run.{os.urandom(12).hex()}"  # only managers have names that start with "dsm-"
        self._connections: dict[int, socket.socket] = {}
        self._numbers = itertools.count()
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
        self._listener.bind(f"\0{self._name}")
        self._listener.listen(socket.SOMAXCONN)
        loop.accept(self._listener, self._accepted, lambda _, refused: refused.close() if refused else None)

    def variables(self, rank: int) -> dict[str, str]:
        """Return the variables with which a rank finds this listener."""
        hook = os.environ.get("PYTHONBREAKPOINT") or _BREAKPOINT
        return {LAUNCHER_SOCKET: f"{self._name} {rank}", "PYTHONBREAKPOINT": hook}

    def _accepted(self, connection: socket.socket) -> None:
        pid, user = peer_of(connection)
        if user != os.geteuid():
            connection.close()
            return
        caller = Caller(self, next(self._numbers), pid)
        self._connections[caller.connection] = connection
        self._loop.watch(connection.fileno(), lambda _: self._receive(caller))

    def _receive(self, caller: Caller) -> None:
        try:
            message = self._connections[caller.connection].recv(_MAX_MESSAGE_BYTES)
        except BlockingIOError:
            return
        except ConnectionResetError:
            message = b""
        if not _MESSAGE.fullmatch(message):
            message = b""
            self._disconnect(caller.connection)
        self._heard(caller, message.decode())

    def answer(self, connection: int, line: bytes) -> None:
        """Send an answer, unless the connection has ended.  A caller waits for one answer at a time."""
        if connection in self._connections:
            with contextlib.suppress(ConnectionError):  # `_receive` reports the end
                self._connections[connection].send(ANSWER + line)

    def _disconnect(self, number: int) -> None:
        with self._connections.pop(number) as connection:
            self._loop.unwatch(connection.fileno())

    def close(self) -> None:
        """Close the listener and all connections."""
        for number in list(self._connections):
            self._disconnect(number)
        self._loop.unwatch(self._listener.fileno())
        self._listener.close()
