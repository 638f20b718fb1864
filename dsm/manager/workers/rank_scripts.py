"""Under mpirun, mpiexec or srun, keeps a rank reserved from one program to the next.

The process that the launcher starts for a rank may be a script that runs several programs in turn, or that
runs a helper before it attaches.  If such a program or helper exits normally, the rank does not count as
missing until the script has exited too.

A rank may also exit without ever attaching, even before its node starts.  Each node therefore reports once
which ranks it has, and the coordinator counts all others as missing.  If a process hides its variables, the
report waits until that process has attached or exited.
"""

import contextlib
import os
from dataclasses import dataclass
from functools import partial

from dsm.manager.peers.rpc import CoordinatorClient
from dsm.manager.workers.session import WorkerSession
from dsm.protocol.wire import membership as meta
from dsm.system.loop import Loop
from dsm.system.processes import proc

#: Seconds after which the launcher has surely started all ranks of this host.
_LAUNCH_S = 5.0


@dataclass(eq=False, repr=False)
class RankScripts:
    """Watches the scripts that a launcher started.  A script is watched once its descendant attaches."""

    _loop: Loop
    _client: CoordinatorClient
    _node: int
    _daemon: int
    #: The variable in which the launcher passes each process its rank.
    _variable: str
    _local_size: int

    def __post_init__(self) -> None:
        #: Rank -> process id of its running script.
        self._running: dict[int, int] = {}
        #: The ranks that have attached to this node at some time.
        self._seen: set[int] = set()
        #: The daemon's children from which these ranks have attached.
        self._identified: set[int] = set()
        self._loop.call_later(_LAUNCH_S, self._report_ranks)

    def add_worker(self, session: WorkerSession) -> None:
        """Watch the script that started a worker, if there is one."""
        rank = session.rank
        self._seen.add(rank)
        with contextlib.suppress(OSError):  # the rank then ends with its worker
            for task in (each.pid for each in proc.lineage(session.pid) if each.parent == self._daemon):
                self._identified.add(task)
                if task != session.pid and rank not in self._running and self._watch(rank, task):
                    self._running[rank] = task

    def remove_worker(self, session: WorkerSession) -> None:
        """Reserve the rank of a worker that has left normally, if its script is still running."""
        if session.left and session.rank in self._running:
            self._client.tell(session.worker, meta.ReserveRank(session.rank))

    def _report_ranks(self) -> None:
        ranks, local_size = set(self._seen), self._local_size
        with contextlib.suppress(OSError):  # without this report, barriers keep waiting
            tasks = self._tasks() if len(ranks) < local_size else {}
            if tasks is None:
                self._loop.call_later(_LAUNCH_S, self._report_ranks)
                return
            ranks |= {rank for rank in tasks.keys() - ranks if self._watch(rank, tasks[rank])}
            self._client.tell(-1, meta.HostReport("launched", local_size, tuple(ranks)))

    def _tasks(self) -> dict[int, int] | None:
        """Return the process of each running rank that has not attached; None if one hides its rank."""
        tasks = {}
        for task in proc.tasks(self._daemon, self._variable):
            if task.pid in self._identified:
                continue
            if (task.is_fork or task.is_hidden) and proc.is_alive(task.pid):
                return None
            if task.is_of_job and task.pid != os.getpid() and task.rank and task.rank.isdecimal():
                tasks[int(task.rank)] = task.pid
        return tasks

    def _watch(self, rank: int, pid: int) -> bool:
        return self._loop.watch_exit(pid, partial(self._exited, rank, pid))

    def _exited(self, rank: int, pid: int) -> None:
        if self._running.get(rank) == pid:
            del self._running[rank]
        self._client.tell(-1, meta.RankDied(rank, self._node, finished=True))
