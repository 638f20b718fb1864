"""Converts an overview of the cluster into Prometheus metrics.  prometheus_client escapes the labels."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import accumulate
from typing import Any, get_args

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from dsm.dashboard.model import ClusterOverview, ClusterState, PeerView
from dsm.profiling.model import Summary

#: List of the overview -> the prefix of its metrics, and the fields that become labels.
_LISTS = {
    "peers": ("node", ("node",)),
    "companies": ("company", ("company",)),
    "regions": ("region", ("region", "name")),
    "locks": ("lock", ("kind", "name")),
    "heaps": ("heap", ("name",)),
    "types": ("type", ("tag",)),
}
#: The list, the field and the description of each gauge.  For a field that is a list, it shows the length.
_GAUGES = (
    ("peers", "memory_bytes", "Memory that shared pages occupy"),
    ("peers", "memory_limit_bytes", "The memory limit"),
    ("peers", "workers", "Attached workers"),
    ("companies", "leader", "The node that leads the company"),
    ("companies", "term", "Increases when the company changes"),
    ("companies", "backups", "Complete backups"),
    ("companies", "filling", "Backups that are being filled"),
    ("regions", "pages", "Size in pages"),
    ("regions", "memory_bytes", "Memory that the pages occupy on all nodes"),
    ("locks", "holders", "Threads that hold the object"),
    ("locks", "waiters", "Threads that are waiting for the object"),
    ("heaps", "managed_bytes", "Memory that the heap has taken"),
    ("heaps", "used_bytes", "Memory of live blocks"),
    ("heaps", "blocks", "Live blocks"),
    ("types", "objects", "Live data objects"),
)


class OverviewCollector(Collector):
    """The metrics of one overview."""

    def __init__(self, view: ClusterOverview) -> None:
        self._view = view

    def collect(self) -> Iterator[Metric]:
        """Yield the metrics.  A cluster that does not answer has only a state."""
        view = self._view
        states = (([state], state == view.state) for state in get_args(ClusterState))
        yield _gauge("state", "1 for the current state of the cluster", ["state"], states)
        if view.state not in ("running", "degraded"):
            return
        live = [peer for peer in view.peers if peer.state in ("alive", "draining")]
        for name, about, value in (
            ("term", "The epoch of the cluster", view.term),
            ("leader", "The node that is the coordinator", view.leader),
            ("peers", "Nodes that answer", len(live)),
            ("replicas", "Backups that each company should have", view.replicas),
            ("leases", "Mapped leases", len(view.leases)),
            ("leased_bytes", "Size of the mapped leases", sum(it.nbytes for it in view.leases)),
            ("bouncing_pages", "Pages that are known to bounce", len(view.bouncing)),
        ):
            yield _gauge(name, about, [], [([], value)])
        yield _gauge(
            "node_up", "1 if the node answers", ["node"], (([p.node], p in live) for p in view.peers)
        )
        for source, field, about in _GAUGES:
            prefix, labels = _LISTS[source]
            rows = (
                ([getattr(it, each) for each in labels], getattr(it, field)) for it in getattr(view, source)
            )
            yield _gauge(f"{prefix}_{field}", about, list(labels), rows)
        yield from _counters(live)
        if view.profile:
            yield from _breakdown(view.profile)


def _gauge(name: str, about: str, labels: list[str], rows: Iterable[tuple[list[Any], Any]]) -> Metric:
    gauge = GaugeMetricFamily(f"dsm_{name}", about, labels=labels)
    for values, value in rows:
        if value is not None:
            texts = ["" if each is None else str(each) for each in values]
            gauge.add_metric(texts, len(value) if isinstance(value, list | tuple) else value)
    return gauge


def _breakdown(profile: Summary) -> Iterator[Metric]:
    labels = ["rank", "node", "host"]
    steps = (([it.rank, it.node, it.host], it.step) for it in profile.ranks)
    yield _gauge("rank_step", "The latest value of node.step", labels, steps)
    shares = (
        ([it.rank, it.node, it.host, activity], seconds / sum(it.seconds.values()))
        for it in profile.ranks
        for activity, seconds in it.seconds.items()
    )
    yield _gauge("rank_time_ratio", "Share of the rank's recent time", [*labels, "activity"], shares)
    costs: dict[tuple[str, str, int], float] = defaultdict(float)
    for finding in profile.findings:
        costs[finding.cause, finding.file, finding.line] += finding.share
    rows = ((list(key), share) for key, share in costs.items())
    yield _gauge("finding_time_ratio", "Share of all ranks' recent time", ["cause", "file", "line"], rows)


def _counters(peers: list[PeerView]) -> Iterator[Metric]:
    for name in sorted({name for peer in peers for name in peer.counters} - {"latency_sum_ns"}):
        counter = CounterMetricFamily(f"dsm_{name}", f"node.statistics().{name}", labels=["node"])
        for peer in peers:
            counter.add_metric([str(peer.node)], peer.counters.get(name, 0))
        yield counter
    latency = HistogramMetricFamily("dsm_fault_seconds", "Duration of page faults", labels=["node"])
    for peer in peers:
        counts = peer.latency_ns_log2
        buckets = [(repr((2 << power) / 1e9), count) for power, count in enumerate(accumulate(counts))]
        seconds = peer.counters.get("latency_sum_ns", 0) / 1e9
        latency.add_metric([str(peer.node)], [*buckets[9:34], ("+Inf", sum(counts))], seconds)  # 1 µs to 17 s
    yield latency
