"""Explains why a job is stuck by finding the process that each thread is ultimately waiting for.

Waiting threads and their blockers (`dsm.diagnosis.blockers`) form a graph.  A chain ends at a culprit: a
stopped process, a worker that is busy outside dsm, a manager that does not answer, or a rank without a
worker.  A chain that forms a cycle is a deadlock.  `diagnose` turns culprits and deadlocks into sentences.
"""

from collections.abc import Hashable, Mapping, Sequence

from dsm.base.text import join_numbers, join_words, seconds
from dsm.diagnosis.blockers import (
    Blockers,
    BlockingManager,
    BlockingWorker,
    ClusterView,
    Culprit,
    MissingRank,
    WaitingThread,
)
from dsm.protocol.wire.monitoring.status import STOPPED, ClusterStatus, WorkerStatus

#: Waits shorter than this are normal.
MIN_WAIT_S = 1.0
#: Explanations for waits that any thread could end, so that no culprit can be named.
_UNKNOWN = {
    "event": "no thread has set it",
    "condition": "no thread has notified it",
    "semaphore": "it has too few free units, and it is unknown which thread will release some",
}


def diagnose(cluster: ClusterStatus, min_wait_s: float = MIN_WAIT_S) -> list[str]:
    """Explain what keeps the threads of a cluster waiting.

    Parameters
    ----------
    cluster
        The status that a manager reported.
    min_wait_s
        Ignore threads that have waited for less than this many seconds.

    Returns
    -------
    list of str
        At least one sentence: an outage of etcd, deadlocks, culprits, then waits without a known cause.
    """
    outages = [
        f"Node {node.node} {node.etcd_trouble}. Changes of members and names wait until etcd answers."
        for node in cluster.nodes
        if node.etcd_trouble
    ]
    return outages[:1] + _Diagnosis(cluster, min_wait_s).sentences()


class _Diagnosis:
    """The graph of waiting threads in one status report."""

    def __init__(self, cluster: ClusterStatus, min_wait_s: float) -> None:
        self._view = ClusterView(cluster)
        self._threads = self._view.waiting_threads(min_wait_s)
        blockers = Blockers(self._view, self._threads)
        self._blockers = {thread: blockers.of(thread) for thread in self._threads}

    def sentences(self) -> list[str]:
        edges = {thread: [t for b in self._blockers[thread] for t in b.waits] for thread in self._threads}
        deadlocks = find_cycles(edges)
        deadlocked = {thread for cycle in deadlocks for thread in cycle}
        #: The blocked threads, grouped by culprit and then by `Blocker.deed`.
        culprits: dict[Culprit, dict[str, list[WaitingThread]]] = {}
        unexplained = []
        for thread, blockers in self._blockers.items():
            for blocker in blockers:
                if not blocker.waits:
                    culprits.setdefault(blocker.culprit, {}).setdefault(blocker.deed, []).append(thread)
            if not blockers and thread not in deadlocked:
                unexplained.append(thread)
        for node in self._view.silent:
            culprits.setdefault(BlockingManager(node), {})
        for (node, number), worker in self._view.workers.items():
            if worker.state in STOPPED:
                culprits.setdefault(BlockingWorker(node, number), {})
        order = {BlockingManager: 0, BlockingWorker: 1, MissingRank: 2}
        in_order = sorted(culprits, key=lambda each: (order[type(each)], each))
        return [
            *(self._deadlock(cycle) for cycle in deadlocks),
            *(self._culprit(culprit, culprits[culprit]) for culprit in in_order),
            *(self._unexplained(thread) for thread in unexplained),
        ] or [
            "nothing is stuck: no thread has waited in dsm for long, and no process is stopped. "
            "If the job is slow, `dsm run --profile DIR` shows where its time goes"
        ]

    def _culprit(self, culprit: Culprit, deeds: dict[str, list[WaitingThread]]) -> str:
        waiting = {thread for threads in deeds.values() for thread in threads}
        consequence = ""
        if waiting:
            consequence = f": {self._view.are_waiting(waiting)} for it"
            if behind := self._behind(waiting):
                consequence += f", and {self._view.are_waiting(behind)} for those"
        if isinstance(culprit, MissingRank):
            return (
                f"rank {culprit.rank} {join_words(list(deeds))}: no worker with that rank is attached (it "
                f"has ended or has not started yet){consequence}"
            )
        if isinstance(culprit, BlockingManager):
            silent = self._view.silent[culprit.node]
            if silent.pid and silent.state in STOPPED:
                name = f"node {culprit.node}'s manager (pid {silent.pid})"
                state, advice = f"is {STOPPED[silent.state]}", resume_advice(silent.pid, silent.state)
            else:
                where = silent.remote if not silent.pid else f"pid {silent.pid}"
                name = f"node {culprit.node}" + (f" ({where})" if where else "")
                state, advice = "does not answer (stopped or cut off)", ""
            return f"{name} {join_words([state, *deeds])}{consequence}{advice}"
        worker = self._view.workers.get(culprit)
        state, advice = _worker_state(worker) if worker else ("is not attached any more", "")
        if not waiting:
            consequence = ": no thread is known to wait for it"
        return f"{self._view.worker_name(*culprit)} {join_words([*deeds, state])}{consequence}{advice}"

    def _deadlock(self, cycle: list[WaitingThread]) -> str:
        view = self._view
        parts = []
        for thread, other in zip(cycle, [*cycle[1:], cycle[0]], strict=True):
            verb = "has not reached" if thread.wait.kind == "barrier" else "holds"
            parts.append(
                f"{view.worker_name(thread.node, thread.worker)} waits for {view.target(thread.wait)}, which "
                f"rank {view.rank(other)} {verb}"
            )
        return (
            f"deadlock: {'; '.join(parts)}. Acquire locks in the same order everywhere, and do not hold a "
            "lock while waiting at a barrier"
        )

    def _unexplained(self, thread: WaitingThread) -> str:
        view, wait = self._view, thread.wait
        name = view.worker_name(thread.node, thread.worker)
        text = f"{name} has been waiting for {view.target(wait)} for {seconds(wait.since_s)}"
        if wait.fenced:
            fencing = view.nodes[thread.node].fencing
            asked = _asked(fencing.nodes) if fencing else ""
            return f"{text}; its node is releasing or acquiring memory first{asked}"
        known = view.objects.get(wait.object)
        if known is None or known.kind != wait.kind or known.kind not in ("barrier", *_UNKNOWN):
            return f"{text}; the cause is unknown{_asked(wait.asked)}"
        if known.kind != "barrier":
            return f"{text}; {_UNKNOWN[known.kind]}"
        ranks = {view.workers[each].rank for each in view.not_arrived(known)} - {-1}
        arrived = f"{text}; {len(known.waiting)} of {known.value} have arrived"
        if not ranks:
            return f"{arrived}, and no other worker is attached. Check parties={known.value}"
        return f"{arrived}, and it is unknown which of ranks {join_numbers(ranks)} will arrive"

    def _behind(self, direct: set[WaitingThread]) -> set[WaitingThread]:
        """Return the other threads that are blocked, directly or indirectly, by the threads in `direct`."""
        found = set(direct)
        while True:
            more = {
                thread
                for thread in self._threads
                if thread not in found and any(t in found for b in self._blockers[thread] for t in b.waits)
            }
            if not more:
                return found - direct
            found |= more


def resume_advice(pid: int, state: str) -> str:
    """Return advice on resuming a process, to append to a sentence; empty if the process is not stopped."""
    return {
        "T": f". Resume it with `kill -CONT {pid}`",
        "t": ". Continue it in the debugger",
    }.get(state, "")


def _worker_state(worker: WorkerStatus) -> tuple[str, str]:
    """Return the state of a worker that is not waiting in dsm, and advice on resuming the worker."""
    if worker.state in STOPPED:
        return f"is {STOPPED[worker.state]}", resume_advice(worker.pid, worker.state)
    if not worker.state:
        return "has ended", ""
    used = f"{seconds(worker.cpu_s)} of CPU time"
    if worker.state == "R":
        return f"is computing outside dsm ({used})", ""
    return f"is asleep or in a system call outside dsm (state {worker.state}, {used})", ""


def _asked(nodes: Sequence[int]) -> str:
    return f" (asked node {join_numbers(nodes)})" if nodes else ""


def find_cycles[V: Hashable](edges: Mapping[V, Sequence[V]]) -> list[list[V]]:
    """Return disjoint cycles of a graph, each without its repeated first vertex.

    Every strongly connected component that has a cycle contributes at least one cycle.
    """
    found: list[list[V]] = []
    used: set[V] = set()
    for start in edges:
        if start in used:
            continue
        path = _shortest_cycle(start, edges)
        if path and used.isdisjoint(path):
            found.append(path)
            used.update(path)
    return found


def _shortest_cycle[V: Hashable](start: V, edges: Mapping[V, Sequence[V]]) -> list[V]:
    """Return a shortest cycle through `start`, or an empty list."""
    previous: dict[V, V] = {}
    queue = [start]
    for vertex in queue:
        for following in edges[vertex]:
            if following == start:
                path = [vertex]
                while path[-1] != start:
                    path.append(previous[path[-1]])
                return path[::-1]
            if following not in previous:
                previous[following] = vertex
                queue.append(following)
    return []
