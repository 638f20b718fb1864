"""Formats the result of the race check, for `dsm run` and for the ranks of other launchers."""

from __future__ import annotations

from collections.abc import Iterator

from dsm.base.text import printable
from dsm.protocol.wire.races import Author, Race, RaceReport, WritePlace
from dsm.system.files.source_text import source_text

#: The exit status of a job with a race, or with an incomplete check.  ThreadSanitizer uses the same.
RACE_STATUS = 66
_MAX_SOURCE_LENGTH = 100
#: Time for the coordinator to gather the other nodes' races, after it has stopped waiting for a silent one.
_GATHERING_S = 5.0
_ADVICE = (
    "Two nodes changed the same bytes without synchronization, so an update can be lost. Order the writes "
    "with a lock or barrier. Each line is where a rank began to write to the page; the racing write may be a "
    "later one"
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
        yield f"found {'more than ' * report.has_more}{count} race{'s' * (count > 1)}. {_ADVICE}"
    if report.is_final and report.gaps:
        yield f"the race check is incomplete: {'; '.join(report.gaps)}. Run the job again"
    elif report.is_final and not report.has_races:
        yield _closing_line(report)


def _closing_line(report: RaceReport) -> str:
    if report.nodes < 2:
        return "nothing to check for races: the job has one node. Try `dsm run -n 2 --nodes 2`"
    if not report.has_release_memory:
        return (
            'nothing to check for races: no array has consistency="release". Pass --consistency release, or '
            "set DSM_HEAP_CONSISTENCY=release for heaps. A consistency= argument in the program overrides "
            "both"
        )
    if len(report.writers) < 2:
        who = f"only node {report.writers[0]}" if report.writers else "no node"
        return f'no race found: {who} changed arrays with consistency="release"'
    return f"no race found in the writes of {len(report.writers)} nodes"


def _describe(race: Race) -> str:
    others = f" (and others up to {race.last.name})" if race.last.name != race.first.name else ""
    lines = [f"race in {race.memory}, {race.first.name}{others}"]
    for author in race.authors:
        first, *alternatives = _origins(author)
        lines += [f"  {first}", *(f"    or {each}" for each in alternatives)]
    return "\n".join(map(printable, lines))


def _origins(author: Author) -> list[str]:
    origins = [f"rank {place.rank} (node {author.node}) at {_line(place)}" for place in author.places]
    if author.is_addition:
        origins.insert(0, f"a call of add_at, served by node {author.node}")
    return origins or [f"node {author.node} at an unknown line"]


def _line(place: WritePlace) -> str:
    if not place.file:
        return "an unknown line"
    caveat = " or in a later step" if place.is_old else ""
    source = source_text(place.file, place.line)[:_MAX_SOURCE_LENGTH]
    return f"{place.file}:{place.line}{caveat}  {source}".rstrip()
