"""Formats the result of the race check, for `dsm run` and for the ranks of other launchers."""

from collections.abc import Iterator

from dsm.base.text import printable
from dsm.protocol.wire.races import Author, Line, Race, RaceReport
from dsm.system.files.source_text import source_text

#: The exit status of a job with a race, or with an incomplete check.  ThreadSanitizer uses the same.
RACE_STATUS = 66
_MAX_SOURCE_LENGTH = 100
#: Time for the coordinator to gather the other nodes' races, after it has stopped waiting for a silent one.
_GATHERING_S = 5.0
_ADVICE = (
    "Two ranks used the same bytes without synchronization, so the result depends on their timing. Order "
    "them with a barrier or lock. If a flag, a pipe or MPI already orders them, call node.release() before "
    "sending and node.acquire() after receiving"
)
_NOTHING = (
    "nothing to check for races: no two ranks used sequential or release arrays. To check heaps, pools or "
    'task engines, use consistency="release" and several nodes'
)
_INEXACT = (
    ". If a race names no synchronization, its lines are each rank's first write to the page, and the racing "
    "write may be a later one"
)


def has_failed(report: RaceReport) -> bool:
    """Return whether the job must exit with `RACE_STATUS`."""
    return report.has_races or bool(report.gaps and report.is_final)


def answer_timeout_s(timeout_s: float | None) -> float | None:
    """Return how long to wait for the answer to a `ReportRaces` with this timeout; None for no limit."""
    return None if timeout_s is None else timeout_s + _GATHERING_S


def unanswered() -> RaceReport:
    """Return the report to use if the nodes have provided none."""
    return RaceReport(gaps=["the nodes did not answer"], is_final=True)


def messages(report: RaceReport) -> Iterator[str]:
    """Yield the messages to print.  Each may have several lines."""
    yield from map(_describe, report.races)
    if count := len(report.races):
        advice = _ADVICE + _INEXACT * any(it.between is None for it in report.races)
        yield f"found {'more than ' * report.has_more}{count} race{'s' * (count > 1)}. {advice}"
    if report.is_final and report.gaps:
        yield f"the race check is incomplete: {'; '.join(report.gaps)}. Run the job again"
    elif report.is_final and not report.has_races:
        yield _closing_line(report)


def _closing_line(report: RaceReport) -> str:
    checked = [f"a sample of the accesses of {report.sampled_ranks} ranks"] * (report.sampled_ranks > 1)
    checked += [f"the writes of {len(report.writers)} nodes"] * (len(report.writers) > 1)
    line = f"no race found in {', or in '.join(checked)}"
    if not checked:
        line = _NOTHING
    return printable(line + "".join(f". Not checked: {it}" for it in report.limits))


def _describe(race: Race) -> str:
    others = f" (and others up to {race.last.name})" if race.last.name != race.first.name else ""
    lines = [f"race in {race.memory}, {race.first.name}{others}"]
    for author in race.authors:
        first, *alternatives = _origins(author)
        lines += [f"  {first}", *(f"    or {each}" for each in alternatives)]
    if race.between:
        lines += _missing_barrier(*race.between)
    return "\n".join(map(printable, lines))


def _missing_barrier(start: Line | None, end: Line | None) -> list[str]:
    if start and start == end:
        return [f"  a barrier is missing between two synchronizations at {_source(*start)}"]
    return [
        f"  a barrier is missing between {_source(*start) if start else 'the start of the program'}",
        f"    and {_source(*end) if end else 'the end of the program'}",
    ]


def _origins(author: Author) -> list[str]:
    verb = "reads" if author.is_read else "writes"
    origins = [
        f"rank {it.rank} (node {author.node}) {verb} at {_source(it.file, it.line, it.is_old)}"
        for it in author.places
    ]
    if author.is_addition:
        origins.insert(0, f"a call of add_at, served by node {author.node}")
    return origins or [f"node {author.node} writes at an unknown line"]


def _source(file: str, line: int, is_old: bool = False) -> str:
    if not file:
        return "an unknown line"
    caveat = " or in a later step" if is_old else ""
    return f"{file}:{line}{caveat}  {source_text(file, line)[:_MAX_SOURCE_LENGTH]}".rstrip()
