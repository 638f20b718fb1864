"""Starts, signals and reaps the child processes of a launcher, and finds their descendants.

After a child exits, it stays a zombie until its job is over, so its process id cannot be reused.  The id also
identifies the child's process group, so a signal to the group can never reach an unrelated process.
"""

import contextlib
import ctypes
import os
import signal
import subprocess
from collections.abc import Callable, Iterable, Mapping, Sequence

from dsm.base.settings import settings
from dsm.system.capacity import processor_count
from dsm.system.loop import Loop
from dsm.system.processes import proc
from dsm.system.processes.manager_process import rank_variables
from dsm.system.processes.parent_death import kill_on_parent_death
from dsm.system.processes.pidfd import open_pidfd

#: How many seconds a worker has to exit after SIGTERM before it is killed.
STOP_S = 1.0
#: Seconds between searches for descendants other than workers and managers.
_SEARCH_S = 0.01
_PR_SET_CHILD_SUBREAPER = 36
_PR_GET_CHILD_SUBREAPER = 37


class ExitRecord:
    """How a process ended, on this host or another."""

    #: Exit status as a shell reports it (128 + N if signal N killed the process); None if it is running.
    status: int | None = None
    #: The signal that killed the process; otherwise 0.
    killed_by = 0
    #: What ended the process, if its real status is unknown.
    cause = ""

    def has_ended(self) -> bool:
        """Return whether the process has exited."""
        return self.status is not None

    def describe_end(self) -> str:
        """Describe how the process ended, as in ``status 3`` or ``signal 9 (SIGKILL)``."""
        if self.killed_by:
            return f"signal {self.killed_by} ({signal_name(self.killed_by)})"
        return self.cause or f"status {self.status}"


class ChildProcess(ExitRecord):
    """A child process with its own process group.  After it exits, it stays a zombie until `reap` is called.

    Parameters
    ----------
    popen
        The process, which has already been started.
    """

    def __init__(self, popen: subprocess.Popen[bytes]) -> None:
        self._popen = popen
        self.pid = popen.pid
        #: A descriptor that becomes readable when the process exits.
        self.pidfd = open_pidfd(popen.pid)

    def has_ended(self) -> bool:
        """Return whether the process has exited; if so, set `status` and `killed_by`."""
        if self.status is None:
            ended = os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
            if ended is None:
                return False
            if ended.si_code == os.CLD_EXITED:
                self.status = ended.si_status
            else:
                self.killed_by = ended.si_status
                self.status = 128 + ended.si_status
        return True

    def signal_group(self, number: int) -> None:
        """Send a signal to the process group, which can have members even after the process has exited."""
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self.pid, number)

    def reap(self) -> None:
        """Reap the process and close its descriptor."""
        if self.pidfd >= 0:
            with contextlib.suppress(ChildProcessError):
                os.waitpid(self.pid, 0)
            self._popen.returncode = -self.killed_by if self.killed_by else self.status
            os.close(self.pidfd)
            self.pidfd = -1


class LaunchedWorker(ChildProcess):
    """A worker process, which runs one rank of a job.

    The worker gets its own session, which has no terminal.  If it tries to read from ``/dev/tty``, it gets an
    error.  If it shared the launcher's session, the kernel would suspend it instead.

    Parameters
    ----------
    rank, node
        The worker's rank and the number of its node.
    command
        The program and its arguments.
    environment
        See `worker_environment`.
    stdin
        A descriptor, or ``subprocess.DEVNULL``.
    before_exec
        See `before_exec`.
    """

    def __init__(
        self,
        rank: int,
        node: int,
        command: Sequence[str],
        environment: Mapping[str, str],
        stdin: int,
        before_exec: Callable[[], None],
    ) -> None:
        popen = subprocess.Popen(
            list(command),
            stdin=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=dict(environment),
            start_new_session=True,
            preexec_fn=before_exec,
        )
        super().__init__(popen)
        self.rank = rank
        self.node = node
        self.stdout_fd = detach(popen.stdout)
        self.stderr_fd = detach(popen.stderr)


def worker_environment(socket: str, rank: int, size: int, local_size: int) -> dict[str, str]:
    """Return the environment of a worker; `local_size` of the `size` ranks run on this host.

    ====================  ====================================================================
    ``DSM_NODE``          local socket of the node's manager
    ``DSM_NODE_SCOPE``    the Slurm job and step in which DSM_NODE applies
    ``DSM_RANK``          the worker's rank
    ``DSM_SIZE``          number of ranks
    ``DSM_PROGRESS``      on if standard error is a terminal, unless already set
    ``OMP_NUM_THREADS``   processors / ranks unless already set, so that the ranks do not start
                          more BLAS threads than the processors or a CPU quota allow
    ``PYTHONUNBUFFERED``  1 unless already set, so that output appears at once and none is lost
                          if the worker is killed
    ====================  ====================================================================

    The cluster's secret is removed.  A worker does not need it, because it connects only to its own manager,
    which checks that both processes belong to the same user.
    """
    environment = {
        key: value for key, value in os.environ.items() if key not in ("DSM_SECRET", "DSM_SECRET_FILE")
    }
    environment.pop("DSM_PRIVATE", None)  # it would override DSM_NODE
    environment.update(rank_variables(socket, rank, size))
    environment["DSM_PROGRESS"] = "on" if settings.shows_progress else "off"
    processors = processor_count()
    if size > 1 or processors < len(os.sched_getaffinity(0)):  # libraries see the affinity, but no quota
        environment.setdefault("OMP_NUM_THREADS", str(max(1, processors // local_size)))
    environment.setdefault("PYTHONUNBUFFERED", "1")
    return environment


def before_exec(then: Callable[[int], None] = lambda _pid: None) -> Callable[[], None]:
    """Return a function for a child of this process to run between fork and exec.

    The function makes sure that the kernel kills the child when this process dies.  It then calls `then` with
    the child's process id.
    """
    parent = os.getpid()

    def run() -> None:
        kill_on_parent_death(parent)
        # `then` may write to a pipe that has no reader, so ignore SIGPIPE.  Restore the default for the
        # program.
        signal.signal(signal.SIGPIPE, signal.SIG_IGN)
        then(os.getpid())
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)

    return run


def detach(stream: object) -> int:
    """Return a duplicate of the descriptor of a `subprocess` pipe, and close the pipe's file object."""
    fd = os.dup(stream.fileno())  # type: ignore[attr-defined]
    stream.close()  # type: ignore[attr-defined]
    return fd


def signal_name(number: int) -> str:
    """Return the name of a signal, or ``SIG<number>`` for real-time signals, which Python does not name."""
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"SIG{number}"


def become_subreaper(on: bool) -> bool:
    """Start or stop adopting orphaned descendants; return whether this process was already adopting them."""
    before = ctypes.c_int()
    prctl = ctypes.CDLL(None).prctl
    prctl(_PR_GET_CHILD_SUBREAPER, ctypes.byref(before), 0, 0, 0)
    prctl(_PR_SET_CHILD_SUBREAPER, int(on), 0, 0, 0)
    return bool(before.value)


def descendants(without: Iterable[int] = ()) -> list[int]:
    """Return the process ids of all live descendants, except `without` and their descendants."""
    children: dict[int, list[int]] = {}
    living: set[int] = set()
    for pid in proc.processes():
        state = proc.process_state(pid)
        if state.letter:
            children.setdefault(state.parent, []).append(pid)
        if state.letter not in ("", "Z", "X"):
            living.add(pid)
    found = []
    queue = [os.getpid()]
    skipped = set(without)
    while queue:
        for child in children.get(queue.pop(), ()):
            if child not in skipped:
                queue.append(child)
                if child in living:
                    found.append(child)
    return found


def end_descendants(loop: Loop, without: Sequence[int], kill: bool) -> None:
    """Stop all `descendants`, whatever session they are in.  Unless `kill` is set, try SIGTERM first."""

    def none_left(number: int, signalled: set[int]) -> bool:
        left = set(descendants(without))
        for pid in left - signalled:
            signal_process(pid, number)
        signalled |= left
        if left:
            loop.call_later(_SEARCH_S, lambda: None)  # wake the loop, which searches again
        return not left

    asked: set[int] = set()
    killed: set[int] = set()
    if kill or not loop.run_until(lambda: none_left(signal.SIGTERM, asked), STOP_S):
        loop.run_until(lambda: none_left(signal.SIGKILL, killed), STOP_S)


def signal_process(pid: int, number: int) -> None:
    """Send a signal to a process, unless it has exited."""
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.kill(pid, number)


def reap_all() -> None:
    """Reap every child that has exited, including adopted orphans.

    Call this only when no exit status is needed any more.
    """
    with contextlib.suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass
