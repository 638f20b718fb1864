"""Asks the cluster on demand, and keeps what only an observer knows: rates, dead nodes and events.

All clients share one observation per interval.  Without clients, the cluster is not asked at all.
"""

import linecache
import threading
import time
from collections.abc import Iterator, Mapping
from typing import Any

from msgspec.structs import replace

from dsm.dashboard import summaries
from dsm.dashboard.bouncing import BounceFinder
from dsm.dashboard.contact import ClusterContact
from dsm.dashboard.ending import EndWatch, Outcome
from dsm.dashboard.model import ClusterEvent, ClusterOverview, MapQuery, PageMap, PageTableQuery, PeerView
from dsm.dashboard.window import RecordingWindow
from dsm.diagnosis.chains import MIN_WAIT_S, diagnose
from dsm.errors import NodeLostError, PageTimeoutError, UnknownNameError, UsageError
from dsm.profiling.summary import summarize
from dsm.protocol.wire.control import PageTableRows
from dsm.protocol.wire.monitoring.observation import ActivityQuestion, MapQuestion, NodeActivity, Observation
from dsm.protocol.wire.monitoring.status import ClusterStatus, with_lent
from dsm.worker.arrays import page_table

#: Unless the user sets the interval, it grows until a manager spends at most this share of its time on it.
_COST_SHARE = 0.002
_MIN_INTERVAL_S, _MAX_INTERVAL_S = 2.0, 20.0
_MAX_EVENTS = 100
_MAX_MAPS = 64
_NEWS = {
    "alive": "answers again",
    "draining": "is draining",
    "silent": "does not answer",
    "dead": "was lost",
    "left": "has left",
}


class ClusterMonitor:
    """The dashboard's knowledge of a cluster.  Its methods block, and any thread can call them.

    Parameters
    ----------
    contact
        Sends requests to the cluster.
    interval_s
        Minimum time between observations; None to derive it from their cost.
    """

    def __init__(self, contact: ClusterContact, interval_s: float | None) -> None:
        self.contact = contact
        #: Nodes that were drained through this dashboard.
        self.drained: set[int] = set()
        self._interval_s = interval_s
        self._lock = threading.RLock()
        self._view = ClusterOverview()
        self._finder = BounceFinder()
        self._window = RecordingWindow()
        self._end = EndWatch()
        self._maps: dict[MapQuery, PageMap] = {}
        #: Monotonic times: when the overview expires, and when each node last answered.
        self._expires = 0.0
        self._heard: dict[int, float] = {}

    def expire(self) -> None:
        """Make the next request observe the cluster again."""
        self._expires = 0.0

    def overview(self) -> ClusterOverview:
        """Return the state of the cluster, or its last known state."""
        with self._lock:
            if time.monotonic() >= self._expires:
                self._view = self._refresh()
                self._maps.clear()
                self._expires = time.monotonic() + self._view.interval_s
            return self._view

    def page_map(self, query: MapQuery) -> PageMap:
        """Return the owners of a range of pages."""
        with self._lock:
            count = self._clip(query)
            if query not in self._maps:
                if len(self._maps) >= _MAX_MAPS:
                    self._maps.clear()
                step = -(-count // query.cells)
                cells = -(-count // step)
                seen = self.contact.observe(MapQuestion(query.region, query.page, step, cells))
                owners, copies = summaries.owners_and_copies(seen, cells)
                self._maps[query] = PageMap(query.region, query.page, count, step, owners, copies)
            return self._maps[query]

    def page_table(self, query: PageTableQuery) -> list[dict[str, Any]]:
        """Return rows of the page table."""
        count = self._clip(query)
        nodes = [peer.node for peer in self._view.peers if peer.state in ("alive", "draining")]
        with self.contact.connect() as manager:
            rows, _ = page_table.gather(
                lambda request: manager.ask(request, PageTableRows), query.region, query.page, count, nodes
            )
        return [dict(zip(rows.dtype.names or (), row, strict=True)) for row in rows.tolist()]

    def _clip(self, query: MapQuery | PageTableQuery) -> int:
        """Return how many of the requested pages exist."""
        pages = next((it.pages for it in self.overview().regions if it.region == query.region), None)
        if pages is None:
            raise UnknownNameError(f"there is no region {query.region}. /api/regions lists them")
        if query.page >= pages:
            raise UsageError(f"there is no page {query.page}: region {query.region} has {pages} pages")
        return min(query.count, pages - query.page)

    def _refresh(self) -> ClusterOverview:
        contact = self.contact
        if not contact.cluster or self._view.state == "ended":
            try:
                if (contact.cluster and contact.address) or not contact.find():
                    return self._view
            except UsageError as error:
                return replace(self._view, diagnosis=[str(error)])
            self._view, self._finder, self.drained = ClusterOverview(), BounceFinder(), set()
            self._end = EndWatch()
            linecache.clearcache()  # the program may have been edited since the last job
        try:
            return self._combine(contact.observe(ActivityQuestion(tuple(self._finder.tracked))))
        except PageTimeoutError:
            return replace(self._view, state="unreachable", diagnosis=[])
        except NodeLostError:
            if contact.rediscover():
                return replace(self._view, state="unreachable", diagnosis=[])
            return _ended(self._view, self._end.outcome())

    def _combine(self, seen: Observation) -> ClusterOverview:
        by_node = {node: it for node, it in sorted(seen.parts.items()) if isinstance(it, NodeActivity)}
        parts = list(by_node.values())
        newest = max(parts, key=lambda part: part.status.epoch)
        nodes = with_lent(tuple(part.status for part in parts))
        cluster = ClusterStatus(seen.cluster, newest.status.epoch, nodes, seen.silent)
        waits = (wait for node in nodes for worker in node.workers for wait in worker.waits)
        is_stuck = any(wait.since_s >= MIN_WAIT_S and wait.kind != "idle" for wait in waits)
        first = [worker for node in nodes for worker in node.workers if worker.rank == 0]
        self._end.watch(nodes)
        # The first answer is not typical, because it starts the recorders.
        affordable_s = max(part.cost_s for part in parts) / _COST_SHARE if self._view.cluster else 0
        recent = self._window.update((part.recording for part in parts), time.monotonic())
        view = ClusterOverview(
            cluster=seen.cluster,
            time=time.time(),
            interval_s=self._interval_s or min(_MAX_INTERVAL_S, max(_MIN_INTERVAL_S, affordable_s)),
            uptime_s=max(node.uptime_s for node in nodes),
            term=cluster.epoch,
            leader=newest.coordinator,
            replicas=cluster.group_config.replicas,
            peers=list(self._peers(by_node, newest)),
            companies=summaries.companies(cluster),
            regions=summaries.regions(seen.regions, parts),
            locks=summaries.locks(cluster),
            bouncing=self._finder.update(by_node, time.monotonic()),
            heaps=summaries.heaps(seen.regions, parts),
            leases=[it for node in nodes for it in node.leases],
            pools=[it for node in nodes if node.store for it in node.store.pools],
            types=[it for node in nodes if node.store for it in node.store.types],
            diagnosis=diagnose(cluster) if is_stuck or any(node.etcd_trouble for node in nodes) else [],
            left_out=sum(node.left_out for node in nodes),
            profile=summarize(recent) if recent else None,
            program=max((it.program for it in first), default="") or self._view.program,
            position=max((it.position for it in first), default=""),
        )
        troubled = ("silent",) if view.replicas else ("silent", "dead")
        is_degraded = any(it.state in troubled for it in view.peers) or any(
            it.state != "protected" for it in view.companies
        )
        view.state = "degraded" if is_degraded else "running"
        news = [ClusterEvent(view.time, text) for text in _changes(self._view, view)]
        view.events = [*self._view.events, *news][-_MAX_EVENTS:]
        return view

    def _peers(self, parts: Mapping[int, NodeActivity], newest: NodeActivity) -> Iterator[PeerView]:
        members, group_config = newest.status.members, newest.status.group_config
        known = {peer.node: peer for peer in self._view.peers}
        now, date = time.monotonic(), time.time()
        for node in sorted({*known, *members, *(it.number for it in group_config.companies)}):
            before, part = known.get(node, PeerView(node, "silent")), parts.get(node)
            if node not in members:
                has_left = before.state in ("draining", "left") or node in self.drained
                gone = replace(
                    before, is_leader=False, rates={}, workers=(), memory_bytes=0, memory_limit_bytes=None
                )
                yield replace(gone, state="left" if has_left else "dead")
            elif part is None:
                yield replace(before, state="silent", rates={})
            else:
                grown = {name: part.counters.get(name, 0) - count for name, count in before.counters.items()}
                yield PeerView(
                    node,
                    "draining" if node in group_config.draining else "alive",
                    part.status.address,
                    part.status.pid,
                    node == newest.coordinator,
                    before.first_seen or date,
                    date,
                    part.status.memory.used,
                    part.counters,
                    {name: count / (now - self._heard[node]) for name, count in grown.items()},
                    part.latency_ns_log2,
                    part.status.workers,
                    part.status.memory.limit or None,
                    part.recording.host,
                )
                self._heard[node] = now


def _ended(view: ClusterOverview, outcome: Outcome) -> ClusterOverview:
    """Return the last state of a job.  A rank that exits breaks its barriers, which is harmless."""
    dead = {*outcome.killed_nodes, *(it.node for it in view.peers if it.state == "dead")}
    view = replace(view, state="ended", diagnosis=[], position="", outcome=outcome.text)
    view.peers = [replace(it, state="dead" if it.node in dead else "left", workers=()) for it in view.peers]
    view.has_failed = outcome.has_failed
    if not outcome.has_failed:
        view.locks = [replace(it, damaged=False, holders=[], waiters=[]) for it in view.locks]
    return view


def _changes(before: ClusterOverview, after: ClusterOverview) -> Iterator[str]:
    if not before.cluster:
        return
    states = {peer.node: peer.state for peer in before.peers}
    for peer in after.peers:
        if peer.node not in states:
            yield f"node {peer.node} has joined"
        elif peer.state != states[peer.node]:
            yield f"node {peer.node} {_NEWS[peer.state]}"
    if after.leader != before.leader:
        yield f"node {after.leader} is now the coordinator"
    leaders = {it.company: it.leader for it in before.companies}
    for it in after.companies:
        if it.leader != leaders.get(it.company, it.leader):
            yield f"company {it.company} " + (
                "was lost" if it.leader is None else f"is now led by node {it.leader}"
            )
