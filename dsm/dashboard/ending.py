"""Finds out how a job has ended.  Its nodes cannot be asked afterwards, so a request waits at each one."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterable

from dsm.base.text import join_numbers
from dsm.errors import DSMError
from dsm.inspection import ManagerConnection
from dsm.protocol.wire.monitoring.observation import AwaitEnd, Ended

#: A manager answers before it closes its socket, so this only covers the scheduling of a thread.
_ANSWER_S = 2.0


class EndWatch:
    """Waits for `Ended` from each of one cluster's managers on this machine."""

    def __init__(self) -> None:
        self._threads: dict[int, threading.Thread] = {}
        self._answers: dict[int, Ended] = {}

    def watch(self, sockets: Iterable[tuple[int, str]]) -> None:
        """Take nodes with their local sockets.  Those of other hosts are left out."""
        for node, name in sockets:
            if node not in self._threads:
                with contextlib.suppress(OSError, DSMError):
                    manager = ManagerConnection(name)
                    self._threads[node] = threading.Thread(
                        target=self._wait, args=(node, manager), daemon=True
                    )
                    self._threads[node].start()

    def _wait(self, node: int, manager: ManagerConnection) -> None:
        with manager, contextlib.suppress(OSError, DSMError):
            manager.wait_without_limit()
            if isinstance(answer := manager.call(AwaitEnd()), Ended):
                self._answers[node] = answer

    def outcome(self) -> tuple[bool, str]:
        """Return whether the job has failed, and a sentence about its end."""
        for thread in self._threads.values():
            thread.join(_ANSWER_S)
        failures = {rank: at for it in self._answers.values() for rank, at in it.failures.items()}
        if killed := self._threads.keys() - self._answers.keys():
            return True, f"Node {join_numbers(killed)} was killed, or has crashed."
        if failures:
            first = min(failures, key=failures.__getitem__)
            return True, f"Rank {first} was the first to raise an error or be killed."
        if running := {rank for it in self._answers.values() for rank in it.running}:
            return True, f"The nodes were stopped while rank {min(running)} was running."
        return False, "Its ranks on this machine have exited normally." if self._answers else ""
