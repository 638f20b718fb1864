"""Starts a launcher's managers, watches them, and shuts them down.

`dsm.system.processes.manager_process` describes how a launcher and a manager communicate.
"""

import contextlib
import json
import os
import select
import signal
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence

from dsm.base.limits import MESH_NODES
from dsm.base.settings import settings
from dsm.errors import DSMError
from dsm.launch.stdio import Relay, Sink
from dsm.system.etcd.server import PrivateEtcd, provide_etcd
from dsm.system.log import logger
from dsm.system.loop import Loop
from dsm.system.processes import proc, progress
from dsm.system.processes.children import ChildProcess, before_exec, detach
from dsm.system.processes.manager_process import GroupConfigReport, manager_environment, parse_ready
from dsm.system.secret import make_secret

#: How many seconds a manager has to shut down.
END_S = 2.0
#: Maximum length of a ready line.
_READY_BYTES = 1 << 16
_PREFIX = b"manager of node %d: "
_LOCAL = "127.0.0.1:0"


def shutdown_order[Node](nodes: Sequence[Node]) -> tuple[Sequence[Node], Sequence[Node]]:
    """Divide a job's nodes into two groups that shut down one after the other.

    The coordinator normally comes last.  In a large cluster, every node would then recover from the departure
    of every other.  There it comes first, which ends the whole cluster unless etcd provides a successor.
    """
    if len(nodes) > MESH_NODES and not settings.uses_etcd:
        return nodes[:1], nodes[1:]
    return nodes[1:], nodes[:1]


class LaunchedManager(ChildProcess):
    """A manager that a launcher has started.

    Parameters
    ----------
    loop
        The event loop that waits for the manager's ready line.
    command, environment
        The manager's command line and environment.
    ready
        Called with this object when the manager is ready, or when it cannot start (`error`).
    capture
        True to send the manager's output to pipes (`outputs`), False to send it to the launcher's own output.
    report_fd
        A pipe for the manager's reports about companies.
    """

    def __init__(
        self,
        loop: Loop,
        command: Sequence[str],
        environment: Mapping[str, str],
        ready: Callable[[LaunchedManager], None],
        *,
        capture: bool = True,
        report_fd: int | None = None,
    ) -> None:
        #: The node's number in the cluster, local socket (``@dsm-…``) and TCP address; set when it is ready.
        self.node = -1
        self.socket = ""
        self.listen = ""
        #: The reason why the manager could not start; empty if there was no error.
        self.error = ""
        self._ready = ready
        self._loop = loop
        self._line = b""
        self._ready_fd, ready_end = os.pipe2(os.O_CLOEXEC)
        guard_end, self._guard_fd = os.pipe2(os.O_CLOEXEC)
        shared = []
        if report_fd is not None:
            command, shared = [*command, "--report-fd", str(report_fd)], [report_fd]
        pipe = subprocess.PIPE if capture else None
        is_niced = os.nice(0) != 0
        try:
            popen = subprocess.Popen(
                [*command, "--ready-fd", str(ready_end), "--guard-fd", str(guard_end)],
                stdin=subprocess.DEVNULL,
                stdout=pipe,
                stderr=pipe,
                env=dict(environment),
                pass_fds=(ready_end, guard_end, *shared),
                # The kernel may schedule sessions as groups.  In its own, the manager can raise its priority
                # alone, but would escape the user's `nice`.
                start_new_session=not is_niced,
                process_group=0 if is_niced else None,
                preexec_fn=before_exec(),
            )
        except BaseException:
            os.close(self._ready_fd)
            os.close(self._guard_fd)
            raise
        finally:
            os.close(ready_end)
            os.close(guard_end)
        super().__init__(popen)
        #: Descriptors of the manager's standard output and standard error, if they are captured.
        self.outputs = [detach(stream) for stream in (popen.stdout, popen.stderr) if stream]
        loop.watch(self._ready_fd, self._read_ready)
        self._progress = progress.StartProgress(self.pid)
        self._awaits_address = "--join-later" in command
        loop.call_later(progress.CHECK_S, self._check_progress)

    def _check_progress(self) -> None:
        if self._ready_fd < 0 or self.error:
            return
        if not self._awaits_address and (reason := self._progress.check()):
            self._close_ready()
            self.error = reason
            self._ready(self)
        else:
            self._loop.call_later(progress.CHECK_S, self._check_progress)

    def _read_ready(self, _: int) -> None:
        data = os.read(self._ready_fd, _READY_BYTES)
        self._line += data
        if data and b"\n" not in self._line and len(self._line) < _READY_BYTES:
            return
        self._close_ready()
        try:
            self.node, self.socket, self.listen = parse_ready(self._line)
        except DSMError as error:
            self.error = str(error)
        self._ready(self)

    def _tell(self, line: str) -> None:
        with contextlib.suppress(BrokenPipeError):  # the manager has exited
            os.write(self._guard_fd, f"{line}\n".encode())

    def send_join_address(self, address: str) -> None:
        """Tell a manager that was started with ``--join-later`` where the first node listens."""
        self._awaits_address = False
        self._tell(address)

    def guard(self, group: int) -> None:
        """Have the manager kill a process group if this process dies."""
        self._tell(f"group {group}")

    @property
    def is_stopped(self) -> bool:
        """Whether a signal or a debugger has stopped the process."""
        return proc.process_state(self.pid).letter.upper() == "T"

    def await_exit(self) -> None:
        """If the process has begun to exit, wait until it has finished."""
        if proc.is_exiting(self.pid):
            exited = select.poll()
            exited.register(self.pidfd)
            exited.poll(END_S * 1000)

    def rank_died(self, rank: int, node: int) -> None:
        """Tell the manager that a rank of the job has died."""
        self._tell(f"died {rank} {node}")

    def request_races(self, timeout_s: float | None, then: Callable[[int, list[str]], None]) -> None:
        """Finish the job's race check; call `then` with its exit status and messages."""
        from dsm.launch.questions import request_races  # other jobs start faster without msgspec

        request_races(self._loop, self.socket, timeout_s, then)

    def request_diagnosis(self, blocked: list[int], then: Callable[[list[str]], None]) -> None:
        """Call `then` with the verdict of `dsm status` if all workers are among the `blocked` processes."""
        from dsm.launch.questions import request_diagnosis  # other jobs start faster without msgspec

        request_diagnosis(self._loop, self.socket, set(blocked), then)

    def _close_ready(self) -> None:
        if self._ready_fd >= 0:
            self._loop.unwatch(self._ready_fd)
            os.close(self._ready_fd)
            self._ready_fd = -1

    def close(self) -> None:
        """Close this process's ends of the pipes, which makes the manager exit if it is still running."""
        self._close_ready()
        if self._guard_fd >= 0:
            os.close(self._guard_fd)
            self._guard_fd = -1


class ManagerGroup:
    """The managers of a job, one for each node.

    Parameters
    ----------
    loop
        The event loop that watches the managers.
    sink
        Where the managers' output goes.
    command
        The command line that starts a manager.
    nodes
        The number of nodes.
    failed
        Called as ``failed(manager, message)`` when a manager does not start or exits too early.  The manager
        is None if its process could not be started.
    reported
        Called with each report about companies, if there are several nodes.
    secret
        The cluster's secret; None for a random one.
    """

    def __init__(
        self,
        loop: Loop,
        sink: Sink,
        command: Sequence[str],
        nodes: int,
        failed: Callable[[LaunchedManager | None, str], None],
        reported: Callable[[GroupConfigReport], None],
        secret: str | None = None,
    ) -> None:
        self._loop = loop
        self._sink = sink
        self._command = list(command)
        self._nodes = nodes
        self._failed = failed
        self._reported = reported
        # All managers share one pipe.  Each report is short enough to be written atomically.
        self._reports, self._report_end = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        self._unread = b""
        loop.watch(self._reports, lambda _: self.read_reports())
        # A single node does not accept connections from other nodes, so it needs no secret.
        self._environment = manager_environment(secret or (make_secret() if nodes > 1 else None))
        self._managers: list[LaunchedManager] = []
        #: The managers whose end has not been reported.
        self._unreported: list[LaunchedManager] = []
        self._relays: dict[Relay, LaunchedManager] = {}
        self._may_join = False
        self._ending = False
        self._etcd: PrivateEtcd | None = None

    def __iter__(self) -> Iterator[LaunchedManager]:
        """Iterate in node order once all managers are ready; until then, in the order they were started."""
        return iter(self._managers)

    @property
    def pids(self) -> list[int]:
        """Process ids of the managers, and of the keeper of their private etcd."""
        return [manager.pid for manager in self._managers] + ([self._etcd.keeper_pid] if self._etcd else [])

    @property
    def is_starting(self) -> bool:
        """Whether a node is not ready, except those that are waiting for `start_others`."""
        expected = self._managers if self._may_join else self._managers[:1]
        return not all(manager.socket for manager in expected)

    def start_first(self) -> None:
        """Start all managers.  All but node 0 import their modules, and then wait for its address."""
        has_started = self.start_one(["--listen", _LOCAL])
        while has_started and len(self._managers) < self._nodes:
            has_started = self._start(["--listen", _LOCAL, "--join-later"])

    def start_others(self) -> None:
        """Let the other nodes join node 0, which must be ready."""
        self._may_join = True
        for manager in self._managers[1:]:
            manager.send_join_address(self._managers[0].listen)

    def start_one(self, options: Sequence[str], environment: Mapping[str, str] | None = None) -> bool:
        """Start this host's first node, after a private etcd if it needs one; return False on failure.

        `options` and `environment` tell the manager how to meet the other nodes, if there are any.
        """
        self._environment.update(environment or {})
        try:
            self._etcd = provide_etcd(self._environment)
        except DSMError as error:
            self._failed(None, str(error))
            return False
        return self._start(options if self._nodes > 1 else [])

    def _start(self, options: Sequence[str]) -> bool:
        number = len(self._managers)
        try:
            manager = LaunchedManager(
                self._loop,
                [*self._command, *options],
                self._environment,
                self._ready,
                report_fd=self._report_end,
            )
        except OSError as error:
            self._failed(None, f"cannot start the manager of node {number}: {error.strerror}")
            return False
        self._managers.append(manager)
        self._relays |= {
            Relay(self._loop, fd, self._sink, _PREFIX % number): manager for fd in manager.outputs
        }
        self._loop.watch(manager.pidfd, lambda _: self.report_ends())
        self._unreported.append(manager)
        return True

    def _ready(self, manager: LaunchedManager) -> None:
        if not manager.error:
            logger.info("node %d is process %d, %s", manager.node, manager.pid, manager.socket)
            for relay, source in self._relays.items():
                if source is manager:  # nodes may join in another order than they were started
                    relay.prefix = _PREFIX % manager.node
            if all(each.socket for each in self._managers):
                self._managers.sort(key=lambda manager: manager.node)
            return
        for relay in self._relays:  # print the manager's traceback before the launcher's message
            relay.drain()
        number = self._managers.index(manager)
        self._failed(manager, f"the manager of node {number} did not start: {manager.error}")

    def report_ends(self) -> None:
        """Report the managers that have ended, killed ones first.

        A manager's sockets close before it has exited, so processes that depend on it may exit earlier.
        """
        if not self._ending:
            for manager in self._unreported:
                manager.await_exit()
        ended = [manager for manager in self._unreported if manager.has_ended()]
        for manager in sorted(ended, key=lambda manager: not manager.killed_by):
            self._ended(manager)

    def _ended(self, manager: LaunchedManager) -> None:
        self._unreported.remove(manager)
        self._loop.unwatch(manager.pidfd)
        end = manager.describe_end()
        if manager.socket and not self._ending:
            self._failed(
                manager, f"the manager of node {manager.node} ended with {end} before its workers did"
            )
        elif not manager.socket and not manager.error:
            manager.error = f"it ended with {end} before it was ready"
            self._ready(manager)

    def guard(self, group: int) -> None:
        """Have every manager kill a process group if this process dies."""
        for manager in self._managers:
            manager.guard(group)

    def read_reports(self) -> None:
        """Handle the reports that have arrived."""
        with contextlib.suppress(BlockingIOError):
            *lines, self._unread = (self._unread + os.read(self._reports, _READY_BYTES)).split(b"\n")
            for line in lines:
                self._reported(GroupConfigReport(*json.loads(line)))

    def signal(self, number: int) -> None:
        """Send a signal to every manager."""
        for manager in self._managers:
            manager.signal_group(number)

    def end_profile(self, is_cancelled: Callable[[], bool]) -> str:
        """End any profile, and return its summary; empty unless the coordinator is in this group."""
        for manager in self._managers if settings.profile else ():
            from dsm.launch.questions import end_profile  # other jobs start faster without msgspec

            is_running = manager.socket and not manager.has_ended() and not manager.is_stopped
            if is_running and (summary := end_profile(self._loop, manager.socket, is_cancelled)):
                return summary
        return ""

    def mute(self) -> None:
        """Discard the managers' further output, which would only report that other managers have exited."""
        for relay in self._relays:
            relay.drain()
            relay.mute()

    def end(self) -> None:
        """Shut down all managers and reap them."""
        self._ending = True
        self.mute()
        running = [manager for manager in self._managers if not manager.has_ended()]
        for managers in shutdown_order(running):
            for manager in managers:
                manager.signal_group(signal.SIGTERM)
                manager.signal_group(signal.SIGCONT)

            def have_ended(managers: Sequence[LaunchedManager] = managers) -> bool:
                return all(manager.has_ended() for manager in managers)

            if not self._loop.run_until(have_ended, END_S):
                for manager in managers:
                    manager.signal_group(signal.SIGKILL)
                self._loop.run_until(have_ended)
        self._loop.unwatch(self._reports)
        os.close(self._reports)
        os.close(self._report_end)
        for relay in self._relays:
            relay.close()
        for manager in self._managers:
            self._loop.unwatch(manager.pidfd)
            manager.close()
            manager.reap()
        if self._etcd is not None:
            self._etcd.close()
