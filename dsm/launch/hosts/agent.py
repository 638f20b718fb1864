"""The process that ``dsm run --hosts`` starts on each host.  It runs the host's manager and workers.

The agent only follows orders, which arrive through a `Tunnel`:

===========  ========================================  ==================================================
order        effect                                    answers
===========  ========================================  ==================================================
``probe``    try the addresses of the first node       ``reached``
``start``    start the manager                         ``ready``, ``group_config``, ``manager_ended``
``spawn``    start a worker                            its output, ``worker_ended``
``signal``   signal a worker or the manager
``died``     tell the manager about a dead rank
``races``    finish the race check                     ``races``
``answer``   answer a process that has called
``explain``  ask why the job is stuck                  ``verdict``, if it is
``finish``   stop the workers' descendants             ``profile``, ``finished``
``leave``    stop the manager, and exit
===========  ========================================  ==================================================

The answer to an order that fails is ``failed``.  The agent passes the calls of its processes on as ``heard``.
If the connection ends or falls silent, the agent kills all its descendants.  If the agent itself is killed,
they end as they do when a local launcher is killed.
"""

import os
import signal
import subprocess
import sys
from collections.abc import Callable

from dsm.base.settings import settings
from dsm.errors import DSMError
from dsm.launch.callers import CallerListener
from dsm.launch.hosts.tunnel import GREETING, INPUT, SILENCE_S, Tunnel, output_streams
from dsm.launch.managers import END_S, LaunchedManager, ManagerGroup
from dsm.launch.signals import Signals
from dsm.launch.stdio import Cursor, Sink
from dsm.system import log
from dsm.system.files.spill import check_directory
from dsm.system.join_token import JoinToken, first_options, joining_options
from dsm.system.loop import Loop
from dsm.system.network.interfaces import candidate_hosts, find_route, find_routes
from dsm.system.processes import children
from dsm.system.processes.children import LaunchedWorker, worker_environment
from dsm.system.processes.manager_process import manager_command
from dsm.system.processes.parent_death import continue_on_parent_death, kill_on_parent_death


class _HostAgent:
    """One host's part of a job."""

    def __init__(self) -> None:
        self._loop = Loop()
        self._stderr = Sink(self._loop, 2, Cursor(), lambda _: None)
        orders: dict[str, Callable[..., None]] = {
            "probe": self._probe,
            "start": self._start,
            "spawn": self._spawn,
            "signal": self._signal,
            "died": self._rank_died,
            "races": self._request_races,
            "answer": lambda connection, line: self._callers.answer(connection, bytes.fromhex(line)),
            "explain": self._request_diagnosis,
            "finish": self._finish,
            "leave": self._leave,
        }
        self._tunnel = Tunnel(self._loop, 0, 1, orders, lambda _: self._tunnel.close())
        self._callers: CallerListener = CallerListener(
            self._loop, lambda caller, text: self._tunnel.send("heard", caller.connection, caller.pid, text)
        )
        self._managers: ManagerGroup | None = None
        self._workers: dict[int, LaunchedWorker] = {}
        self._size = 0
        self._finishing = self._leaving = False
        #: With several hosts: the cluster's join token and, on the first host, the IP addresses to offer.
        self._join_token: JoinToken | None = None
        self._offered: list[str] = []

    def run(self) -> None:
        with Signals(
            self._loop, (signal.SIGTERM, signal.SIGHUP, signal.SIGINT), lambda _: self._tunnel.close()
        ):
            try:
                self._serve()
            finally:
                self._end_descendants(kill=True)
                self._callers.close()
                if self._managers:
                    self._managers.end()
                children.reap_all()
            self._loop.run_until(lambda: self._stderr.empty, END_S)

    def _serve(self) -> None:
        if not self._wait(lambda: any(manager.socket for manager in self._managers or ())):
            return
        assert self._managers
        (manager,) = self._managers
        self._tunnel.send("ready", manager.node, manager.socket, self._publish_token(manager))
        if self._wait(lambda: self._finishing):
            self._end_descendants(kill=False)
            for rank in self._workers:
                self._drain(rank)
            self._tunnel.send("profile", self._managers.end_profile(lambda: self._tunnel.at_end))
            self._managers.mute()
            self._tunnel.send("finished")
            self._wait(lambda: self._leaving)

    def _wait(self, condition: Callable[[], bool]) -> bool:
        """Follow orders until `condition` holds; return False if the connection ends first."""
        self._loop.run_until(lambda: self._tunnel.at_end or condition())
        return not self._tunnel.at_end

    def _end_descendants(self, kill: bool) -> None:
        children.end_descendants(self._loop, self._managers.pids if self._managers else [], kill)

    def _finish(self) -> None:
        self._finishing = True

    def _leave(self) -> None:
        self._leaving = True

    # -- the manager -------------------------------------------------------------------------------------

    def _probe(self, addresses: list[str], interface: str) -> None:
        try:
            routes = find_routes(addresses, {"DSM_INTERFACE": interface} if interface else os.environ)
        except DSMError as error:
            self._tunnel.send("failed", str(error))
        else:
            self._tunnel.send("reached", [route.peer for route in routes])

    def _start(
        self,
        directory: str,
        variables: dict[str, str],
        size: int,
        nodes: int,
        secret: str | None,
        join_token: str,
    ) -> None:
        os.environ.update(variables, PWD=directory)
        self._size = size
        try:
            os.chdir(directory)
        except OSError as error:
            advice = "Start the job in a directory that exists on every host"
            self._tunnel.send("failed", f"cannot enter {directory}: {error.strerror}. {advice}")
            return
        try:
            log.configure(os.environ)
            log.identify("run")
            if spill := settings.spill_directory:
                check_directory(spill)
            options = self._choose_network(secret, join_token) if nodes > 1 else []
        except DSMError as error:
            self._tunnel.send("failed", str(error))
            return
        self._managers = ManagerGroup(
            self._loop,
            self._stderr,
            [*manager_command(), "--ranks", str(size)],
            nodes,
            self._manager_failed,
            lambda report: self._tunnel.send("group_config", *report),
            secret,
        )
        self._managers.start_one(options, self._join_token.environment() if self._join_token else None)

    def _choose_network(self, secret: str | None, join_token: str) -> list[str]:
        """Return the options with which the manager accepts `join_token`, or founds the cluster."""
        if join_token:
            self._join_token = JoinToken.decode(join_token)
            return joining_options(find_route(self._join_token.addresses, os.environ))
        self._join_token = JoinToken.create(secret)
        self._offered = candidate_hosts(os.environ)
        return first_options(self._offered)

    def _publish_token(self, manager: LaunchedManager) -> str:
        """Return the join token for the other hosts if this is the first one."""
        if not self._join_token or not self._offered:
            return ""
        return self._join_token.with_addresses(self._offered, manager.listen).encode()

    def _manager_failed(self, manager: LaunchedManager | None, message: str) -> None:
        if self._managers and manager and manager.socket:
            self._managers.read_reports()
            self._tunnel.send("manager_ended", manager.status, manager.killed_by)
        else:
            self._tunnel.send("failed", f"the manager did not start: {manager.error}" if manager else message)

    def _rank_died(self, rank: int, node: int) -> None:
        for manager in self._managers or ():
            manager.rank_died(rank, node)

    def _request_races(self, timeout_s: float | None) -> None:
        for manager in self._managers or ():
            manager.request_races(timeout_s, lambda *verdict: self._tunnel.send("races", *verdict))

    def _request_diagnosis(self, blocked: list[int]) -> None:
        for manager in self._managers or ():
            manager.request_diagnosis(blocked, lambda sentences: self._tunnel.send("verdict", sentences))

    def _signal(self, rank: int | None, number: int) -> None:
        if rank is None:
            # After Ctrl-Z, the launcher stops too and sends no heartbeats.
            self._tunnel.set_timeout(None if number == signal.SIGSTOP else SILENCE_S)
            if self._managers:
                self._managers.signal(number)
        elif rank in self._workers:
            self._workers[rank].signal_group(number)

    # -- workers -----------------------------------------------------------------------------------------

    def _spawn(self, rank: int, command: list[str], local_size: int, has_input: bool) -> None:
        assert self._managers
        (manager,) = self._managers
        environment = worker_environment(manager.socket, rank, self._size, local_size)
        environment |= self._callers.variables(rank)
        before_exec = children.before_exec(manager.guard)
        stdin = self._open_input() if has_input else subprocess.DEVNULL
        try:
            worker = LaunchedWorker(
                rank, manager.node, [sys.executable, *command[1:]], environment, stdin, before_exec
            )
        except OSError as error:
            self._tunnel.send("failed", f"cannot start rank {rank}: {error.strerror}")
            return
        finally:
            if has_input:
                os.close(stdin)
        log.logger.info("rank %d is process %d on node %d", rank, worker.pid, manager.node)
        self._workers[rank] = worker
        for stream, fd in zip(output_streams(rank), (worker.stdout_fd, worker.stderr_fd), strict=True):
            os.set_blocking(fd, False)
            self._tunnel.forward(stream, fd)
        self._loop.watch(worker.pidfd, lambda _: self._worker_ended(worker))

    def _open_input(self) -> int:
        """Return a pipe that yields the launcher's standard input."""
        read_end, write_end = os.pipe()
        sink = Sink(self._loop, write_end, Cursor(), lambda _: self._tunnel.send("cancel", INPUT))

        def feed(data: bytes) -> None:
            sink.write(self, data)
            if not data:
                sink.when_empty(lambda: os.close(write_end))

        self._tunnel.accept(INPUT, feed, sink)
        return read_end

    def _drain(self, rank: int) -> None:
        for stream in output_streams(rank):
            self._tunnel.drain(stream)

    def _worker_ended(self, worker: LaunchedWorker) -> None:
        if self._managers and worker.has_ended():
            self._loop.unwatch(worker.pidfd)
            self._drain(worker.rank)
            self._managers.read_reports()
            self._managers.report_ends()  # the manager's death may be the cause
            self._tunnel.send("worker_ended", worker.rank, worker.status, worker.killed_by)


if __name__ == "__main__":
    kill_on_parent_death(os.getppid())
    continue_on_parent_death()  # even a stopped agent must clean up when its connection ends
    children.become_subreaper(True)
    os.write(1, GREETING)
    _HostAgent().run()
