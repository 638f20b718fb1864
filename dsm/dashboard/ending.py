"""Finds out how a job has ended.  Its nodes cannot be asked afterwards, so a request waits at each one."""

import contextlib
import threading
import time
from collections.abc import Collection, Sequence
from typing import NamedTuple

from dsm.base.text import join_numbers
from dsm.errors import DSMError
from dsm.inspection import ManagerConnection
from dsm.protocol.wire.monitoring.observation import AwaitEnd, Ended
from dsm.protocol.wire.monitoring.status import NodeStatus

#: A manager answers before it closes its socket, so this only covers the scheduling of a thread.
_ANSWER_S = 2.0


class Outcome(NamedTuple):
    """How a job has ended.  `text` is empty if that is unknown."""

    text: str
    has_failed: bool = True
    killed_nodes: Collection[int] = ()


class EndWatch:
    """Waits for `Ended` from each of one cluster's managers on this machine."""

    def __init__(self) -> None:
        self._threads: dict[int, threading.Thread] = {}
        self._answers: dict[int, Ended] = {}
        self._has_remote_nodes = False

    def watch(self, nodes: Sequence[NodeStatus]) -> None:
        """Take the live nodes.  Connect again to one that has dropped the request."""
        for node in nodes:
            if node.node not in self._threads or not self._threads[node.node].is_alive():
                with contextlib.suppress(OSError, DSMError):
                    self._begin(node)
        self._has_remote_nodes = any(it.node not in self._threads for it in nodes)

    def _begin(self, node: NodeStatus) -> None:
        manager = ManagerConnection(node.socket)
        if manager.pid != node.pid:  # the node is on another host, and a local one has its socket's name
            return manager.close()
        self._threads[node.node] = threading.Thread(target=self._wait, args=(node.node, manager), daemon=True)
        self._threads[node.node].start()

    def _wait(self, node: int, manager: ManagerConnection) -> None:
        with manager, contextlib.suppress(OSError, DSMError):
            manager.wait_without_limit()
            if isinstance(answer := manager.call(AwaitEnd()), Ended):
                self._answers[node] = answer

    def outcome(self) -> Outcome:
        """Return how the job has ended, once its nodes are gone."""
        deadline = time.monotonic() + _ANSWER_S
        for thread in self._threads.values():
            thread.join(max(0, deadline - time.monotonic()))
        failures = {rank: at for it in self._answers.values() for rank, at in it.failures.items()}
        if killed := self._threads.keys() - self._answers.keys():
            which = f"Node {min(killed)} was" if len(killed) == 1 else f"Nodes {join_numbers(killed)} were"
            return Outcome(f"{which} killed, or crashed.", killed_nodes=killed)
        if failures:
            first = min(failures, key=failures.__getitem__)
            return Outcome(f"Rank {first} was the first to raise an error or be killed.")
        if running := {rank for it in self._answers.values() for rank in it.running}:
            return Outcome(f"The nodes were stopped while rank {min(running)} was running.")
        is_known = self._answers and not self._has_remote_nodes
        return Outcome(
            "No rank was killed, or had an uncaught exception." if is_known else "", has_failed=False
        )
