"""Under mpirun, mpiexec or srun, keeps a rank reserved from one program to the next.

The process that the launcher starts for a rank may be a script that runs several programs in turn, or that
runs a helper before it attaches.  If such a program or helper exits normally, the rank does not count as
missing until the script has exited too.
"""

from __future__ import annotations

import contextlib
import os

from dsm import proc
from dsm.loop import Loop
from dsm.manager.rpc import CoordinatorClient
from dsm.manager.session import WorkerSession
from dsm.wire import membership as meta


class RankScripts:
    """Watches the scripts that a launcher started.  A script is watched once its descendant attaches."""

    def __init__(self, loop: Loop, client: CoordinatorClient, node: int, daemon: int) -> None:
        self._loop = loop
        self._client = client
        self._node = node
        self._daemon = daemon
        #: Rank -> pidfd of its running script.
        self._running: dict[int, int] = {}

    def add_worker(self, session: WorkerSession) -> None:
        """Watch the script that started a worker, if there is one."""
        rank = session.rank
        with contextlib.suppress(OSError):  # the rank then ends with its worker
            for ancestor in proc.lineage(session.pid)[1:]:
                if ancestor.parent == self._daemon and rank not in self._running:
                    self._running[rank] = os.pidfd_open(ancestor.pid)
                    self._loop.watch(self._running[rank], lambda _: self._exited(rank))

    def remove_worker(self, session: WorkerSession) -> None:
        """Reserve the rank of a worker that has left normally, if its script is still running."""
        if session.left and session.rank in self._running:
            self._client.ask(session.worker, meta.ReserveRank(session.rank), lambda _: None)

    def _exited(self, rank: int) -> None:
        pidfd = self._running.pop(rank)
        self._loop.unwatch(pidfd)
        os.close(pidfd)
        self._client.ask(-1, meta.RankDied(rank, self._node, finished=True), lambda _: None)
