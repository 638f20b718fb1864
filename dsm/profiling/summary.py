"""Builds the `Summary` of a job from the recordings of its nodes."""

from collections.abc import Iterable, Sequence

from dsm.base import text
from dsm.profiling.costs import JobCosts, no_time
from dsm.profiling.findings import find_causes
from dsm.profiling.model import ACTIVITY_LABELS, ArrayTimes, Finding, LineTimes, RankTimes, Summary
from dsm.protocol.wire.monitoring.profile import ACTIVITIES, ACTIVITY_OF, Activity, Recording

#: dsm's share is small if the ranks wait for less than this share of their time, or this long on average.
SMALL_SHARE, SMALL_S = 0.1, 0.05
#: Smaller findings are left out, or get no remedy unless they come first or move the most bytes.
_LISTED_SHARE, _ADVISED_SHARE = 0.01, 0.05
#: Ranks that end closer together than this may only have started at different times.
_EARLY_S = 1.0
_MAX_ROWS = 200


def summarize(recordings: Sequence[Recording], incomplete: Sequence[int] = ()) -> Summary:
    """Add up the times, and explain the waits unless they are small.

    The recordings of the `incomplete` nodes end before their ranks did.
    """
    job = JobCosts(recordings)
    ranks = [
        RankTimes(it.rank, recording.node, recording.host, it.step, job.ranks[recording.node, it.rank])
        for recording in recordings
        for it in recording.ranks
    ]
    ranks.sort(key=lambda it: it.rank)
    seconds = {activity: sum(it.seconds[activity] for it in ranks) for activity in ACTIVITIES}
    total_s = sum(seconds.values())
    waited_s = total_s - seconds["computing"] - job.unexplained_idle_s
    causes = find_causes(job, total_s)
    if _is_small(waited_s, total_s, len(ranks)) and not _slow_lines(causes, len(ranks)):
        findings: list[Finding] = []
        notes = [f"dsm's share is small: {_mean_wait(waited_s, len(ranks))}."]
        if waited_s > SMALL_SHARE * total_s:
            notes.append("This run is too short for advice.")
    else:
        findings, notes = _select(causes, total_s, len(ranks))
    # A rank that polls for an answer yields its processor, so only the excess is certain to delay computing.
    runnable_s = sum(it.runnable_s for recording in recordings for it in recording.ranks) - waited_s
    if not _is_small(runnable_s, total_s, len(ranks)):
        notes.append(
            f"Computing includes at least {percent(runnable_s / total_s)} spent waiting for a processor."
        )
    elapsed_s = max((it.ended - it.began for it in recordings), default=0.0)
    if any(it.has_sections for it in recordings):
        elapsed_s = min(elapsed_s, max((sum(it.seconds.values()) for it in ranks), default=0.0))
        notes.append("The profile covers only the blocks of node.profile().")
    else:
        notes += _early_end([it for it in recordings if it.node not in incomplete], elapsed_s)
    headline = _headline(elapsed_s, len(ranks), seconds)
    program = next((it.program for each in recordings for it in each.ranks if it.rank == 0), "")
    serial_share = _serial_share(ranks, job.unexplained_idle_s) if job.is_serial else None
    if serial_share and serial_share >= _LISTED_SHARE:
        notes.insert(0, f"{percent(serial_share)} of the script's time was serial: only rank 0 was running.")
    return Summary(
        headline, elapsed_s, seconds, not findings, notes, findings, ranks, _lines(job), _arrays(job),
        program=program, serial_share=serial_share,
    )  # fmt: skip


def _serial_share(ranks: Sequence[RankTimes], left_out_s: float) -> float | None:
    """Return the share of the other ranks' time in which they were idle; None without such ranks."""
    others = [it.seconds for it in ranks if it.rank]
    whole_s = sum(sum(it.values()) for it in others) - left_out_s
    return max(0.0, sum(it["idle"] for it in others) - left_out_s) / whole_s if whole_s > SMALL_S else None


def _is_small(seconds: float, total_s: float, ranks: int) -> bool:
    return seconds <= max(SMALL_SHARE * total_s, SMALL_S * ranks)


def _slow_lines(findings: list[Finding], ranks: int) -> list[Finding]:
    """Return the findings that matter while their lines run, however long the rest of the job is."""
    slow = [it for it in findings if it.own_share >= _LISTED_SHARE]
    matter = (
        sum(it.own_share for it in slow) > SMALL_SHARE and sum(it.seconds for it in slow) > SMALL_S * ranks
    )
    return slow if matter else []


def _mean_wait(waited_s: float, ranks: int) -> str:
    return f"a rank waited for {waited_s / max(1, ranks):.2f} s on average"


def _select(findings: list[Finding], total_s: float, ranks: int) -> tuple[list[Finding], list[str]]:
    """Return the findings that are worth reading, and any note.

    Ranks start at different times, and many programs end with one rank that checks or saves the result.
    These waits come last, because they would hide the costs that grow with the length of the job.
    """
    once = [it for it in findings if it.is_closing or it.cause == "start"]
    rest = [it for it in findings if it not in once]
    rest_s = sum(it.seconds for it in rest)
    once = [it for it in once if it.seconds >= max(_ADVISED_SHARE * total_s, SMALL_S)]
    # Even equal work ends a few percent apart.  That is no cost of dsm, so it is judged separately.
    late_s = sum(it.seconds for it in rest if it.cause == "late rank")
    notes = []
    if _is_small(max(late_s, rest_s - late_s), total_s, ranks):
        if not (slow := _slow_lines(rest, ranks)):
            return once, [
                f"Between the start and the end, dsm's share is small: {_mean_wait(rest_s, ranks)}."
            ]
        rest, notes = slow, ["The whole job waits little, but these lines wait for much of their own time."]
    rest[1:] = [it for it in rest[1:] if max(it.share, it.own_share) >= _LISTED_SHARE]
    heaviest = max(rest, key=lambda it: it.moved_bytes)  # a real network is slower than one host
    for finding in rest[1:]:
        if max(finding.share, finding.own_share) < _ADVISED_SHARE and finding is not heaviest:
            finding.remedy = ""
    return rest + once, notes


def _early_end(recordings: Sequence[Recording], elapsed_s: float) -> list[str]:
    """Return a note if a rank ran from the start but ended early, because that imbalance causes no wait."""
    ranks = [it for recording in recordings for it in recording.ranks]
    began = min((it.began for it in recordings), default=0.0)
    ends = [(it.began - began + it.seconds, it.rank) for it in ranks if 0 <= it.began - began < elapsed_s / 5]
    seconds, rank = min(ends, default=(elapsed_s, 0))
    is_early = elapsed_s - seconds > max(elapsed_s / 3, _EARLY_S)
    return [f"Rank {rank} ended after {percent(seconds / elapsed_s)} of the job's time."] if is_early else []


def percent(share: float) -> str:
    """Return a fraction as ``64 %``."""
    return f"{100 * share:.0f} %"


def _headline(elapsed_s: float, ranks: int, seconds: dict[Activity, float]) -> str:
    total_s = sum(seconds.values())
    shares = [
        f"{percent(each / total_s)} {ACTIVITY_LABELS[activity]}"
        for activity, each in seconds.items()
        if each > 0.005 * total_s
    ]
    return f"{text.seconds(elapsed_s)} on {text.plural(ranks, 'rank')}: {', '.join(shares) or 'no time yet'}"


def _lines(job: JobCosts) -> list[LineTimes]:
    lines: dict[tuple[str, int], LineTimes] = {}
    for site, cost in job.sites.items():
        line = lines.setdefault((site.file, site.line), LineTimes(site.file, site.line, cost.text, no_time()))
        line.seconds[ACTIVITY_OF[site.kind]] += cost.seconds
        line.moved_bytes += cost.moved_bytes
    for it in job.serial:  # without a profile, only these samples have rank 0's own time
        if it.file and (known := lines.get((it.file, it.line))):
            known.seconds["computing"] = max(known.seconds["computing"], it.seconds - known.seconds["pages"])
    return _costliest(lines.values())


def _arrays(job: JobCosts) -> list[ArrayTimes]:
    arrays = {name: ArrayTimes(name, no_time(), job.moved_bytes(name)) for name in job.arrays}
    for site, cost in job.sites.items():
        if site.target in arrays and (activity := ACTIVITY_OF[site.kind]) in ("pages", "memory"):
            arrays[site.target].seconds[activity] += cost.seconds
    return _costliest(arrays.values())


def _costliest[T: (LineTimes, ArrayTimes)](rows: Iterable[T]) -> list[T]:
    return sorted(rows, key=lambda it: (-sum(it.seconds.values()), -it.moved_bytes))[:_MAX_ROWS]
