"""Start the processes of a cluster: as new interpreters, or as forks of a fork server.

A new interpreter needs a third of a second of processor time to import the modules of a manager or worker.
The fork server (`dsm.testing.forkserver`) has already imported them, so a fork takes only milliseconds.

A forked program has the same environment (including in /proc), working directory, module path, descriptors,
process group and parent as it would in a new interpreter.  Two things differ: /proc shows the server's
command line, and variables that Python reads at startup, such as PYTHONHASHSEED, have no effect.
"""

import json
import os
import select
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Self

from dsm.errors import NodeLostError
from dsm.system.processes.children import become_subreaper
from dsm.system.processes.interpreter import module_command, search_path
from dsm.system.processes.pidfd import open_pidfd

#: The modules of managers and workers, including those that load on first use.
_IMPORTED = (
    "dsm.manager.__main__",
    "dsm.testing.serving",
    "dsm.worker.arrays.indices",
    "dsm.worker.arrays.info",
    "dsm.worker.attach",
    "dsm.worker.collectives.tasks",
    "dsm.services.worker.node_services",
    "dsm.worker.files.loading",
    "dsm.worker.arrays.page_table",
    "dsm.worker.arrays.reference",
    "dsm.worker.files.saving",
    "dsm.worker.statistics",
    "encodings.idna",
)
#: Maximum size of a request, which consists mostly of environment variables.
MAX_BYTES = 1 << 17
MAX_DESCRIPTORS = 16
#: This variable pads the server's environment block, so that a fork can overwrite it with a larger one.
_ROOM = "DSM_TEST_FORK_SERVER_ROOM"
_ROOM_BYTES = 1 << 15


class Forked:
    """A process that a `ForkServer` has started, with the methods of `subprocess.Popen` that clusters use."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        #: The exit code (negative if a signal killed the process); None until the process is reaped.
        self.returncode: int | None = None
        self._pidfd = open_pidfd(pid)

    def poll(self) -> int | None:
        """Return the exit code, or None while the process runs."""
        with suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        """Wait until the process ends, and return its exit code.

        Raises
        ------
        subprocess.TimeoutExpired
            The process did not exit within `timeout` seconds.
        """
        if self.returncode is None:
            poll = select.poll()
            poll.register(self._pidfd, select.POLLIN)
            if not poll.poll(None if timeout is None else timeout * 1000):
                raise subprocess.TimeoutExpired(f"process {self.pid}", timeout or 0.0)
            self.returncode = os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])
            os.close(self._pidfd)
        return self.returncode

    def send_signal(self, number: int) -> None:
        """Send a signal, unless the process has ended."""
        if self.poll() is None:
            os.kill(self.pid, number)  # the id stays reserved until `wait` reaps the process

    def kill(self) -> None:
        """Kill the process."""
        self.send_signal(signal.SIGKILL)


type Process = subprocess.Popen[bytes] | Forked


class ForkServer:
    """A context manager that makes clusters start ten times as fast.

    Managers and workers are forked from a server that has already imported their modules.  On the hosts of a
    `Network`, processes are still started as new interpreters.

    Parameters
    ----------
    modules : sequence of str, optional
        Modules that the workers' functions import.

    Examples
    --------
    >>> with ForkServer(["scipy.ndimage"]):
    ...     with Cluster(nodes=2) as cluster:
    ...         cluster.all(steps.smooth)
    """

    def __init__(self, modules: Sequence[str] = ()) -> None:
        self._modules = [*_IMPORTED, *modules]
        #: The server's environment.  The server is started on first use.
        self._environment = {**os.environ, "PYTHONPATH": search_path(), _ROOM: "." * _ROOM_BYTES}
        self._server: subprocess.Popen[bytes] | None = None
        self._starter = os.getpid()
        #: Held during a request.
        self._lock = threading.Lock()
        self._before: ForkServer | None = None

    def can_start(self, command: Sequence[str]) -> bool:
        """Return whether this server can start the command.  Only the server's parent can use it."""
        return command[0] == sys.executable and "-m" in command and os.getpid() == self._starter

    def start(
        self, command: Sequence[str], *, env: Mapping[str, str], pass_fds: Sequence[int], own_group: bool
    ) -> Forked:
        """Start a command built by `module_command`, with this process's standard output.

        Raises
        ------
        NodeLostError
            The server has ended or could not start the command.  It prints the reason.
        """
        request = {
            "command": command,
            "environment": dict(env),
            "directory": os.getcwd(),
            "descriptors": [1, 2, *pass_fds],
            "own_group": own_group,
        }
        with self._lock:
            if self._server is None:
                self._begin()
            answer = b""
            try:
                with _adopting(), suppress(ConnectionError):
                    socket.send_fds(self._control, [json.dumps(request).encode()], [1, 2, *pass_fds])
                    answer = self._control.recv(64)
            finally:
                if not answer:  # the server has ended, or a signal interrupted the wait for its answer
                    self.close()
        if not answer:
            raise NodeLostError(
                f"the fork server could not start {' '.join(command)}. It has printed the reason above"
            )
        return Forked(int(answer))

    def _begin(self) -> None:
        self._control, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            words = module_command("dsm.testing.forkserver", str(theirs.fileno()), str(os.getpid()))
            self._server = subprocess.Popen(
                [*words, *self._modules],
                env=self._environment,
                pass_fds=[theirs.fileno()],
                stdin=subprocess.DEVNULL,
            )

    def close(self) -> None:
        """Stop the server.  The processes that it started keep running."""
        if self._server is not None:
            self._control.close()
            self._server.wait()
            self._server = None

    def __enter__(self) -> Self:
        global _current
        self._before, _current = _current, self
        return self

    def __exit__(self, *_: object) -> None:
        global _current
        _current = self._before
        self.close()


#: The fork server that clusters of this process use.
_current: ForkServer | None = None


@contextmanager
def _adopting() -> Iterator[None]:
    """Adopt orphaned descendants, so that a process forked by the server becomes a child of this one."""
    was = become_subreaper(True)
    try:
        yield
    finally:
        become_subreaper(was)


def start(
    command: Sequence[str], *, env: Mapping[str, str], pass_fds: Sequence[int], own_group: bool = False
) -> Process:
    """Start a process with an empty standard input, if possible with the fork server."""
    if _current is not None and _current.can_start(command):
        return _current.start(command, env=env, pass_fds=pass_fds, own_group=own_group)
    return subprocess.Popen(
        command,
        env=env,
        pass_fds=pass_fds,
        stdin=subprocess.DEVNULL,
        process_group=0 if own_group else None,
    )
