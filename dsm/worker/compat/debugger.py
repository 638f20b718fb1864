"""Lets pdb, and the debuggers that are derived from it, read the keyboard on any rank of `dsm run`.

Every stop of pdb runs in `Pdb.interaction`, whether it comes from `breakpoint`, a step or a post-mortem.  The
wrapper of that method waits until the launcher grants this process the prompt (`dsm.launch.debugging`).  If
standard input is /dev/null, the launcher also provides the lines until the process continues.

``import dsm`` installs the wrapper.  PYTHONBREAKPOINT names this module, so `breakpoint` works before that.
"""

import contextlib
import functools
import io
import os
import socket
import sys
import threading
from collections.abc import Iterator
from types import ModuleType
from typing import Any

from dsm.system.processes import launcher_socket
from dsm.system.processes.launcher_socket import ANSWER, MAX_LINE_BYTES
from dsm.worker.compat.import_hooks import when_imported


class _ThisThread(threading.local):
    has_prompt = False


_this_thread = _ThisThread()


class _LauncherInput(io.TextIOBase):
    """Stands in for standard input while this thread has the prompt."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection

    def readline(self, _size: int = -1, /) -> str:  # type: ignore[override]
        line = b""
        while _this_thread.has_prompt and not line.endswith(b"\n"):  # other threads still find no input
            launcher_socket.send(self._connection, "line")
            if not (piece := _receive(self._connection)):
                break
            line += piece
        return os.fsdecode(line)


def _receive(connection: socket.socket) -> bytes:
    with contextlib.suppress(ConnectionError):
        return connection.recv(len(ANSWER) + MAX_LINE_BYTES)[len(ANSWER) :]
    return b""


def _has_no_input() -> bool:
    with contextlib.suppress(AttributeError, OSError, ValueError):  # the program has replaced sys.stdin
        return os.path.samestat(os.fstat(sys.stdin.fileno()), os.stat(os.devnull))
    return False


@contextlib.contextmanager
def _prompt(debugger: Any) -> Iterator[None]:
    # A debugger that another thread created at its prompt has that thread's stand-in.
    reads_stdin = debugger.stdin in (sys.stdin, sys.__stdin__) or isinstance(debugger.stdin, _LauncherInput)
    if (
        _this_thread.has_prompt
        or not reads_stdin
        or not (connection := launcher_socket.connect(blocking=True))
    ):
        yield
        return
    with connection:
        launcher_socket.send(connection, "debug")
        _receive(connection)
        before = sys.stdin, debugger.stdin
        try:
            _this_thread.has_prompt = True
            if _has_no_input():
                sys.stdin = debugger.stdin = _LauncherInput(connection)
            yield
        finally:
            _this_thread.has_prompt = False
            if isinstance(sys.stdin, _LauncherInput):
                sys.stdin, debugger.stdin = before
            connection.shutdown(socket.SHUT_RDWR)  # a forked child may still have the descriptor


def _wrap(pdb: ModuleType) -> None:
    interact = pdb.Pdb.interaction

    @functools.wraps(interact)
    def interaction(self: Any, *arguments: Any, **options: Any) -> Any:
        with _prompt(self):
            return interact(self, *arguments, **options)

    pdb.Pdb.interaction = interaction


def install() -> None:
    """Wrap pdb as soon as the program imports it."""
    when_imported(["pdb"], _wrap)


def __getattr__(name: str) -> Any:
    """Provide pdb's `set_trace` itself, because the debugger would stop inside a function that calls it."""
    if name != "set_trace":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    import pdb

    return pdb.set_trace
