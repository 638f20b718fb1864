"""The coordinator's list of the cluster's workers and their ranks.

Under `dsm run`, the number of ranks is fixed.  Job-wide barriers must know which ranks have no
process, or they would wait for those ranks forever.  Nodes that were started by hand serve one program after
another, so ranks start from 0 again once no worker is left.  There, only workers with DSM_RANK hold a rank,
and a new job begins when one of them attaches while no rank is held.
"""

from collections.abc import Callable

from dsm.base.limits import MAX_REPLICATED_NODES
from dsm.manager.coordinator.interface import WorkerId
from dsm.manager.metadata.embedded import MetadataStore
from dsm.manager.peers.rpc import Announcer
from dsm.protocol.wire import membership as meta
from dsm.protocol.wire.membership import MetaKind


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
        #: Missing rank -> whether its program ended normally, on a node that is still alive.
        self._finished = store.records("finished-ranks", dict[int, bool])
        #: Rank -> the node of its latest holder, or of its process if it has not attached.
        self._nodes = store.records("rank-nodes", dict[int, int])
        #: In a large cluster: the one missing rank in the latest announcement.
        self._announced: int | None = None

    def dead(self) -> tuple[int, ...]:
        """Return the ranks whose process or node has died."""
        return tuple(rank for rank in self.missing if not self._finished.get(rank))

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
        is_of_job = rank < self._count if self._count else wanted is not None
        if is_of_job and not forked and (rank not in self._holders or rank in self.missing):
            is_new_job = not self._count and not self._holders
            self._holders[rank], self._nodes[rank] = worker, worker[0]
            present = [each for each in self.missing if is_new_job or each == rank]
            for each in present:
                del self.missing[each]
            if present:
                self.announce(lambda: answer(meta.RankTaken(rank, size)))
                return
        answer(meta.RankTaken(rank, size, wanted is not None and self._holders.get(rank) != worker))

    def release(self, worker: WorkerId, finished: bool) -> None:
        """Announce that the rank of a worker is missing, although the worker is still attached."""
        for rank, holder in self._holders.items():
            if holder == worker:
                self.missing[rank], self._finished[rank] = worker[0], finished
                self.announce(lambda: None)
                return

    def reserve(self, rank: int, worker: WorkerId) -> None:
        """If `worker` holds `rank`, keep the rank for a later process, which barriers will wait for."""
        if self._holders.get(rank) == worker:
            del self._holders[rank]
            if self.missing.pop(rank, None) is not None:
                self.announce(lambda: None)

    def reserve_all(self, ranks: list[int], done: Callable[[], None]) -> None:
        """Keep `ranks` for later processes, and call `done` once every node knows."""
        for rank in ranks:
            self._holders.pop(rank, None)
            self.missing.pop(rank, None)
        if ranks:
            self.announce(done)
        else:
            done()

    def place(self, ranks: tuple[int, ...], node: int) -> None:
        """Record where `ranks` run, so that they are lost with `node` even if they have not attached."""
        for rank in ranks:
            if rank < self._count and rank not in self._nodes:
                self._nodes[rank] = node

    def cancel_reservation(self, rank: int, node: int, finished: bool = True) -> None:
        """Announce that `rank` is missing, unless a worker holds it."""
        if rank < self._count and rank not in self._holders:
            self.missing[rank], self._finished[rank] = node, finished
            self.announce(lambda: None)

    def remove_node(self, node: int) -> None:
        """Remove a dead node's workers.  Its finished ranks may have lost writes, so they count as dead."""
        for rank, where in self._nodes.items():
            if where == node and rank not in self.missing:
                self.cancel_reservation(rank, node, finished=False)
        exited = [rank for rank, where in self.missing.items() if where == node]
        for rank in exited:
            self._finished[rank] = False
        if exited and not self._count:  # they may have exited before the cluster had replicas
            self.announce(lambda: None)
        self.remove_workers(lambda worker: worker[0] == node, False)

    def remove_workers(self, lost: Callable[[WorkerId], bool], finished: bool) -> None:
        """Remove workers that have exited, and announce that their ranks are missing."""
        for worker in list(filter(lost, self.workers)):
            del self.workers[worker]
        ranks = [rank for rank, holder in self._holders.items() if lost(holder)]
        for rank in ranks:
            self.missing[rank], _ = self._holders.pop(rank)
            self._finished[rank] = finished
        if ranks:
            self.announce(lambda: None)

    def announce(self, done: Callable[[], None]) -> None:
        """Send the missing ranks to all nodes, and call `done` when they have acknowledged them.

        Only replicas need the whole list, because one missing rank is enough to break a barrier.  A cluster
        that is too large for replicas hears of just one, or every exit would cost a message to every node.
        """
        if self._announced in self.missing or not (self._count or self._store.group_config().replicas):
            done()
            return
        missing, self._announced = dict(self.missing), None
        if missing and self._store.next_node() > MAX_REPLICATED_NODES:
            self._announced, node = missing.popitem()
            missing = {self._announced: node}
        self._announcer.announce(MetaKind.RANKS, done, meta.Ranks(missing))
