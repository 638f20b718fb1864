"""Uses the status of a cluster to find out which process is blocking each waiting thread.

`Blockers.of` has a rule for each kind of wait: pages, locks, barriers and so on.  `ClusterView` looks up
workers, objects and pages in the status and formats their names.  `dsm.diagnosis.chains` follows the
chains of blockers to their ends.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from dsm.base.text import join_numbers, seconds
from dsm.base.types import GROUP_PREFIX, JOB_BARRIER, is_call_barrier
from dsm.protocol.wire.monitoring.status import (
    STOPPED,
    ClusterStatus,
    NodeStatus,
    ObjectStatus,
    PartyStatus,
    RevocationStatus,
    SilentNode,
    WaitStatus,
    WorkerStatus,
)

#: Kinds of waits for pages.
PAGE_WAITS = frozenset({"read", "write", "prefetch", "pin"})
#: Descriptions of waits in which a thread is waiting for an operation to finish, not to acquire an object.
_OPERATIONS = {
    "unlock": "the release of lock",
    "reset": "the reset of barrier",
    "semaphore's release": "the release of semaphore",
    "event's state": "the state of event",
    "notification": "the notification of condition",
}


class WaitingThread(NamedTuple):
    """A thread of a worker, and what it waits for."""

    node: int
    worker: int
    wait: WaitStatus


class BlockingWorker(NamedTuple):
    """A worker that other threads wait for."""

    node: int
    worker: int


class BlockingManager(NamedTuple):
    """An unresponsive manager that threads are waiting for."""

    node: int


class MissingRank(NamedTuple):
    """A rank that threads are waiting for, but that has no attached worker."""

    rank: int


Culprit = BlockingWorker | BlockingManager | MissingRank


@dataclass
class Blocker:
    """A reason why a thread waits."""

    culprit: Culprit
    #: How the culprit is blocking the thread, as a verb phrase: ``has held lock 'best' for 41 s``.
    deed: str
    #: The culprit's own waiting threads; empty at the end of a chain.
    waits: list[WaitingThread] = field(default_factory=list)


class ClusterView:
    """Indexes the status of a cluster, and formats the names of its workers, objects and pages.

    Parameters
    ----------
    cluster
        The status that a manager reported.
    """

    def __init__(self, cluster: ClusterStatus) -> None:
        self.cluster = cluster
        self.nodes: dict[int, NodeStatus] = {node.node: node for node in cluster.nodes}
        self.silent: dict[int, SilentNode] = {node.node: node for node in cluster.silent}
        #: Workers by node and number.
        self.workers: dict[tuple[int, int], WorkerStatus] = {
            (node.node, worker.worker): worker for node in cluster.nodes for worker in node.workers
        }
        self.objects: dict[int, ObjectStatus] = {
            each.object: each for node in cluster.nodes for each in node.objects
        }
        self._regions = {
            it.region: it.name or it.created_at or None for node in cluster.nodes[::-1] for it in node.regions
        }

    def waiting_threads(self, min_s: float) -> list[WaitingThread]:
        """Return the threads that have waited for at least `min_s` seconds, and are not just idle."""
        return [
            WaitingThread(node, number, wait)
            for (node, number), worker in self.workers.items()
            for wait in worker.waits
            if wait.since_s >= min_s and wait.kind != "idle"
        ]

    def not_arrived(self, barrier: ObjectStatus) -> list[tuple[int, int]]:
        """Return (node, worker number) for each worker that has no thread waiting at `barrier`."""
        arrived = {(party.node, party.worker) for party in barrier.waiting}
        return [each for each in self.workers if each not in arrived]

    def worker_name(self, node: int, number: int) -> str:
        """Return ``rank 2 (pid 4711, node 1)``."""
        worker = self.workers.get((node, number))
        if worker is None:
            return f"worker {number} of node {node}"
        who = f"rank {worker.rank}" if worker.rank >= 0 else "a worker"
        return f"{who} (pid {worker.pid}, node {node})"

    def rank(self, thread: WaitingThread) -> int:
        """Return the rank of a thread's worker."""
        return self.workers[thread.node, thread.worker].rank

    def are_waiting(self, threads: Iterable[WaitingThread]) -> str:
        """Return ``rank 0 is waiting`` or ``ranks 0 and 2 are waiting``."""
        ranks = {self.rank(thread) for thread in threads}
        return (
            f"rank {min(ranks)} is waiting" if len(ranks) == 1 else f"ranks {join_numbers(ranks)} are waiting"
        )

    def object_name(self, wait: WaitStatus) -> str:
        """Return the name of the object that a thread is waiting for."""
        known = self.objects.get(wait.object)
        return wait.name or (known.name if known else f"number {wait.object}")

    def target(self, wait: WaitStatus) -> str:
        """Return what a thread waits for: ``lock 'best'``, ``page 3 of region 'grid'``."""
        if wait.kind in PAGE_WAITS:
            pages = self.pages(wait.object, wait.page, wait.count)
            if wait.kind == "read":
                return pages
            return {"write": f"{pages} for writing", "prefetch": f"a prefetch of {pages}"}.get(
                wait.kind, f"a pin on {pages}"
            )
        if wait.kind == "barrier" and self.object_name(wait) == JOB_BARRIER:
            return "the job's barrier"
        if wait.kind == "barrier" and is_call_barrier(self.object_name(wait)):
            return "the end of the parallel call"
        if wait.kind == "barrier" and self.object_name(wait).startswith(GROUP_PREFIX):
            return "a group's barrier"
        if wait.kind in ("open", "destroy"):
            operation = "opening" if wait.kind == "open" else "destroying"
            return f"{operation} region {wait.object or repr(wait.name)}"
        return f"{_OPERATIONS.get(wait.kind, wait.kind)} {self.object_name(wait)!r}"

    def pages(self, region: int, page: int, count: int) -> str:
        """Return ``page 3 of region 'grid'`` or ``pages 4 to 5 of region 'grid'``."""
        name = self._regions.get(region)
        pages = f"page {page}" if count == 1 else f"pages {page} to {page + count - 1}"
        return f"{pages} of region {repr(name) if name is not None else region}"


class Blockers:
    """Finds out what is blocking each waiting thread in a `ClusterView`.

    Parameters
    ----------
    view
        The status of the cluster.
    threads
        The waiting threads that a chain of blockers may lead to.
    """

    def __init__(self, view: ClusterView, threads: Sequence[WaitingThread]) -> None:
        self._view = view
        self._threads = threads
        self._by_kind = {
            "lock": self._lock,
            "rwlock": self._holders,
            "barrier": self._barrier,
            "semaphore": self._semaphore,
        }

    def of(self, thread: WaitingThread) -> list[Blocker]:
        """Return the reasons why a thread is waiting, or an empty list if they are unknown."""
        wait = thread.wait
        if wait.kind in PAGE_WAITS:
            return _distinct(self._page(thread))
        if wait.fenced:
            return _distinct(self._fence(self._view.nodes[thread.node]))
        if wait.kind in ("open", "destroy"):
            return _distinct(self._region_change(thread))
        known = self._view.objects.get(wait.object)
        if known is None or known.kind != wait.kind:
            deed = f"is the home of {self._view.target(wait)}"
            return [Blocker(BlockingManager(node), deed) for node in wait.asked if node in self._view.silent]
        if known.kind == "condition":
            return self._condition(thread, known)
        rule = self._by_kind.get(known.kind)
        return _distinct(rule(known)) if rule else []

    # -- locks, barriers and other objects

    def _lock(self, lock: ObjectStatus) -> Iterator[Blocker]:
        if lock.holder is not None or lock.lent < 0:
            yield from self._holders(lock)
        elif lock.lent in self._view.silent:
            yield Blocker(BlockingManager(lock.lent), f"has to return lock {lock.name!r}")
        elif lock.lent in self._view.nodes:
            # The borrowing node is responding, so it will return the lock once its release fence ends.
            yield from self._fence(self._view.nodes[lock.lent])

    def _holders(self, lock: ObjectStatus) -> Iterator[Blocker]:
        """Yield the holder of a lock, or all readers of a rwlock."""
        for holder in (lock.holder,) if lock.holder is not None else lock.holders:
            node = self._view.nodes.get(holder.node)
            if node and node.fencing and lock.object in node.fencing.released:
                yield from self._fence(node)
                continue
            how = " for reading" if lock.holder is None else ""
            deed = f"has held {lock.kind} {lock.name!r}{how} for {seconds(holder.since_s)}"
            yield self._worker(holder.node, holder.worker, deed, self._waits_of_owner(holder))

    def _barrier(self, barrier: ObjectStatus) -> Iterator[Blocker]:
        missing = barrier.value - len(barrier.waiting)
        candidates = self._view.not_arrived(barrier)
        if len(candidates) > missing:
            return  # the status does not show which of these workers use the barrier
        name = "the job's barrier" if barrier.name == JOB_BARRIER else f"barrier {barrier.name!r}"
        name = "its group's barrier" if barrier.name.startswith(GROUP_PREFIX) else name
        name = "the end of the parallel call" if is_call_barrier(barrier.name) else name
        first = max((party.since_s for party in barrier.waiting), default=0.0)
        arrived = f"{len(barrier.waiting)} of {barrier.value} have arrived, the first {seconds(first)} ago"
        deed = f"has not reached {name} ({arrived})"
        for node, number in candidates:
            yield self._worker(node, number, deed, self._waits_of_main_thread(node, number))
        if barrier.name != JOB_BARRIER or len(candidates) == missing:
            return
        if self._view.silent:
            for node in self._view.silent:
                yield Blocker(BlockingManager(node), f"may have the workers that have not reached {name}")
            return
        attached = {worker.rank for worker in self._view.workers.values()}
        for rank in range(barrier.value):
            if rank not in attached:
                yield Blocker(MissingRank(rank), deed)

    def _semaphore(self, semaphore: ObjectStatus) -> Iterator[Blocker]:
        """Yield the workers that hold units of a bounded semaphore; any of them could end the wait."""
        deed = f"holds units of semaphore {semaphore.name!r}"
        holders = [(holder.node, holder.worker) for holder in semaphore.holders]
        for node, number in holders:
            if len(holders) == 1:
                yield self._worker(node, number, deed, self._waits_of_main_thread(node, number))
            elif not self._waits_of_worker(node, number):
                yield self._worker(node, number, deed, [])

    def _condition(self, thread: WaitingThread, condition: ObjectStatus) -> list[Blocker]:
        """Return the holder of the lock that a notified thread waits for."""
        key = (thread.node, thread.worker, thread.wait.token)
        lock = self._view.objects.get(condition.value)
        if lock is None or any((each.node, each.worker, each.token) == key for each in condition.waiting):
            return []  # it is unknown which thread will notify it
        return _distinct(self._holders(lock))

    # -- memory

    def _fence(self, node: NodeStatus) -> Iterator[Blocker]:
        """Yield the blockers of a node's release or acquire fence."""
        fencing = node.fencing
        if fencing is None:
            return
        for other in fencing.nodes:
            if other in self._view.silent:
                yield Blocker(BlockingManager(other), f"has not acknowledged the writes of node {node.node}")

    def _region_change(self, thread: WaitingThread) -> Iterator[Blocker]:
        """Yield what delays opening or destroying a region: unresponsive nodes, or the region's creator."""
        wait = thread.wait
        for node in self._view.silent:
            yield Blocker(BlockingManager(node), f"must confirm {self._view.target(wait)}")
        for part in self._view.cluster.nodes:
            for each in part.unready:
                if (each.node, each.worker) == (thread.node, thread.worker):
                    continue  # the creator itself waits for the other nodes
                if each.worker >= 0 and (each.region == wait.object or each.name == wait.name is not None):
                    name = repr(each.name) if each.name is not None else each.region
                    deed = f"has created region {name} but not filled it yet"
                    waits = self._waits_of_main_thread(each.node, each.worker)
                    yield self._worker(each.node, each.worker, deed, waits)

    def _page(self, thread: WaitingThread) -> Iterator[Blocker]:
        wait = thread.wait
        low, high = wait.page, wait.page + wait.count
        target = self._view.target(wait)
        for node in wait.asked:
            if node in self._view.silent:
                yield Blocker(BlockingManager(node), f"was asked for {target}")
        for part in self._view.cluster.nodes:
            for each in part.transactions:
                concerned = thread.node == each.requester or thread.node in each.queue
                if each.region == wait.object and concerned and _overlap(each.page, each.count, low, high):
                    for node in each.missing:
                        if node in self._view.silent:
                            yield Blocker(BlockingManager(node), f"has to send or invalidate {target}")
            for revocation in part.demands:
                if revocation.region == wait.object and _overlap(
                    revocation.page, revocation.count, low, high
                ):
                    yield from self._revocation(part, revocation)

    def _revocation(self, node: NodeStatus, wanted: RevocationStatus) -> Iterator[Blocker]:
        """Yield what keeps a node from invalidating pages: workers that still map them, or pins."""
        for number in wanted.workers:
            pages = self._view.pages(wanted.region, wanted.page, wanted.count)
            yield self._worker(node.node, number, f"has not unmapped {pages}", [])
        if wanted.workers:
            return
        for pin in node.pins:
            if pin.region != wanted.region or not (wanted.write or pin.write):
                continue
            if not _overlap(pin.page, pin.count, wanted.page, wanted.page + wanted.count):
                continue
            pages = self._view.pages(pin.region, pin.page, pin.count)
            if pin.granted:
                waits = self._waits_of_main_thread(node.node, pin.worker)
                deed = f"has pinned {pages} for {seconds(pin.since_s)}"
            else:
                waits = [t for t in self._waits_of_worker(node.node, pin.worker) if t.wait.kind == "pin"]
                deed = f"is waiting for a pin and already holds {pages} for it"
            yield self._worker(node.node, pin.worker, deed, waits)

    # -- what the blocking workers wait for

    def _worker(self, node: int, number: int, deed: str, waits: list[WaitingThread]) -> Blocker:
        """Return a worker as a blocker; a stopped worker ends the chain even if it is also waiting."""
        worker = self._view.workers.get((node, number))
        if worker is None and node in self._view.silent:
            return Blocker(BlockingManager(node), f"has a worker that {deed}")
        stopped = worker is None or worker.state in STOPPED
        return Blocker(BlockingWorker(node, number), deed, [] if stopped else waits)

    def _waits_of_worker(self, node: int, number: int) -> list[WaitingThread]:
        return [thread for thread in self._threads if (thread.node, thread.worker) == (node, number)]

    def _waits_of_owner(self, party: PartyStatus) -> list[WaitingThread]:
        """Return the waits with the holder's token, or if there are none, its worker's page waits."""
        waits = self._waits_of_worker(party.node, party.worker)
        return [t for t in waits if t.wait.token == party.token] or [t for t in waits if not t.wait.token]

    def _waits_of_main_thread(self, node: int, number: int) -> list[WaitingThread]:
        """Return the waits of a worker's main thread.  Used when the responsible thread is unknown."""
        worker = self._view.workers.get((node, number))
        return [t for t in self._waits_of_worker(node, number) if worker and t.wait.thread == worker.pid]


def _distinct(blockers: Iterable[Blocker]) -> list[Blocker]:
    """Remove duplicates: blockers with the same `culprit` and `deed`."""
    return list({(blocker.culprit, blocker.deed): blocker for blocker in blockers}.values())


def _overlap(page: int, count: int, low: int, high: int) -> bool:
    return page < high and low < page + count
