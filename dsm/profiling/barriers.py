"""Divides the time at a barrier among its causes, by comparing the ranks in sampled rounds.

All ranks leave a round together, so the one that waited least came last, and no common clock is needed.  Its
wait is the *latency* of the barrier.  If it was blocked for longer than another rank before it arrived, that
difference is *induced* by the site that blocked it.  The rest is due to a late rank.
"""

from __future__ import annotations

import os
from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import NamedTuple

from dsm.base.text import join_numbers
from dsm.profiling.costs import JobCosts, SiteCost
from dsm.profiling.diagnosis import Diagnosis
from dsm.protocol.wire.monitoring.profile import SampledRound, Site

_BALANCE = "divide the work evenly, or let node.tasks() hand it out"
_MAX_NAMED_RANKS = 4
#: A closing barrier ends after this share of the job.
_CLOSING_SHARE = 0.9


class _Arrival(NamedTuple):
    seconds: float
    rank: int
    blocked_s: float
    blocker: Site | None


class BarrierTimes(NamedTuple):
    """The parts of a barrier site's seconds."""

    latency_s: float
    induced_s: dict[Site, float]
    late: list[tuple[float, Diagnosis]]


class BarrierAnalysis:
    """Explains the sites of the kind "barrier".  Ranks may enter one round from different lines."""

    def __init__(self, job: JobCosts) -> None:
        self._job = job
        arrivals: dict[int, list[_Arrival]] = defaultdict(list)
        #: Barrier -> its parties -> their seconds at all of its sites.
        self._waited_s: dict[str, dict[int, float]] = defaultdict(lambda: defaultdict(float))
        for cost in job.sites.values():
            for recording, total in cost.parts if cost.site.kind == "barrier" else ():
                self._waited_s[cost.site.target][total.rank] += total.seconds
                for it in total.rounds:
                    blocker = None if it.blocker is None else recording.sites[it.blocker]
                    arrivals[it.key].append(_Arrival(it.seconds, total.rank, it.blocked_s, blocker))
        #: Round -> the number of sampled arrivals, and the last of them.
        self._rounds = {
            key: (len(each), min(each, key=lambda it: it.seconds)) for key, each in arrivals.items()
        }
        #: The site and the round of each rank that is still waiting.
        self._unfinished = {
            rank.rank: (recording.sites[rank.unfinished[0]], rank.unfinished[1])
            for recording in job.recordings
            for rank in recording.ranks
            if rank.unfinished
        }

    def divide(self, cost: SiteCost) -> BarrierTimes:
        """Return the parts of a site's time."""
        unfinished = [it for site, it in self._unfinished.values() if site == cost.site]
        unfinished_s = min(cost.seconds, sum(it.seconds for it in unfinished))
        late = [(unfinished_s, self._explain_absence(cost.site))] if unfinished else []
        finished_s, pairs = cost.seconds - unfinished_s, list(self._pair_with_last(cost))
        if len(self._waited_s[cost.site.target]) == 1:
            return BarrierTimes(finished_s, {}, late)
        sampled_s = sum(own.seconds for own, _ in pairs)
        # The sample may have missed a few very long rounds.  These count as the wait for a late rank.
        is_typical = 2 * sampled_s * cost.count > finished_s * len(pairs)
        scale = finished_s / sampled_s if is_typical else cost.count / max(1, len(pairs))
        latency_s = scale * sum(last.seconds for _, last in pairs)
        induced_s: dict[Site, float] = defaultdict(float)
        delays: dict[int, float] = defaultdict(float)
        for own, last in pairs:
            delay_s = own.seconds - last.seconds
            if last.blocker in self._job.sites:
                blocked_s = min(delay_s, max(0.0, last.blocked_s - own.blocked_s))
                induced_s[last.blocker] += scale * blocked_s
                delay_s -= blocked_s
            delays[last.rank] += delay_s
        diagnosis = (
            self._explain_delays(pairs, delays) if is_typical else self._explain_rare_delays(cost.site)
        )
        if all(total.count == 1 for _, total in cost.parts):
            diagnosis = self._explain_single_round(cost, diagnosis)
        return BarrierTimes(
            latency_s, induced_s, [*late, (finished_s - latency_s - sum(induced_s.values()), diagnosis)]
        )

    def _explain_single_round(self, cost: SiteCost, diagnosis: Diagnosis) -> Diagnosis:
        """Recognize the waits at the start and at the end of a job."""
        recording, total = max(cost.parts, key=lambda part: part[1].seconds)
        ends = [start + seconds for site, _, start, seconds in recording.waits if site == total.site]
        if not ends:
            return diagnosis
        began, rank = max((it.began, it.rank) for each in self._job.recordings for it in each.ranks)
        if 0 < recording.began + max(ends) - began < total.seconds / 2:
            return Diagnosis("start", f"waiting for rank {rank} to start")
        if max(ends) > _CLOSING_SHARE * (recording.ended - recording.began):
            return diagnosis._replace(explanation=f"at the end: {diagnosis.explanation}", is_closing=True)
        return diagnosis

    def _pair_with_last(self, cost: SiteCost) -> Iterator[tuple[SampledRound, _Arrival]]:
        """Yield the site's samples of the rounds that are known best, each with the round's last arrival."""
        rounds = [it for _, total in cost.parts for it in total.rounds]
        parties = max([2, *(self._rounds[it.key][0] for it in rounds)])
        for own in rounds:
            count, last = self._rounds[own.key]
            if count == parties:
                yield own, last

    def _explain_delays(
        self, pairs: list[tuple[SampledRound, _Arrival]], delays: dict[int, float]
    ) -> Diagnosis:
        rank = max(delays, key=delays.__getitem__)
        if delays[rank] < 0.7 * sum(delays.values()):
            return Diagnosis("late rank", "waiting for the slowest rank, which varies", _BALANCE)
        lasts = Counter({own.key: last.rank for own, last in pairs}.values())
        how_often = f", the last in {100 * lasts[rank] / lasts.total():.0f} % of the rounds"
        return self._blame(rank, how_often if lasts.total() > 1 else "")

    def _explain_rare_delays(self, site: Site) -> Diagnosis:
        waited_s = self._waited_s[site.target]
        return self._blame(min(waited_s, key=waited_s.__getitem__), ", which waits least at this barrier")

    def _explain_absence(self, site: Site) -> Diagnosis:
        parties = set(self._waited_s[site.target]) if site.target else {rank for _, rank in self._job.ranks}
        absent = parties - {rank for rank, (at, _) in self._unfinished.items() if at.target == site.target}
        if len(absent) == 1:
            return self._blame(absent.pop(), ", which has not arrived")
        who = f"ranks {join_numbers(absent)}" if 0 < len(absent) <= _MAX_NAMED_RANKS else "other ranks"
        return Diagnosis("late rank", f"waiting for {who}, which have not arrived", _BALANCE)

    def _blame(self, rank: int, detail: str) -> Diagnosis:
        site = self._extra_work(rank)
        where = f"; rank {rank} takes longer at {os.path.basename(site.file)}:{site.line}" if site else ""
        return Diagnosis("late rank", f"waiting for rank {rank}{detail}", _BALANCE + where)

    def _extra_work(self, rank: int) -> Site | None:
        """Return the line at which a rank computes clearly longer than the other ranks do on average."""
        others = max(1, len(self._job.ranks) - 1)
        extra_s = {}
        for site, cost in self._job.sites.items():
            if site.kind == "computing" and site.file:
                own_s = sum(total.seconds for _, total in cost.parts if total.rank == rank)
                extra_s[site] = own_s - (cost.seconds - own_s) / others
        threshold_s = max(0.1, sum(max(0.0, each) for each in extra_s.values()) / 2)
        return next((site for site, seconds in extra_s.items() if seconds > threshold_s), None)
