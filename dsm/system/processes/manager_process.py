"""Starts manager processes, and defines how a manager and the process that started it communicate.

Managers are started by launchers, by workers without a node (`start_private`) and by tests, as
``python -m dsm.manager``:

* The environment comes from `manager_environment` and includes the cluster's secret.
* SIGTERM shuts a manager down cleanly.
* The manager writes one line of JSON to ``--ready-fd``: ``{"node", "socket", "listen", "pid"}`` when it is
  ready, or ``{"error", "status"}`` if it cannot start.
* ``--guard-fd`` is the read end of a pipe.  The starting process writes a line ``group N`` to it for each
  worker's process group.  When the pipe closes for any reason, the manager kills these groups and exits.
  A line ``died RANK NODE`` reports the death of a rank, which may never have attached.
* With ``--join-later``, the manager waits for the first line of that pipe, which is the value for ``--join``.
* With replicas, the manager writes a `GroupConfigReport` to ``--report-fd`` in every epoch, as a line of
  JSON.
* ``--socket-fd`` is the local socket, if the starting process has already bound it (`listen_at`).
* If a launcher dies, the kernel kills the managers that are still starting
  (`dsm.system.processes.parent_death`).  A manager that is ready gets SIGCONT instead, so that it notices the
  closed pipe even if it was stopped.

Most workers find a running node, so the functions that start one import their own standard modules.
"""

import contextlib
import errno
import os
import select
import signal
import socket
import struct
import sys
from collections.abc import Sequence
from typing import NamedTuple

from dsm.base.settings import FREE_ADDRESSES, Settings, settings
from dsm.errors import DSMError, NodeLostError, error_for, status_of
from dsm.system.processes import proc, progress
from dsm.system.processes.interpreter import PACKAGE_ROOT

#: Arguments of the interpreter that runs a manager; `dsm.system.processes.interpreter` explains ``-P``.
MANAGER_ARGUMENTS: tuple[str, ...] = ("-P", "-m", "dsm.manager")
#: Exit status of a manager whose node an administrator has drained.
DRAINED_STATUS = 76
#: How much of a private manager's error output a message quotes.
_QUOTED_BYTES = 4000
#: Variables that say which job and cluster a process belongs to.  A new manager must not inherit them.
_PLACE = ("DSM_NODE", "DSM_RANK", "DSM_SIZE", "DSM_SECRET", "DSM_SECRET_FILE")


class GroupConfigReport(NamedTuple):
    """What a launcher needs to know about the companies."""

    epoch: int = 0
    #: The number of companies that are not filling a backup.
    complete: int = 0
    #: Nodes that were declared dead, those of them whose data is lost, and nodes that were asked to leave.
    dead: Sequence[int] = ()
    lost: Sequence[int] = ()
    draining: Sequence[int] = ()


class Ready(NamedTuple):
    """What a manager reports when it is ready."""

    #: The node's number in the cluster.
    node: int
    #: The manager's local socket, ``@dsm-…``.
    socket: str
    #: The ``host:port`` at which the manager listens for other nodes; empty if it is not listening.
    listen: str


class ManagerStart(NamedTuple):
    """How to start a manager that is not a child of this process."""

    #: Options that say when the manager exits, such as ``--private --owner PID``.  Without them, it runs
    #: until it gets SIGTERM or its cluster ends.
    options: Sequence[str] = ()
    #: The manager's socket, which `start_detached` closes.  By default, the manager picks a random address.
    listener: socket.socket | None = None
    #: Further descriptors that the manager inherits.
    descriptors: Sequence[int] = ()
    #: The timeout of the processes that wait for this manager.  Its progress restarts the timeout.
    deadline: progress.SharedDeadline | None = None


class HostPlan(NamedTuple):
    """The value of ``--host-plan``, in JSON: this host's part in a job of srun, mpirun or mpiexec."""

    #: Process id of the launcher's daemon.
    daemon: int
    #: The node waits for the daemon's children that have this variable; if empty, for the daemon itself.
    task_variable: str
    #: Number of ranks on this host.
    local_size: int
    #: The `time.monotonic` by which all hosts must have joined.
    deadline: float
    #: Files to delete by then.
    join_token_files: Sequence[str]
    #: The length and the file of the `SharedDeadline`.
    timeout_s: float
    progress_file: str


def cluster_address(cluster: str) -> str:
    """Return the socket alias through which local processes can find a manager of `cluster`."""
    return f"@dsm.cluster-{cluster}"


def listen_at(address: str) -> socket.socket:
    """Return a local socket that listens at `address`, an abstract name that leaves no file behind."""
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    try:
        listener.bind("\0" + address.removeprefix("@"))
        listener.listen()
    except BaseException:
        listener.close()
        raise
    return listener


def claim_address(address: str) -> socket.socket | None:
    """Listen at `address`; return None if another process has bound it."""
    try:
        return listen_at(address)
    except OSError as error:
        if error.errno != errno.EADDRINUSE:
            raise
        return None


def peer_of(connection: socket.socket) -> tuple[int, int]:
    """Return the process id and the user id at the other end of a local connection."""
    pid, uid, _ = struct.unpack("iII", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    return pid, uid


def rank_variables(address: str, rank: int | None, size: int | None) -> dict[str, str]:
    """Return the variables that place a rank and its children on the node at `address`."""
    scope = ",".join([address, os.environ.get("SLURM_JOB_ID", ""), os.environ.get("SLURM_STEP_ID", "")])
    return {"DSM_NODE": address, "DSM_RANK": str(rank), "DSM_SIZE": str(size), "DSM_NODE_SCOPE": scope}


def is_of_outer_job(address: str) -> bool:
    """Return whether sbatch or srun has copied the `rank_variables` for `address` into a new job."""
    scope, job = settings.node_scope, os.environ.get("SLURM_JOB_ID")
    if not job or not scope.startswith(f"{address},"):
        return False
    if os.environ.get("SLURM_STEP_NUM_TASKS", "1") == "1":  # a step of one task counts as a child process
        return not scope.startswith(f"{address},{job},")
    return scope != f"{address},{job},{os.environ.get('SLURM_STEP_ID', '')}"


def manager_command() -> list[str]:
    """Return the command that starts a manager, without its options."""
    return [sys.executable, *MANAGER_ARGUMENTS]


def manager_environment(secret: str | None = None) -> dict[str, str]:
    """Return a copy of this process's environment for a manager: remove job settings and add `secret`."""
    import sysconfig

    environment = {key: value for key, value in os.environ.items() if key not in _PLACE}
    if secret is not None:
        environment["DSM_SECRET"] = secret
    if spill := environment.get("DSM_SPILL"):  # a private manager runs in another working directory
        environment["DSM_SPILL"] = os.path.abspath(os.path.expanduser(spill))
    environment.update(Settings(environment).tls_files, **free_addresses())
    if PACKAGE_ROOT not in (sysconfig.get_path("purelib"), sysconfig.get_path("platlib")):
        known = environment.get("PYTHONPATH")
        environment["PYTHONPATH"] = f"{known}{os.pathsep}{PACKAGE_ROOT}" if known else PACKAGE_ROOT
    return environment


def free_addresses() -> dict[str, str]:
    """Return the variable that keeps a new cluster away from this process's views of earlier ones."""
    low, high = settings.address_range
    used = [(start, end) for start, end, _ in proc.mappings() if low <= start < high]
    edges = [low, *(edge for each in used for edge in each), high]
    start, end = max(zip(edges[::2], edges[1::2], strict=True), key=lambda gap: gap[1] - gap[0])
    return {FREE_ADDRESSES: f"{start} {end}"} if used else {}


def wait_for_join_address(guard_fd: int) -> str:
    """Return the first node's address for ``--join-later``; empty if the launcher has closed the pipe.

    The launcher writes this line atomically, and nothing else until the manager is ready.
    """
    return os.read(guard_fd, select.PIPE_BUF).decode().strip()


def ready_line(ready: Ready) -> bytes:
    """Return the line that a manager writes when it is ready."""
    return _encode({**ready._asdict(), "listen": ready.listen or None, "pid": os.getpid()})


def error_line(error: Exception) -> bytes:
    """Return the line that a manager writes when it cannot start."""
    return _encode({"error": str(error), "status": int(status_of(error))})


def _encode(message: dict[str, object]) -> bytes:
    import json

    return json.dumps(message).encode() + b"\n"


def parse_ready(line: bytes) -> Ready:
    """Parse a manager's ready line.

    Parameters
    ----------
    line
        The bytes that the manager wrote, up to a newline or end of file.

    Raises
    ------
    NodeLostError
        The manager exited before it wrote a line, or the line is malformed.
    DSMError
        The error that the manager reported, with its original class.
    """
    import json

    if not line:
        raise NodeLostError("it ended before it was ready")
    try:
        message = json.loads(line)
        if "error" not in message:
            return Ready(int(message["node"]), str(message["socket"]), str(message["listen"] or ""))
        error: DSMError = error_for(int(message["status"]), str(message["error"]))
    except ValueError, KeyError, TypeError:
        raise NodeLostError(f"its ready line is malformed: {line[:200]!r}") from None
    raise error


def wait_ready(descriptor: int, pid: int, deadline: progress.SharedDeadline | None = None) -> Ready:
    """Wait for the ready line of a manager, and kill the manager if it stops making progress.

    Parameters
    ----------
    descriptor
        Read end of the pipe that the manager got as ``--ready-fd``.
    pid
        The manager's process id.
    deadline
        See `ManagerStart`.

    Raises
    ------
    NodeLostError
        The manager ended, or stopped making progress.
    DSMError
        The error that the manager reported.
    """
    start, line = progress.StartProgress(pid, deadline), b""
    poll = select.poll()  # the program may have more open files than `select.select` allows
    poll.register(descriptor, select.POLLIN)
    while b"\n" not in line:
        while not poll.poll(progress.CHECK_S * 1000):
            if reason := start.check():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)  # other workers may be waiting in its listen queue
                raise NodeLostError(reason)
        part = os.read(descriptor, 65536)
        if not part:
            break
        line += part
    return parse_ready(line)


def start_private(
    listener: socket.socket | None = None, owner: int | None = None, ranks: int = 0, rank_variable: str = ""
) -> str:
    """Start a manager that exits when its last worker leaves; return the address of its socket.

    Parameters
    ----------
    listener
        The manager's socket, which this function closes.  By default, the manager picks a random address.
    owner
        A process id.  The manager keeps running at least until that process has attached or exited.
    ranks
        Number of ranks in the job; 0 without a launcher.
    rank_variable
        The variable in which the launcher passes each process its rank.

    Raises
    ------
    NodeLostError
        The manager did not start.
    DSMError
        The error that the manager reported.  Either exception includes the manager's error output.
    """
    options = ["--private", "--ranks", str(ranks)]
    if rank_variable:
        options += ["--rank-variable", rank_variable]
    if owner is not None:
        options += ["--owner", str(owner)]
    return start_detached(ManagerStart(options, listener), [], manager_environment()).socket


def start_detached(start: ManagerStart, network: Sequence[str], environment: dict[str, str]) -> Ready:
    """Start a manager with the further options in `network`, and wait until it is ready.

    The manager is not a child of this process, so the program's ``os.wait`` never returns it.  It has its own
    session, so Ctrl-C does not reach it.  The errors are those of `start_private`.
    """
    command = [*manager_command(), *start.options, *network]
    listener, passed = start.listener, list(start.descriptors)
    if listener is not None:
        command += ["--socket-fd", str(listener.fileno())]
        passed.append(listener.fileno())
    ready, ready_write = os.pipe()
    errors = os.memfd_create("dsm-manager-errors", os.MFD_CLOEXEC)
    try:
        try:
            pid = _spawn(
                [*command, "--ready-fd", str(ready_write)], environment, [*passed, ready_write], errors
            )
        finally:
            os.close(ready_write)
            if listener is not None:
                listener.close()  # a fork during the wait must not inherit it
        return wait_ready(ready, pid, start.deadline)
    except DSMError as error:
        node = f"host {socket.gethostname()} ({' '.join(network)})" if network else "a private node"
        raise type(error)(f"cannot start the manager of {node}: {error}{_quote(errors)}") from None
    finally:
        os.close(ready)
        os.close(errors)


def _spawn(command: list[str], environment: dict[str, str], passed: list[int], errors: int) -> int:
    """Start a command through a shell that exits immediately, so that init adopts it; return its id."""
    import subprocess

    shell = subprocess.run(
        ["/bin/sh", "-c", '"$@" >/dev/null & echo $!', "dsm", *command],
        stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=errors, pass_fds=passed,
        start_new_session=True, env=environment, cwd="/", check=True,
    )  # fmt: skip
    return int(shell.stdout.split()[-1])


def _quote(errors: int) -> str:
    size = os.fstat(errors).st_size
    text = os.pread(errors, _QUOTED_BYTES, max(0, size - _QUOTED_BYTES)).decode(errors="replace").strip()
    return f". Its error output:\n{text}" if text else ""
