"""Divides the time at a barrier among its causes, by comparing the ranks in sampled rounds.

All ranks leave a round together, so the one that waited least came last, and no common clock is needed.  Its
wait is the *latency* of the barrier.  If it was blocked for longer than another rank before it arrived, that
difference is *induced* by the site that blocked it.  The rest is due to a late rank.
"""

import statistics
from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import NamedTuple

from dsm.base.text import join_numbers
from dsm.profiling.costs import JobCosts, SiteCost, short_place
from dsm.profiling.model import Diagnosis
from dsm.protocol.wire.monitoring.profile import KEY_BITS, SampledRound, Site

_BALANCE = "divide the work evenly, or into small node.tasks()"
_BALANCE_CALL = "divide the work evenly, or into the items of node.map"
_VARYING = Diagnosis("late rank", "waiting for the slowest rank, which varies")
_REACH = "check that every rank reaches this barrier"
_MAX_NAMED_RANKS = 4
#: If one of two ranks computes this many times as long as the other, a tenth of their time is lost.
_UNEVEN = 1.25
#: A rare round lasts at least this long, which is also the first part in which a long wait is logged.
_RARE_S = 0.01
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
        #: The rank, start and end of each.
        self._long_waits: dict[Site, list[tuple[int, float, float]]] = defaultdict(list)
        for each in job.recordings:
            for site, rank, start, seconds in each.waits:
                self._long_waits[each.sites[site]].append(
                    (rank, each.began + start, each.began + start + seconds)
                )
        parties = {rank for ranks in self._waited_s.values() for rank in ranks}
        starts = [(it.began, it.rank) for each in job.recordings for it in each.ranks if it.rank in parties]
        self._last_start = max(starts, default=(0.0, 0))

    def divide(self, cost: SiteCost) -> BarrierTimes:
        """Return the parts of a site's time."""
        unfinished_s = min(
            cost.seconds, sum(it.seconds for at, it in self._unfinished.values() if at == cost.site)
        )
        starting_s = min(cost.seconds - unfinished_s, self._time_before_last_start(cost))
        times = self._divide_rounds(
            cost, cost.seconds - unfinished_s - starting_s, skips_first=starting_s > 0
        )
        times.late.append(
            (starting_s, Diagnosis("start", f"waiting for rank {self._last_start[1]} to start"))
        )
        if unfinished_s:
            times.late.append((unfinished_s, self._explain_absence(cost.site)))
        return times

    def _divide_rounds(self, cost: SiteCost, seconds: float, skips_first: bool) -> BarrierTimes:
        """Divide a site's remaining time in the proportions of its sampled rounds."""
        if len(self._waited_s[cost.site.target]) == 1:
            return BarrierTimes(seconds, {}, [])
        pairs = list(self._pair_with_last(cost))
        if skips_first:
            pairs = [it for it in pairs if it[0].key % (1 << KEY_BITS) > 1] or pairs
        rare_s = self._rare_waits(cost, pairs)
        late = [(min(seconds, sum(rare_s.values())), self._explain_rare(cost.site, rare_s))] if rare_s else []
        if late:
            seconds -= late[0][0]
            pairs = [it for it in pairs if it[0].seconds < _RARE_S]
        sampled_s = sum(own.seconds for own, _ in pairs)
        # The sample may still have missed long rounds.  These count as the wait for a late rank.
        is_typical = 2 * sampled_s * cost.count > seconds * len(pairs)
        scale = seconds / sampled_s if is_typical else cost.count / max(1, len(pairs))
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
        others = len(self._waited_s[cost.site.target]) - 1
        induced_s = {site: min(it, others * self._job.sites[site].seconds) for site, it in induced_s.items()}
        if is_typical:
            diagnosis = self._explain_delays(cost.site, pairs, delays)
        else:
            diagnosis = self._explain_rare(cost.site, self._waited_s[cost.site.target])
        if self._is_closing(cost):
            diagnosis = diagnosis._replace(
                explanation=f"at the end: {diagnosis.explanation}", is_closing=True
            )
        return BarrierTimes(
            latency_s, induced_s, [*late, (seconds - latency_s - sum(induced_s.values()), diagnosis)]
        )

    def _time_before_last_start(self, cost: SiteCost) -> float:
        began, _ = self._last_start
        return sum(min(end, began) - start for _, start, end in self._long_waits[cost.site] if start < began)

    def _rare_waits(self, cost: SiteCost, pairs: list[tuple[SampledRound, _Arrival]]) -> dict[int, float]:
        """Return each rank's time in rounds that are too long and too rare to be estimated from a sample."""
        rare_s: dict[int, float] = defaultdict(float)
        if len(pairs) < 0.8 * cost.count and 10 * sum(own.seconds >= _RARE_S for own, _ in pairs) < len(
            pairs
        ):
            for rank, start, end in self._long_waits[cost.site]:
                if end - start >= _RARE_S and start >= self._last_start[0]:
                    rare_s[rank] += end - start
        return rare_s

    def _is_closing(self, cost: SiteCost) -> bool:
        """Return whether the ranks wait at a site once, just before they end."""
        recording, _ = max(cost.parts, key=lambda part: part[1].seconds)
        closing = recording.began + _CLOSING_SHARE * (recording.ended - recording.began)
        is_single = all(total.count == 1 for _, total in cost.parts)
        return is_single and any(end > closing for _, _, end in self._long_waits[cost.site])

    def _pair_with_last(self, cost: SiteCost) -> Iterator[tuple[SampledRound, _Arrival]]:
        """Yield the site's samples of the rounds that are known best, each with the round's last arrival."""
        rounds = [it for _, total in cost.parts for it in total.rounds]
        parties = max([2, *(self._rounds[it.key][0] for it in rounds)])
        for own in rounds:
            count, last = self._rounds[own.key]
            if count == parties:
                yield own, last

    def _explain_delays(
        self, site: Site, pairs: list[tuple[SampledRound, _Arrival]], delays: dict[int, float]
    ) -> Diagnosis:
        rank = max(delays, key=delays.__getitem__)
        lasts = Counter({own.key: last.rank for own, last in pairs}.values())
        often = lasts[rank] / lasts.total()
        if delays[rank] < (0.7 if often > 2 / 3 else 0.9) * sum(delays.values()):
            return _VARYING
        detail = f", the last in {100 * often:.0f} % of the rounds" if lasts.total() > 1 else ""
        is_uneven = often > 2 / 3 and self._computes_more(rank, site)
        return self._blame(
            rank, detail, (_BALANCE_CALL if self._job.is_serial else _BALANCE) if is_uneven else ""
        )

    def _computes_more(self, rank: int, site: Site) -> bool:
        """Return whether a rank clearly has more work than the average other party of a barrier.

        Equal work takes longer on a rank that waits for a processor, or that maps and first reads the pages
        for which it has waited.  So the difference must exceed these waits.
        """
        computing_s = dict.fromkeys(self._waited_s[site.target], 0.0)
        doubtful_s = sum(
            it.runnable_s for each in self._job.recordings for it in each.ranks if it.rank == rank
        )
        for (_, party), seconds in self._job.ranks.items():
            if party in computing_s:
                computing_s[party] += seconds["computing"]
            if party == rank:
                doubtful_s += seconds["pages"]
        own_s = computing_s.pop(rank, 0.0)
        return own_s - doubtful_s > _UNEVEN * statistics.fmean(computing_s.values())

    def _explain_rare(self, site: Site, waited_s: dict[int, float]) -> Diagnosis:
        """Blame the rank that has waited clearly least."""
        (least_s, rank), (second_s, _), *_ = sorted(
            (waited_s.get(it, 0), it) for it in self._waited_s[site.target]
        )
        return self._blame(rank, " in a few long rounds", "") if 2 * least_s < second_s else _VARYING

    def _explain_absence(self, site: Site) -> Diagnosis:
        parties = set(self._waited_s[site.target]) if site.target else {rank for _, rank in self._job.ranks}
        absent = parties - {rank for rank, (at, _) in self._unfinished.items() if at.target == site.target}
        remedy = "" if self._job.is_serial else _REACH  # the end of a call is no barrier of the script
        if len(absent) == 1:
            return self._blame(absent.pop(), ", which has not arrived", remedy)
        who = f"ranks {join_numbers(absent)}" if 0 < len(absent) <= _MAX_NAMED_RANKS else "other ranks"
        return Diagnosis("late rank", f"waiting for {who}, which have not arrived", remedy)

    def _blame(self, rank: int, detail: str, remedy: str) -> Diagnosis:
        site = self._extra_work(rank)
        where = f"; overall, rank {rank} takes longer at {short_place(site)}" if site else ""
        explanation = f"waiting for rank {rank}{detail}"
        if remedy:
            return Diagnosis("late rank", explanation, remedy + where)
        return Diagnosis("late rank", explanation + where)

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
