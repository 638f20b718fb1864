"""The launcher's side of ``dsm run --hosts``: stand-ins for the managers and workers on other hosts.

`HostGroup`, `RemoteNode` and `RemoteWorker` have the methods of their local counterparts, so
`dsm.launch.job` makes the same decisions for both.  `dsm.launch.hosts.agent` carries them out, and
lists the messages.
"""

import errno
import os
import signal
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence

from dsm.base.settings import settings
from dsm.base.version import mismatch
from dsm.launch.callers import Caller
from dsm.launch.hosts import ssh
from dsm.launch.hosts.tunnel import GREETING_PATTERN, INPUT, Tunnel, output_streams
from dsm.launch.managers import shutdown_order
from dsm.launch.stdio import READ_BYTES, Relay, Sink
from dsm.system.loop import Loop
from dsm.system.processes.children import ChildProcess, ExitRecord, before_exec, detach
from dsm.system.processes.manager_process import GroupConfigReport

#: Seconds within which ssh must log in and start the agent.
_LOGIN_S = 25.0
#: Seconds of silence after which the launcher stops waiting for a host whose processes must exit.
_ENDING_S = 5
#: A manager may exit because another one was killed.  The report of that cause gets this head start.
_CAUSE_S = 0.25
#: How many lines of the login's output to show if the agent does not start.
_LOGIN_LINES = 5


class RemoteWorker(ExitRecord):
    """A worker on another host.  `ended` is called with this object when it has exited."""

    def __init__(self, rank: int, host: RemoteNode, ended: Callable[[RemoteWorker], None]) -> None:
        self.rank = rank
        self.node = host.node
        self.host = host
        self.ended = ended

    def signal_group(self, number: int) -> None:
        """Send a signal to the worker's process group."""
        self.host.signal_group(number, self.rank)


class RemoteNode(ExitRecord):
    """The connection to one host.  Its exit status is that of the host's manager.

    `HostGroup` explains the parameters.
    """

    #: The launcher cannot see whether a remote manager is stopped.
    is_stopped = False

    def __init__(
        self,
        loop: Loop,
        sink: Sink,
        name: str,
        ranks: range,
        failed: Callable[[RemoteNode, str], None],
        reported: Callable[[GroupConfigReport], None],
    ) -> None:
        self.name = name
        self.ranks = ranks
        #: The node's number and local socket, and the join token for other nodes; set when it is ready.
        self.node = -1
        self.socket = self.join_token = ""
        #: True once the host runs no workers or descendants of workers, or is lost.
        self.is_finished = False
        self.is_closed = False
        self._loop = loop
        self._failed = failed
        self._workers: dict[int, RemoteWorker] = {}
        self._reached: Callable[[list[str]], None] = lambda _: None
        #: The summary for ``--profile``, if this host has written it.
        self.profile = ""
        self._races_reported: Callable[[int, list[str]], None] = lambda *_: None
        self._diagnosed: Callable[[list[str]], None] = lambda _: None
        #: Called with the messages of the host's processes, as by a `CallerListener`.
        self.heard: Callable[[Caller, str], None] = lambda *_: None
        self._handlers: dict[str, Callable[..., None]] = {
            "reached": lambda addresses: self._reached(addresses),
            "ready": self._ready,
            "failed": self._lose,
            "group_config": lambda *fields: reported(GroupConfigReport(*fields)),
            "manager_ended": self._manager_ended,
            "worker_ended": self._worker_ended,
            "profile": self._profiled,
            "races": lambda *verdict: self._races_reported(*verdict),
            "heard": lambda connection, pid, text: self.heard(Caller(self, connection, pid), text),
            "verdict": lambda sentences: self._diagnosed(sentences),
            "finished": self._finished,
        }
        self._tunnel: Tunnel | None = None
        self._login_output = b""
        #: Orders that wait for the agent's greeting.
        self._unsent: list[tuple[str, Sequence[object]]] = []
        pipe = subprocess.PIPE
        popen = subprocess.Popen(
            ssh.agent_command(name),
            stdin=pipe,
            stdout=pipe,
            stderr=pipe,
            env=ssh.agent_environment(),
            start_new_session=True,  # Ctrl-C must not end ssh
            preexec_fn=before_exec(),
        )
        self.ssh = ChildProcess(popen)
        self._write_fd, self._read_fd = detach(popen.stdin), detach(popen.stdout)
        self._errors = Relay(loop, detach(popen.stderr), sink, f"{name}: ".encode())
        loop.watch(self._read_fd, self._read_greeting)
        loop.watch(self.ssh.pidfd, self._ssh_ended)
        loop.call_later(_LOGIN_S, self._check_login)

    def _read_greeting(self, _: int) -> None:
        data = os.read(self._read_fd, READ_BYTES)
        self._login_output = self._login_output[-READ_BYTES:] + data
        match = GREETING_PATTERN.search(self._login_output)
        if match or not data:
            self._loop.unwatch(self._read_fd)
        if not match:
            return
        if reason := mismatch("it", match[1].decode(), match[2].decode(), "this host"):
            self._lose(reason)
            return
        rest = self._login_output[match.end() :]
        self._tunnel = Tunnel(self._loop, self._read_fd, self._write_fd, self._handlers, self._lose, rest)
        for verb, arguments in self._unsent:
            self._send(verb, *arguments)

    def _check_login(self) -> None:
        if self._tunnel is None and not self.is_closed:
            self._login_failed(
                f"dsm did not answer within {_LOGIN_S:g} s. Check the host and its login scripts"
            )

    def _login_failed(self, reason: str) -> None:
        for line in self._login_output.splitlines()[-_LOGIN_LINES:]:
            self._errors.feed(line + b"\n")
        self._lose(reason)

    def _send(self, verb: str, *arguments: object) -> None:
        if self._tunnel:
            self._tunnel.send(verb, *arguments)
        else:
            self._unsent.append((verb, arguments))

    def probe(self, addresses: Sequence[str], reached: Callable[[list[str]], None]) -> None:
        """Find out which of `addresses` the host can connect to, and pass them to `reached`."""
        self._reached = reached
        self._send("probe", addresses, settings.interface)

    def start(self, *arguments: object) -> None:
        """Start the manager as soon as the agent runs."""
        self._send("start", *arguments)

    def start_worker(
        self,
        rank: int,
        command: Sequence[str],
        stdin: int,
        relays: Sequence[Relay],
        ended: Callable[[RemoteWorker], None],
    ) -> RemoteWorker:
        """Start a worker.  `stdin` is a descriptor or ``subprocess.DEVNULL``; `relays` take its output."""
        if self._tunnel is None or self.is_closed:
            raise OSError(errno.ENOTCONN, f"the connection to {self.name} was lost")
        self._workers[rank] = RemoteWorker(rank, self, ended)
        for stream, relay in zip(output_streams(rank), relays, strict=True):
            self._tunnel.accept(stream, relay.feed, relay.sink)
        self._send("spawn", rank, command, len(self.ranks), stdin >= 0)
        if stdin >= 0:
            self._tunnel.forward(INPUT, os.dup(stdin))
        return self._workers[rank]

    def signal_group(self, number: int, rank: int | None = None) -> None:
        """Send a signal to the manager, or to the worker `rank`."""
        self._send("signal", rank, number)
        if number == signal.SIGKILL and self._tunnel:
            self._tunnel.set_timeout(_ENDING_S)

    def rank_died(self, rank: int, node: int) -> None:
        """Tell the manager that a rank of the job has died."""
        self._send("died", rank, node)

    def request_races(self, timeout_s: float | None, then: Callable[[int, list[str]], None]) -> None:
        """Finish the job's race check; call `then` with its exit status and messages."""
        self._races_reported = then
        self._send("races", timeout_s)

    def request_diagnosis(self, blocked: list[int], then: Callable[[list[str]], None]) -> None:
        """Call `then` with the verdict of `dsm status` if all workers are among the `blocked` processes."""
        self._diagnosed = then
        self._send("explain", blocked)

    def answer(self, connection: int, line: bytes) -> None:
        """Answer a process that has called."""
        self._send("answer", connection, line.hex())

    def _ready(self, node: int, socket: str, join_token: str) -> None:
        self.node, self.socket, self.join_token = node, socket, join_token

    def _manager_ended(self, status: int, killed_by: int) -> None:
        self.status, self.killed_by = status, killed_by
        message = f"the manager on {self.name} ended with {self.describe_end()} before its workers did"
        if killed_by or self.node == 0:
            self._failed(self, message)
        else:
            self._loop.call_later(_CAUSE_S, lambda: self._failed(self, message))

    def _worker_ended(self, rank: int, status: int, killed_by: int) -> None:
        worker = self._workers.pop(rank)
        worker.status, worker.killed_by = status, killed_by
        worker.ended(worker)

    def _profiled(self, summary: str) -> None:
        self.profile = summary

    def _finished(self) -> None:
        self.is_finished = True

    def finish(self) -> None:
        """Stop the processes that the workers left behind; `is_finished` is True afterwards."""
        if self._tunnel and self.socket:
            self._tunnel.set_timeout(_ENDING_S)
            self._send("finish")
        else:
            self._close()

    def leave(self) -> None:
        """Shut down the manager and the agent; `is_closed` is True afterwards."""
        self._send("leave")

    def _ssh_ended(self, _: int) -> None:
        if self.ssh.has_ended():
            if self._tunnel:
                self._tunnel.receive()
                self._lose(f"the connection ended with {self.ssh.describe_end()}")
            else:
                self._login_failed(ssh.explain_exit(self.name, self.ssh.status))

    def _lose(self, reason: str) -> None:
        """Disconnect, which makes the agent kill the host's processes."""
        if self.is_closed:
            return
        self._close()
        for process in (self, *self._workers.values()):
            if process.status is None:
                process.status, process.cause = 1, f"the loss of host {self.name}"
        self._failed(self, f"{'lost' if self.socket else 'cannot start on'} host {self.name}: {reason}")
        for worker in self._workers.values():
            worker.ended(worker)

    def _close(self) -> None:
        if self.is_closed:
            return
        self.is_closed = self.is_finished = True
        if self._tunnel:
            self._tunnel.close()
        for fd in (self._read_fd, self._write_fd):
            self._loop.unwatch(fd)
            os.close(fd)
        self._loop.unwatch(self.ssh.pidfd)
        self.ssh.signal_group(signal.SIGKILL)
        self._errors.drain()
        self._errors.close()


class HostGroup:
    """The hosts of a job, each with one node.

    Parameters
    ----------
    loop, sink, failed, reported, secret
        See `dsm.launch.managers.ManagerGroup`.
    hosts
        Host name -> its ranks.
    exported
        Names of additional variables to set on the hosts.
    """

    def __init__(
        self,
        loop: Loop,
        sink: Sink,
        hosts: Mapping[str, range],
        exported: Sequence[str],
        failed: Callable[[RemoteNode | None, str], None],
        reported: Callable[[GroupConfigReport], None],
        secret: str | None,
    ) -> None:
        self._loop = loop
        self._sink = sink
        self._hosts = hosts
        self._failed = failed
        self._reported = reported
        self._secret = secret
        self._job = (
            os.getcwd(),
            ssh.forwarded_environment(exported),
            sum(map(len, hosts.values())),
            len(hosts),
        )
        self._nodes: list[RemoteNode] = []
        self._started = 0

    def __iter__(self) -> Iterator[RemoteNode]:
        """Iterate in node order once all nodes are ready."""
        return iter(sorted(self._nodes, key=lambda node: node.node))

    @property
    def pids(self) -> list[int]:
        """Process ids of the ssh clients."""
        return [node.ssh.pid for node in self._nodes]

    @property
    def is_starting(self) -> bool:
        """Whether a manager was started but is not ready.  Its agent reports if it stalls."""
        return not all(node.socket for node in self._nodes[: self._started])

    def start_first(self) -> None:
        """Log in to all hosts in parallel, and start node 0 on the first one."""
        for name, ranks in self._hosts.items():
            try:
                self._nodes.append(
                    RemoteNode(self._loop, self._sink, name, ranks, self._failed, self._reported)
                )
            except OSError as error:
                program = ssh.agent_command(name)[0]
                advice = "Raise `ulimit -n`" if error.errno == errno.EMFILE else "Check PATH and DSM_SSH"
                self._failed(None, f"cannot run {program} for host {name}: {error.strerror}. {advice}")
                return
        self._nodes[0].start(*self._job, self._secret, "")
        self._started = 1

    def start_others(self) -> None:
        """Start the other nodes, which join node 0.  Node 0 must be ready."""
        first, *others = self._nodes
        self._started = len(self._nodes)
        if not others:
            return
        from dsm.system.join_token import JoinToken  # jobs on one host start faster without msgspec

        join_token = JoinToken.decode(first.join_token)
        answers: list[list[str]] = []

        def reached(addresses: list[str]) -> None:
            answers.append(addresses)
            if len(answers) == len(others):
                shared = tuple(a for a in join_token.addresses if all(a in answer for answer in answers))
                self._publish_token(join_token.offering(shared or join_token.addresses).encode())

        if len(others) == 1 or len(join_token.addresses) == 1:
            self._publish_token(first.join_token)
        else:  # hosts that chose different networks might not reach each other
            for node in others:
                node.probe(join_token.addresses, reached)

    def _publish_token(self, join_token: str) -> None:
        for node in self._nodes[1:]:
            node.start(*self._job, None, join_token)

    def signal(self, number: int) -> None:
        """Send a signal to every manager."""
        for node in self._nodes:
            node.signal_group(number)

    def end(self) -> None:
        """Stop everything on all hosts."""
        for node in self._nodes:
            node.finish()
        self._loop.run_until(lambda: all(node.is_finished for node in self._nodes))
        for nodes in shutdown_order(self._nodes):
            self._leave(nodes)

    def _leave(self, nodes: Sequence[RemoteNode]) -> None:
        for node in nodes:
            node.leave()
        self._loop.run_until(lambda: all(node.is_closed for node in nodes))
        for node in nodes:
            node.ssh.reap()
