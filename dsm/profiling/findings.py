"""Gives every wait a cause, and adds the waits up by line and cause."""

from collections import defaultdict
from collections.abc import Iterator
from typing import NamedTuple

from dsm.profiling.barriers import BarrierAnalysis
from dsm.profiling.costs import JobCosts, SiteCost, short_place
from dsm.profiling.model import Cause, Diagnosis, Finding
from dsm.profiling.pages import explain_accesses
from dsm.protocol.wire.monitoring.profile import Site, WaitKind

#: A call that waits for no other thread takes less than this: on its own node, between nodes, and with
#: replicas or a slow network.
_CACHED_CALL_S, _PLAIN_CALL_S, _SLOW_CALL_S = 2e-6, 300e-6, 5e-3
#: A longer call is blocked, as `node.open` is until its array exists.
_BLOCKED_CALL_S = 0.1
#: If a line takes more locks than this, a quick call says nothing about contention.
_FEW_LOCKS = 4
#: Fewer calls from each rank are slow rather than frequent.
_MANY_CALLS = 100
_MAX_TARGETS = 8
#: A line that runs for less time is no loop.
_MIN_ACTIVE_S = 0.1

#: The causes whose cost grows with the length of a loop.
_RECURRING: set[Cause] = {
    "false sharing", "true sharing", "transpose", "scattered reads", "scattered writes", "slow path",
    "eviction",
}  # fmt: skip
_BY_KIND: dict[WaitKind, Diagnosis] = {
    "eviction": Diagnosis(
        "eviction",
        "the pages do not fit into the node's memory limit",
        "raise --memory",
    ),
    "transfer": Diagnosis("transfer", "this call moves data between nodes"),
    "collective": Diagnosis("transfer", "this call moves data between ranks"),
    "signal": Diagnosis("signal", "waiting for another rank's signal", "speed up the rank that sends it"),
    "checkpoint": Diagnosis(
        "checkpoint", "saving or restoring a checkpoint", "if it saves too often, raise --every"
    ),
    "file": Diagnosis("file", "reading or writing a file"),
    "idle": Diagnosis(
        "serial part",
        "rank 0 runs this line alone",
        "use node.parallel_for, node.map, or calls that dsm.numpy divides",
    ),
}


class _Charge(NamedTuple):
    cost: SiteCost
    diagnosis: Diagnosis
    seconds: float
    induced_s: float = 0.0


def find_causes(job: JobCosts, total_s: float) -> list[Finding]:
    """Return the findings, the costliest first.  `total_s` is the time of all ranks."""
    groups = defaultdict(list)
    for part in sorted(_explain(job), key=lambda it: -it.seconds):
        if part.seconds > 0:
            groups[part.cost.site.file, part.cost.site.line, part.diagnosis.cause].append(part)
    findings = []
    for (file, line, cause), parts in groups.items():
        seconds, induced_s = sum(it.seconds for it in parts), sum(it.induced_s for it in parts)
        targets = list(dict.fromkeys(it.cost.site.target for it in parts if it.cost.site.target))
        place = file, line, parts[0].cost.text, targets[:_MAX_TARGETS]
        finding = Finding(seconds / total_s, seconds, induced_s, *place, *parts[0].diagnosis)
        finding.moved_bytes = sum(it.moved_bytes for it in {part.cost for part in parts})
        active_s = max(total.active_s for part in parts for _, total in part.cost.parts)
        if cause in _RECURRING and active_s >= _MIN_ACTIVE_S:
            finding.own_share = min(1.0, (seconds - induced_s) / min(total_s, active_s * len(job.ranks)))
        findings.append(finding)
    return sorted(findings, key=lambda it: -it.seconds)


def _explain(job: JobCosts) -> Iterator[_Charge]:
    diagnoses, barriers = _diagnose_sites(job), BarrierAnalysis(job)
    diffed = _find_diffed(job, diagnoses)
    induced_s: dict[Site, float] = defaultdict(float)
    for cost in job.sites.values():
        if cost.site.kind != "barrier":
            continue
        times = barriers.divide(cost)
        for site, seconds in times.induced_s.items():
            induced_s[site] += seconds
        plain_s = times.latency_s
        if diffed:
            plain_s = min(plain_s, cost.count * _PLAIN_CALL_S)
            induced_s[diffed] += times.latency_s - plain_s
        yield _Charge(cost, _explain_calls(cost), plain_s)
        yield from (_Charge(cost, diagnosis, seconds) for seconds, diagnosis in times.late)
    for site, diagnosis in diagnoses.items():
        seconds = job.sites[site].seconds
        if site.kind == "idle":  # with rank 0's own time, the share is that of the whole run
            seconds *= len(job.ranks) / max(1, len(job.ranks) - 1)
        yield _Charge(job.sites[site], diagnosis, seconds + induced_s[site], induced_s[site])


def _diagnose_sites(job: JobCosts) -> dict[Site, Diagnosis]:
    """Explain all waits except those at barriers."""
    diagnoses = explain_accesses(job)
    users: dict[str, list[SiteCost]] = defaultdict(list)
    locks: dict[tuple[str, int], int] = defaultdict(int)
    for site, cost in job.sites.items():
        if site.kind == "lock":
            users[site.target].append(cost)
            locks[site.file, site.line] += 1
    for site, cost in job.sites.items():
        if site.kind == "lock":
            diagnoses[site] = _explain_lock(cost, users[site.target], locks[site.file, site.line])
        elif site.kind == "call":
            diagnoses[site] = _explain_calls(cost)
        elif site.kind in _BY_KIND:
            diagnoses[site] = _BY_KIND[site.kind]
    return diagnoses


def _find_diffed(job: JobCosts, diagnoses: dict[Site, Diagnosis]) -> Site | None:
    """Return the main site that writes to shared pages of `release` arrays.  Barriers send its diffs."""
    sites = [
        site
        for site, diagnosis in diagnoses.items()
        if diagnosis.cause in ("false sharing", "true sharing", "transpose", "scattered writes")
        and any(it.consistency == "release" for it in job.arrays.get(site.target, {}).values())
    ]
    return max(sites, key=lambda site: job.sites[site].seconds, default=None)


def _explain_lock(cost: SiteCost, users: list[SiteCost], locks_of_line: int) -> Diagnosis:
    """`users` are all sites that take this site's lock."""
    ranks = len({total.rank for user in users for _, total in user.parts})
    plain_s = _SLOW_CALL_S if ranks == 1 else _PLAIN_CALL_S if locks_of_line > _FEW_LOCKS else _CACHED_CALL_S
    if cost.seconds < cost.count * plain_s:
        return _explain_calls(cost)
    others = [short_place(it.site) for it in users if it is not cost and it.site.file and it.site.target]
    return Diagnosis(
        "contended lock",
        f"{ranks} ranks compete for this lock" if ranks > 1 else "waiting for this lock",
        "compute outside the lock, and take it once for a batch"
        + (f"; it is also held at {others[0]}" if others else ""),
    )


def _explain_calls(cost: SiteCost) -> Diagnosis:
    if cost.site.kind == "call" and cost.seconds > cost.count * _BLOCKED_CALL_S:
        return Diagnosis("signal", "this call waits for another rank or node")
    remedy = "do more work between two calls" if cost.count >= _MANY_CALLS * len(cost.parts) else ""
    calls = f"{cost.count:,} calls" if cost.count > len(cost.parts) else "this call"
    return Diagnosis("latency", f"the latency of {calls}", remedy)
