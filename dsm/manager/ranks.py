"""The coordinator's list of the cluster's workers and their ranks.

Under `dsm run`, the number of ranks is fixed.  Job-wide barriers must know which ranks have no
process, or they would wait for those ranks forever.  Nodes that were started by hand serve one program after
another, so ranks start from 0 again once no worker is left.
"""

from __future__ import annotations

from collections.abc import Callable

from dsm.manager.leaseservers import WorkerId
from dsm.manager.metadata.store import MetadataStore
from dsm.manager.rpc import Announcer
from dsm.wire import membership as meta
from dsm.wire.membership import MetaKind


class JobRanks:
    """The ranks of a job, and the workers that hold them.

    Parameters
    ----------
    store
        Chooses the ranks.
    announcer
        Sends the missing ranks to all nodes.
    count
        Number of ranks in the job; 0 without a launcher.
    """

    def __init__(self, store: MetadataStore, announcer: Announcer, count: int) -> None:
        self._store = store
        self._announcer = announcer
        self._count = count
        self._holders = store.records("rank-holders", dict[int, WorkerId])
        #: All attached workers, with and without a rank of their own.
        self.workers = store.records("workers", dict[WorkerId, bool])
        #: Rank whose process has exited -> the node on which it ran.
        self.missing = store.records("missing-ranks", dict[int, int])

    def take(
        self, wanted: int | None, worker: WorkerId, forked: bool, answer: Callable[[meta.RankTaken], None]
    ) -> None:
        """Give a new worker its rank; answer once every node knows that the rank has a process.

        Parameters
        ----------
        wanted
            The rank that the launcher chose, or None for the lowest free rank.
        worker
            The new worker.
        forked
            True if the worker was forked, so that its parent holds the rank.
        answer
            Receives the rank and the size of the job.
        """
        if not self.workers and not self._count:
            self._store.forget_ranks()
        rank, size = self._store.take_rank(wanted)
        self.workers[worker] = True
        if rank < self._count and not forked and (rank not in self._holders or rank in self.missing):
            self._holders[rank] = worker
            if self.missing.pop(rank, None) is not None:
                self.announce(lambda: answer(meta.RankTaken(rank, size)))
                return
        answer(meta.RankTaken(rank, size))

    def release(self, worker: WorkerId) -> None:
        """Announce that the rank of a worker is missing, although the worker is still attached."""
        for rank, holder in self._holders.items():
            if holder == worker:
                self.missing[rank] = worker[0]
                self.announce(lambda: None)
                return

    def reserve(self, rank: int, worker: WorkerId) -> None:
        """If `worker` holds `rank`, keep the rank for a later process, which barriers will wait for."""
        if self._holders.get(rank) == worker:
            del self._holders[rank]
            if self.missing.pop(rank, None) is not None:
                self.announce(lambda: None)

    def cancel_reservation(self, rank: int, node: int) -> None:
        """Announce that `rank` is missing, unless a worker holds it."""
        if rank < self._count and rank not in self._holders:
            self.missing[rank] = node
            self.announce(lambda: None)

    def remove_workers(self, lost: Callable[[WorkerId], bool]) -> None:
        """Remove workers that have exited, and announce that their ranks are missing."""
        for worker in list(filter(lost, self.workers)):
            del self.workers[worker]
        ranks = [rank for rank, holder in self._holders.items() if lost(holder)]
        for rank in ranks:
            self.missing[rank], _ = self._holders.pop(rank)
        if ranks:
            self.announce(lambda: None)

    def announce(self, done: Callable[[], None]) -> None:
        """Send the missing ranks to all nodes, and call `done` when they have acknowledged them."""
        self._announcer.announce(MetaKind.RANKS, done, meta.Ranks(dict(self.missing)))
