"""Real clusters on this machine, for tests and benchmarks.

A `Cluster` starts managers and workers, runs functions in the workers, and stops all its processes when it is
closed.  A worker calls ``function(node, *arguments)``, so it must be able to import the function.  Define
functions in a module, not in the main script::

    # steps.py
    def put(node, value):
        node.array("x", 10, "f8")[:] = value

    def total(node):
        return float(node.array("x", 10, "f8").sum())

    # test_steps.py
    with Cluster(nodes=2) as cluster:
        cluster.workers[0].call(steps.put, 2.0)
        assert cluster.workers[1].call(steps.total) == 20.0
"""

import contextlib
import os
import secrets
import signal
import socket
import subprocess
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from multiprocessing.connection import Connection
from multiprocessing.reduction import ForkingPickler
from typing import Any, Self

from dsm.base.parsers import is_on
from dsm.errors import DSMError, NodeLostError, PageTimeoutError, UsageError
from dsm.system.etcd.server import PrivateEtcd, provide_etcd
from dsm.system.processes.interpreter import module_command, search_path
from dsm.system.processes.manager_process import manager_command, manager_environment, wait_ready
from dsm.testing.network import Network
from dsm.testing.starting import Process, start

#: Timeout in seconds for starting a process, and the default timeout for calls.
DEFAULT_TIMEOUT_S = 60.0
#: How many seconds a process has to exit before it is killed.
_END_S = 5.0


class WorkerFailed(DSMError):
    """A function or its result could not be passed between this process and a worker."""


class Future:
    """The result of a function that runs in a worker."""

    def __init__(self, worker: Worker) -> None:
        self._worker = worker
        #: ``(True, result)`` or ``(False, exception)``; None while the function is running.
        self._answer: tuple[bool, Any] | None = None

    def result(self, timeout: float = DEFAULT_TIMEOUT_S) -> Any:
        """Wait until the function returns, and return its result.

        Raises
        ------
        Exception
            The function raised this exception.  The worker's traceback is attached as a note.
        PageTimeoutError
            The function did not return within `timeout` seconds.  You can call `result` again.
        NodeLostError
            The worker ended.
        """
        deadline = time.monotonic() + timeout
        while self._answer is None:
            self._worker._receive(max(0.0, deadline - time.monotonic()), timeout)
        good, value = self._answer
        if good:
            return value
        raise value


class Worker:
    """A worker process of a `Cluster`."""

    def __init__(
        self, address: str, rank: int, size: int, cpus: set[int] | None, host: Sequence[str] = ()
    ) -> None:
        ours, theirs = socket.socketpair()
        self._pipe = Connection(ours.detach())
        #: Pending calls, oldest first.  The first one completes when the worker has attached.
        self._attached = Future(self)
        self._unanswered = deque([self._attached])
        self.rank = rank
        environment = dict(os.environ, DSM_NODE=address, DSM_RANK=str(rank), DSM_SIZE=str(size))
        environment.pop("DSM_PRIVATE", None)  # it would override DSM_NODE
        environment["PYTHONPATH"] = search_path()
        self.process = start(
            [*host, *module_command("dsm.testing.serving", str(theirs.fileno()), str(os.getpid()))],
            env=environment,
            pass_fds=[theirs.fileno()],
        )
        theirs.close()
        if cpus is not None:
            os.sched_setaffinity(self.process.pid, cpus)

    @property
    def pid(self) -> int:
        """Process id."""
        return self.process.pid

    def start(self, function: Callable[..., Any], *arguments: Any) -> Future:
        """Queue ``function(node, *arguments)`` in the worker, which runs calls in order."""
        future = Future(self)
        with contextlib.suppress(ConnectionError):  # `Future.result` reports that the worker has exited
            self._pipe.send((function, arguments))
        self._unanswered.append(future)
        return future

    def call(self, function: Callable[..., Any], *arguments: Any, timeout: float = DEFAULT_TIMEOUT_S) -> Any:
        """Run ``function(node, *arguments)`` in the worker and return its result."""
        return self.start(function, *arguments).result(timeout)

    def kill(self, number: int = signal.SIGKILL) -> None:
        """Send a signal, by default SIGKILL."""
        os.kill(self.pid, number)

    def wait_attached(self, timeout: float = DEFAULT_TIMEOUT_S) -> None:
        """Wait until the worker has attached to its node; raise the error if it could not."""
        self._attached.result(timeout)

    def _receive(self, left: float, timeout: float) -> None:
        """Wait up to `left` seconds for the next answer.  `timeout` is only for the error message."""
        if not self._pipe.poll(left):
            raise PageTimeoutError(
                f"worker {self.rank} (process {self.pid}) did not return a result within {timeout:g} s. "
                "Wait for it again, or pass a longer timeout"
            )
        try:
            data = self._pipe.recv_bytes()
        except EOFError, ConnectionError:
            status = _wait(self.process)
            raise NodeLostError(f"worker {self.rank} (process {self.pid}) ended with {status}") from None
        future = self._unanswered.popleft()
        try:
            future._answer = ForkingPickler.loads(data)
        except Exception as error:
            future._answer = (
                False,
                WorkerFailed(f"cannot load the result of a worker: {error!r}"),
            )

    def _end(self) -> None:
        self._pipe.close()
        self.process.send_signal(signal.SIGCONT)
        _wait(self.process)


class ManagerProcess:
    """A manager process of a `Cluster`."""

    def __init__(
        self,
        secret: str,
        options: list[str],
        cpus: set[int] | None,
        host: Sequence[str] = (),
        settings: Mapping[str, str] = {},
    ) -> None:
        ready, theirs = os.pipe()
        guard, self._guard = os.pipe()
        descriptors = ["--ready-fd", str(theirs), "--guard-fd", str(guard)]
        self.process = start(
            [*host, *manager_command(), *options, *descriptors],
            env={**manager_environment(secret), **settings},
            pass_fds=[theirs, guard],
            own_group=True,
        )
        os.close(theirs)
        os.close(guard)
        try:
            self.node, self.socket, self.listen = wait_ready(ready, self.pid)
        except DSMError as error:
            self.end()
            raise type(error)(f"a manager did not start: {error}") from None
        finally:
            os.close(ready)
        if cpus is not None:
            os.sched_setaffinity(self.process.pid, cpus)

    @property
    def pid(self) -> int:
        """Process id."""
        return self.process.pid

    def end(self) -> None:
        """Ask the process to exit; kill it if it does not."""
        if self._guard >= 0:
            os.close(self._guard)
            self._guard = -1
        self.process.send_signal(signal.SIGCONT)
        _wait(self.process)


class Cluster:
    """Nodes and workers on this machine; a context manager.

    Parameters
    ----------
    nodes : int, default 1
        Number of nodes.
    workers : int, default 1
        Number of workers per node.  Ranks are assigned to nodes in order.
    cpus : set of int, optional
        Processors that the processes may use; default: all.
    network : Network, optional
        Separate hosts for the nodes, with links that can be cut; default: loopback.
    replicas : int, optional
        Number of backups, as in ``dsm run --replicas``.
    metadata : str, optional
        ``"embedded"``, ``"etcd"`` or etcd's URL, as in ``dsm run --metadata``; default: DSM_METADATA.
    memory : int or str, or a list of them, optional
        Memory limit of each node, as in ``dsm run --memory``; default: DSM_MEMORY.  A list has one limit for
        each node, and its last one also applies to nodes that are added later.
    spill : path, optional
        Directory for pages that do not fit in memory, as in ``dsm run --spill``; default: DSM_SPILL.
    tls : bool, optional
        Whether all links use TLS or none, as in ``dsm run --tls``; default: DSM_TLS.

    Attributes
    ----------
    workers : list of Worker
        The workers, indexed by rank.
    managers : list of ManagerProcess
        The managers, indexed by node number.
    etcd : PrivateEtcd or None
        With ``metadata="etcd"``, the cluster's own etcd, which has a `url` and a `pid`.
    """

    etcd: PrivateEtcd | None = None

    def __init__(
        self,
        nodes: int = 1,
        workers: int = 1,
        *,
        cpus: set[int] | None = None,
        network: Network | None = None,
        replicas: int | None = None,
        metadata: str | None = None,
        memory: int | str | Sequence[int | str] | None = None,
        spill: str | os.PathLike[str] | None = None,
        tls: bool | None = None,
    ) -> None:
        if nodes < 1 or workers < 0:
            raise UsageError(
                f"cannot start {nodes} nodes with {workers} workers each: pass nodes >= 1 and workers >= 0"
            )
        self.managers: list[ManagerProcess] = []
        self.workers: list[Worker] = []
        self._secret = secrets.token_hex(32)
        self._settings = {} if replicas is None else {"DSM_REPLICAS": str(replicas)}
        if spill is not None:
            self._settings["DSM_SPILL"] = os.fspath(spill)
        if tls is not None:
            self._settings["DSM_TLS"] = "on" if is_on(tls) else "off"
        self._memory = list(memory) if isinstance(memory, list | tuple) else [memory] * nodes
        if len(self._memory) != nodes:
            raise UsageError(
                f"memory has {len(self._memory)} limits for {nodes} nodes: pass one for each node"
            )
        self._size = nodes * workers
        self._cpus = cpus
        self._network = network
        self._settings["DSM_METADATA"] = metadata or os.environ.get("DSM_METADATA", "")
        self.etcd = provide_etcd(self._settings)
        try:
            for _ in range(nodes):
                self.add_node()
            for rank in range(self._size):
                node = rank // workers
                self.workers.append(
                    Worker(self.managers[node].socket, rank, self._size, cpus, self._host(node))
                )
            for worker in self.workers:
                worker.wait_attached()
        except BaseException:
            self.close()
            raise

    def add_node(self) -> ManagerProcess:
        """Start another node, without workers, and return its manager once it has joined."""
        node = len(self.managers)
        address = "127.0.0.1" if self._network is None else self._network.address(node)
        options = ["--listen", f"{address}:0", "--ranks", str(self._size)]
        if node:
            running = (each for each in self.managers if each.process.poll() is None)
            options += ["--join", next(running, self.managers[0]).listen]
        settings = dict(self._settings)
        if (memory := self._memory[min(node, len(self._memory) - 1)]) is not None:
            settings["DSM_MEMORY"] = str(memory)
        self.managers.append(ManagerProcess(self._secret, options, self._cpus, self._host(node), settings))
        return self.managers[-1]

    def _host(self, node: int) -> list[str]:
        return [] if self._network is None else self._network.command(node)

    def all(
        self, function: Callable[..., Any], *arguments: Any, timeout: float = DEFAULT_TIMEOUT_S
    ) -> list[Any]:
        """Run ``function(node, *arguments)`` in all workers at the same time; return the results by rank."""
        futures = [worker.start(function, *arguments) for worker in self.workers]
        return [future.result(timeout) for future in futures]

    def close(self) -> None:
        """Stop all workers and managers."""
        for worker in self.workers:
            worker._end()
        for manager in reversed(self.managers):
            manager.end()
        if self.etcd is not None:
            self.etcd.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _wait(process: Process) -> int:
    """Wait for a process and return its exit code; kill it if it does not exit in time."""
    try:
        return process.wait(_END_S)
    except subprocess.TimeoutExpired:
        process.kill()
        return process.wait()
