"""Gives every wait a cause, and adds the waits up by line and cause."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import NamedTuple

from dsm.profiling.barriers import BarrierAnalysis
from dsm.profiling.costs import JobCosts, SiteCost
from dsm.profiling.diagnosis import Diagnosis
from dsm.profiling.model import Finding
from dsm.profiling.pages import PageAnalysis
from dsm.protocol.wire.monitoring.profile import Site, WaitKind

#: A call that waits for no other thread and moves no data takes less than this.
_PLAIN_CALL_S = 300e-6
#: If a line takes more locks than this, a quick call says nothing about contention.
_FEW_LOCKS = 4
#: Fewer calls from each rank are slow rather than frequent.
_MANY_CALLS = 100
_MAX_TARGETS = 8

_BY_KIND: dict[WaitKind, Diagnosis] = {
    "eviction": Diagnosis(
        "eviction",
        "the pages do not fit into the node's memory limit",
        "raise --memory, add nodes, or finish each block of the array before the next",
    ),
    "transfer": Diagnosis("transfer", "this call moves data between nodes"),
    "collective": Diagnosis("transfer", "this call moves data between ranks"),
    "signal": Diagnosis("signal", "waiting for another rank's signal", "speed up the rank that sends it"),
    "checkpoint": Diagnosis(
        "checkpoint", "saving or restoring a checkpoint", "save less often, with --every"
    ),
    "file": Diagnosis("file", "reading or writing a file"),
}


class _Part(NamedTuple):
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
    for (file, line, _), parts in groups.items():
        seconds, induced_s = sum(it.seconds for it in parts), sum(it.induced_s for it in parts)
        targets = list(dict.fromkeys(it.cost.site.target for it in parts if it.cost.site.target))
        place = file, line, parts[0].cost.text, targets[:_MAX_TARGETS]
        findings.append(Finding(seconds / total_s, seconds, induced_s, *place, *parts[0].diagnosis))
    return sorted(findings, key=lambda it: -it.seconds)


def _explain(job: JobCosts) -> Iterator[_Part]:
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
        yield _Part(cost, _explain_calls(cost), plain_s)
        yield from (_Part(cost, diagnosis, seconds) for seconds, diagnosis in times.late)
    for site, diagnosis in diagnoses.items():
        yield _Part(job.sites[site], diagnosis, job.sites[site].seconds + induced_s[site], induced_s[site])


def _diagnose_sites(job: JobCosts) -> dict[Site, Diagnosis]:
    """Explain all waits except those at barriers."""
    pages, diagnoses = PageAnalysis(job), {}
    users: dict[str, set[int]] = defaultdict(set)
    locks: dict[tuple[str, int], int] = defaultdict(int)
    for site, cost in job.sites.items():
        if site.kind == "lock":
            users[site.target].update(total.rank for _, total in cost.parts)
            locks[site.file, site.line] += 1
    for site, cost in job.sites.items():
        if site.kind == "access":
            diagnoses[site] = pages.explain(cost)
        elif site.kind == "lock":
            diagnoses[site] = _explain_lock(cost, len(users[site.target]), locks[site.file, site.line])
        elif site.kind == "call":
            diagnoses[site] = _explain_calls(cost)
        elif site.kind in _BY_KIND:
            diagnoses[site] = _BY_KIND[site.kind]
    return diagnoses


def _find_diffed(job: JobCosts, diagnoses: dict[Site, Diagnosis]) -> Site | None:
    """Return the main site that writes to shared pages with multiple writers.  Barriers send its diffs."""
    sites = [
        site
        for site, diagnosis in diagnoses.items()
        if diagnosis.cause in ("false sharing", "true sharing", "scattered writes")
        and any(it.has_multiple_writers for it in job.arrays.get(site.target, {}).values())
    ]
    return max(sites, key=lambda site: job.sites[site].seconds, default=None)


def _explain_lock(cost: SiteCost, ranks: int, locks_of_line: int) -> Diagnosis:
    if cost.seconds < cost.count * _PLAIN_CALL_S and (ranks == 1 or locks_of_line > _FEW_LOCKS):
        return _explain_calls(cost)
    return Diagnosis(
        "contended lock",
        f"{ranks} ranks compete for this lock" if ranks > 1 else "threads of one rank compete for this lock",
        "compute outside the lock, and take it once for a batch of results",
    )


def _explain_calls(cost: SiteCost) -> Diagnosis:
    if cost.count < _MANY_CALLS * len(cost.parts):
        return Diagnosis("latency", "the latency of this call")
    return Diagnosis("latency", f"the latency of {cost.count:,} calls", "do more work between two calls")
