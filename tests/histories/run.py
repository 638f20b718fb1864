"""Records the history of eight processes on three nodes, while processes and managers are killed and stopped.

Each node has a lease server for the remote clients.  A killed process is replaced.  The manager of the last
node is killed once, and the run ends by killing the first manager, which must end every waiting call.

A run with a takeover uses etcd and one replica.  It kills the first node, which has the store, instead of the
last, and the processes of the other nodes must not notice.
"""

from __future__ import annotations

import contextlib
import os
import signal
import time
from pathlib import Path
from random import Random
from unittest import mock

import dsm
from dsm.base.limits import COPY_EXPIRY_S
from dsm.system.processes.interpreter import module_command, search_path
from dsm.testing.cluster import Cluster
from dsm.testing.starting import ForkServer, start
from helpers.companies import wait_protected
from helpers.waiting import wait_until
from histories.checker import PageOperation
from histories.workload import PAGES, TABLES, read_journal

#: The kind and the node of each process.
PLACES = (
    ("worker", 0), ("worker", 1), ("worker", 1), ("worker", 2),
    ("blocking", 0), ("blocking", 2), ("asyncio", 0), ("asyncio", 1),
)  # fmt: skip
#: How much every journal must grow between two failures.
_PROGRESS_BYTES = 10_000
_PATIENCE_S = 60
_servers: list[dsm.Server] = []


def serve(node: dsm.Node) -> str:
    """Create the tables, start a lease server, and return its address."""
    for name, length in TABLES.items():
        node.pages(name, PAGES // len(TABLES), length)
    _servers.append(dsm.Server(size="1M", node=node).__enter__())
    return _servers[-1].address


class WorkloadProcess:
    """A process that runs `histories.workload`."""

    def __init__(self, kind: str, node: int, manager: str, server: str, journal: Path) -> None:
        self.kind, self.node, self.journal = kind, node, journal
        journal.touch()
        self.process = start(
            module_command("histories.workload", kind, server, str(journal), str(os.getpid())),
            env=dict(os.environ, DSM_NODE=manager, PYTHONPATH=search_path()),
            pass_fds=[],
        )

    def progress(self) -> int:
        assert self.process.poll() is None, f"the {self.kind} process of {self.journal} has ended"
        return self.journal.stat().st_size

    def expect_end(self, status: int) -> None:
        actual = self.process.wait(_PATIENCE_S)
        assert actual == status, f"the {self.kind} process of {self.journal} ended with {actual}"

    def close(self) -> None:
        if self.process.poll() is None:
            self.process.kill()
            self.process.wait()


class HistoryRun:
    """The processes of one history.  `stack` ends them."""

    def __init__(self, seed: int, folder: Path, stack: contextlib.ExitStack, takeover: bool) -> None:
        self._random, self._folder, self._stack = Random(seed), folder, stack
        stack.enter_context(ForkServer(["histories.workload"]))
        options = {"replicas": 1, "metadata": "etcd"} if takeover else {}
        with mock.patch.dict(os.environ, DSM_FAILURE_TIMEOUT="0"):  # stopped managers must stay members
            cluster = stack.enter_context(Cluster(nodes=3, **options))
        if takeover:
            wait_protected(cluster)
        self._victim = 0 if takeover else 2
        self._managers, self._hosts = list(cluster.managers), cluster.workers
        self._sockets = [each.socket for each in cluster.managers]
        self._servers = cluster.all(serve)
        self.journals: list[Path] = []
        self._running: list[WorkloadProcess] = []
        for place in PLACES:
            self._start(*place)

    def run(self, events: int) -> None:
        kinds = self._kill_processes, self._stop_process, self._stop_manager, self._stop_server
        plan = [self._kill_node, *(kinds[number % len(kinds)] for number in range(events - 1))]
        self._random.shuffle(plan)
        for event in plan:
            self._await_progress()
            event()
        self._await_progress()
        for manager in self._managers if self._victim == 0 else self._managers[:1]:
            manager.process.kill()
        for each in self._running:
            each.expect_end(0)

    def _start(self, kind: str, node: int) -> None:
        self.journals.append(self._folder / f"{len(self.journals)}.journal")
        new = WorkloadProcess(kind, node, self._sockets[node], self._servers[node], self.journals[-1])
        self._stack.callback(new.close)
        self._running.append(new)

    def _replace(self, ending: list[WorkloadProcess], status: int) -> None:
        for each in ending:
            each.expect_end(status)
            self._running.remove(each)
            self._start(each.kind, each.node if each.node in [it.node for it in self._managers] else 1)

    def _await_progress(self) -> None:
        goals = {each: each.progress() + _PROGRESS_BYTES for each in self._running}
        wait_until(
            lambda: all(each.progress() >= goal for each, goal in goals.items()),
            _PATIENCE_S,
            "every process completes more operations",
        )

    def _kill_processes(self) -> None:
        victims = self._random.sample(self._running, self._random.randint(1, 3))
        for each in victims:
            each.process.kill()
        self._replace(victims, -signal.SIGKILL)

    def _kill_node(self) -> None:
        self._managers.pop(self._victim).process.kill()
        self._replace([each for each in self._running if each.node == self._victim], 0)

    def _stop_process(self) -> None:
        self._stop(self._random.choice(self._running).process.pid)

    def _stop_manager(self) -> None:
        self._stop(self._random.choice([self._managers[0], *self._managers]).pid)

    def _stop_server(self) -> None:
        self._stop(self._hosts[1].pid)  # it relays the connections of its clients

    def _stop(self, pid: int) -> None:
        """Stop a process, often until its locks and copies have expired.  Others may die meanwhile."""
        os.kill(pid, signal.SIGSTOP)
        try:
            time.sleep(self._random.uniform(0.2, 2) * COPY_EXPIRY_S)
            if self._random.random() < 0.2:
                self._kill_processes()
        finally:
            if pid in [each.process.pid for each in (*self._running, *self._managers, *self._hosts)]:
                os.kill(pid, signal.SIGCONT)


def record_history(seed: int, events: int, folder: Path, takeover: bool = False) -> list[PageOperation]:
    """Run a cluster through `events` failures, with its journals in `folder`; return all operations."""
    with contextlib.ExitStack() as stack:
        run = HistoryRun(seed, folder, stack, takeover)
        run.run(events)
    return [step for journal in run.journals for step in read_journal(journal)]
