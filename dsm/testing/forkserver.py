"""The fork server: ``python -m dsm.testing.forkserver DESCRIPTOR PARENT MODULE ...``.

The server imports the modules and then forks a process for each request that `dsm.testing.starting` sends
over the descriptor, a SOCK_SEQPACKET socket.  The server exits when its parent closes the socket or exits.

The new process must become a child of the server's parent, so that the parent can wait for it and the kernel
can signal it when the parent dies.  The server therefore forks twice.  The intermediate process exits, and
the parent adopts the orphan (prctl(2), PR_SET_CHILD_SUBREAPER).
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import fcntl
import gc
import importlib
import json
import os
import select
import signal
import socket
import sys
import threading
from collections.abc import Sequence
from typing import Any, NoReturn

from dsm.errors import LimitError
from dsm.testing.starting import MAX_BYTES, MAX_DESCRIPTORS

_CHECK_S = 0.1


def main(arguments: list[str]) -> int:
    """Serve requests until the parent closes the socket; in a fork, run the requested program."""
    control = socket.socket(fileno=int(arguments[0]))
    starter = int(arguments[1])
    for name in arguments[2:]:
        importlib.import_module(name)
    gc.collect()
    gc.freeze()  # garbage collection in a fork would copy the pages that it shares with the server
    command = _serve(control, starter)
    if command is None:
        return 0
    name, sys.argv = _module(command), command[command.index("-m") + 1 :]
    _end(sys.modules[name].main(sys.argv[1:]) or 0)


def _end(status: int) -> NoReturn:
    """Exit as the interpreter does, but without destroying the imported modules.

    Destroying them would copy the memory that all forks share, which takes thirty milliseconds.
    """
    threading._shutdown()  # type: ignore[attr-defined]  # waits for threads, as multiprocessing does
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(status)


def _module(command: Sequence[str]) -> str:
    """Return the name of the module that defines the command's ``main`` function."""
    name = command[command.index("-m") + 1]
    return f"{name}.__main__" if f"{name}.__main__" in sys.modules else name


def _serve(control: socket.socket, starter: int) -> list[str] | None:
    """Fork a process for each request.  Return the command in the child, and None at shutdown.

    The server checks regularly whether its parent has exited.  Watching the socket is not enough, because
    forks of the parent may keep it open.  A parent death signal would arrive too early, as soon as the thread
    that started the server exits.
    """
    interrupt = signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is meant for the forked processes
    while True:
        while not select.select([control], [], [], _CHECK_S)[0]:
            if os.getppid() != starter:
                return None
        text, descriptors, flags, _ = socket.recv_fds(control, MAX_BYTES, MAX_DESCRIPTORS)
        if not text:
            return None
        if flags & (socket.MSG_TRUNC | socket.MSG_CTRUNC):
            raise LimitError(
                f"a request to the fork server is larger than {MAX_BYTES} bytes. Use a smaller environment"
            )
        ours, theirs = socket.socketpair()
        middle = os.fork()
        if middle == 0:
            control.close()
            ours.close()
            signal.signal(signal.SIGINT, interrupt)
            return _fork_again(json.loads(text), descriptors, theirs)
        theirs.close()
        for descriptor in descriptors:
            os.close(descriptor)
        os.waitpid(middle, 0)
        answer = ours.recv(64)
        ours.close()
        with contextlib.suppress(BrokenPipeError):  # the parent was interrupted while it waited
            control.send(answer)


def _fork_again(request: dict[str, Any], descriptors: list[int], server: socket.socket) -> list[str]:
    """Set up the requested process, fork it and exit; return its command in the new process."""
    gate = _place(descriptors, request["descriptors"], server.detach())
    os.chdir(request["directory"])
    os.environ.clear()
    os.environ.update(request["environment"])
    _show_environment()
    command: list[str] = request["command"]
    first = [] if "-P" in command[: command.index("-m")] else [request["directory"]]
    given = [path for path in os.environ.get("PYTHONPATH", "").split(os.pathsep) if path]
    sys.path[:] = dict.fromkeys([*first, *given, *sys.path[1:]])
    child = os.fork()
    if child:
        if request["own_group"]:
            os.setpgid(child, child)
        os.write(gate, str(child).encode())
        os._exit(0)
    os.read(gate, 1)  # wait until the intermediate process has exited and this one has been adopted
    os.close(gate)
    return command


def _place(descriptors: list[int], wanted: list[int], gate: int) -> int:
    """Move the descriptors to the numbers in `wanted`; return the new number of `gate`."""
    above = max(wanted) + 1
    *moved, kept = (
        fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, above) for descriptor in (*descriptors, gate)
    )
    for descriptor in (*descriptors, gate):
        os.close(descriptor)
    for descriptor, number in zip(moved, wanted, strict=True):
        os.dup2(descriptor, number)
        os.close(descriptor)
    return kept


def _show_environment() -> None:
    """Overwrite the environment block inherited from the server, so that /proc shows the new values."""
    with open("/proc/self/stat") as file:
        fields = file.read().rpartition(")")[2].split()
    start, end = int(fields[47]), int(fields[48])  # proc_pid_stat(5), (50) env_start and (51) env_end
    text = b"".join(b"%s=%s\0" % item for item in os.environb.items())
    if len(text) > end - start:
        raise LimitError(
            f"the environment has {len(text)} bytes, but the fork server has room for {end - start}. Remove "
            "large variables"
        )
    ctypes.memset(start, 0, end - start)
    ctypes.memmove(start, text, len(text))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
