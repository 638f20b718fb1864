"""Finds races in the ranks' sampled accesses: concurrent ones that share a byte, of which one is a write.

The coordinator's node does this for the whole job.  Samples that share only a page make it a suspect.
"""

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from dsm.base.types import RegionInfo
from dsm.errors import WireError
from dsm.protocol.races.checker import Conflict
from dsm.protocol.races.findings import describe
from dsm.protocol.races.segments import Accesses, Sample, Segment, Segments, pages_of
from dsm.protocol.races.suspects import Suspects
from dsm.protocol.wire.races import MAX_RACES, AccessBatch, Author, Line, Race, WritePlace

_Indices = npt.NDArray[np.intp]
#: A region, and two source lines.
_Key = tuple[int, frozenset[Line]]
_OTHER_CALLS = (
    "accesses on different hosts between which both ranks used a lock, an atomic, or a named or group barrier"
)


@dataclass
class _Found:
    info: RegionInfo
    conflict: Conflict
    #: They may still be open, so their ends are read only for the report.
    segments: tuple[Segment, Segment]
    #: A loop's first step begins at a barrier before the loop, so the report prefers the second step.
    has_recurred: bool = False


class AccessChecker:
    """Checks the samples of one job."""

    def __init__(self) -> None:
        self.suspects = Suspects()
        #: The ranks that have accessed an array.
        self.ranks: set[int] = set()
        self._segments = Segments()
        self._limits: set[str] = set()
        self._found: dict[_Key, _Found] = {}

    def receive(self, batch: AccessBatch) -> None:
        """Check the accesses of a rank; raise `WireError` if they are malformed."""
        self._limits.update(batch.limits)
        if batch.parts:
            self.ranks.add(batch.rank)
        try:
            for one, other in self._segments.receive(batch):
                if (one.has_writes or other.has_writes) and one.low <= other.high and other.low <= one.high:
                    self._compare(one, other)
        except KeyError as error:
            raise WireError(f"accesses name the unknown site or region {error}") from None

    def limits(self) -> list[str]:
        """Describe the accesses that could not be checked."""
        limits = set(self._limits)
        if len(self._segments.clocks) > 1 and self._segments.trusts_stamps:
            limits.add(_OTHER_CALLS)
        if not self._segments.trusts_stamps:
            limits.add("reads that did not overlap the write on one host, because a rank attached twice")
        return sorted(limits)

    def take(self) -> list[Race]:
        """Return and forget the races so far."""
        found, self._found = self._found, {}
        return [_race(it) for it in found.values()]

    def _compare(self, one: Sample, other: Sample) -> None:
        pages = np.union1d(_written_and_used(one, other), _written_and_used(other, one))
        if not len(pages):
            return
        ours, theirs = (it.accesses[_is_among(it.pages, pages)] for it in (one, other))
        for (first, reads_or_writes), (second, writes) in (
            ((one, ours), (other, theirs)),
            ((other, theirs), (one, ours)),
        ):
            self._report(first, second, *_overlaps(reads_or_writes, writes[writes["is_write"] > 0]))
        self._suspect(one, other, *(it[np.searchsorted(pages_of(it), pages)] for it in (ours, theirs)))

    def _report(self, first: Sample, second: Sample, accesses: Accesses, writes: Accesses) -> None:
        low = np.maximum(accesses["address"], writes["address"])
        high = np.minimum(accesses["address"] + accesses["bytes"], writes["address"] + writes["bytes"]) - 1
        for key, group in _by_cause(first, second, accesses, writes):
            info, at = first.regions[key[0]], group[np.argmin(low[group])]
            authors = _author(second, writes[at]), _author(first, accesses[at])
            is_between_nodes = authors[0].node != authors[1].node
            if info.options.consistency == "release" and is_between_nodes and not authors[1].is_read:
                continue  # the check of all changes finds it
            span = int(low[at]) - info.address, int(high[group].max()) - info.address
            conflict, segments = Conflict(*span, authors), (first.segment, second.segment)
            if known := self._found.get(key):
                lowest = min(known.conflict, conflict, key=lambda it: it.first)
                known.conflict = lowest._replace(last=max(known.conflict.last, conflict.last))
                if not known.has_recurred and set(segments).isdisjoint(known.segments):
                    known.segments, known.has_recurred = segments, True
            elif len(self._found) <= MAX_RACES:
                self._found[key] = _Found(info, conflict, segments)

    def _suspect(self, one: Sample, other: Sample, ours: Accesses, theirs: Accesses) -> None:
        """The arguments have the lowest access to each page.  The higher one is where two parts meet."""
        addresses = np.maximum(ours["address"], theirs["address"])
        for key, group in _by_cause(one, other, ours, theirs):
            self.suspects.add(key, one.regions[key[0]], addresses[group].tolist())


def _is_among(values: npt.NDArray[np.int64], ascending: npt.NDArray[np.int64]) -> npt.NDArray[np.bool_]:
    found: npt.NDArray[np.bool_] = ascending[np.searchsorted(ascending, values) % len(ascending)] == values
    return found


def _written_and_used(writer: Sample, user: Sample) -> npt.NDArray[np.int64]:
    written: npt.NDArray[np.int64] = writer.pages[writer.accesses["is_write"] > 0]
    return written[_is_among(written, user.pages)]


def _overlaps(one: Accesses, other: Accesses) -> tuple[Accesses, Accesses]:
    """Return pairs of accesses that share a byte.  Both arguments have ascending addresses."""
    one, other = one[one["bytes"] > 0], other[other["bytes"] > 0]
    (inner, outer), (other_inner, other_outer) = _starts_inside(one, other), _starts_inside(other, one)
    return one[np.concatenate([inner, other_outer])], other[np.concatenate([outer, other_inner])]


def _starts_inside(inner: Accesses, outer: Accesses) -> tuple[_Indices, _Indices]:
    """Pair each inner access with the last outer one that begins before it, if that contains its start."""
    before = np.searchsorted(outer["address"], inner["address"], "right") - 1
    at = np.flatnonzero(before >= 0)
    nearest = outer[before[at]]
    at = at[inner["address"][at] < nearest["address"] + nearest["bytes"]]
    return at, before[at]


def _by_cause(
    one: Sample, other: Sample, ours: Accesses, theirs: Accesses
) -> Iterator[tuple[_Key, _Indices]]:
    """Group pairs of accesses.  Skip pairs from different regions, of which one has reused the address."""
    causes = ours["region"].astype(np.int64) << 32 | ours["site"] << 16 | theirs["site"]
    for cause in np.unique(causes[ours["region"] == theirs["region"]]):
        group = np.flatnonzero((causes == cause) & (ours["region"] == theirs["region"]))
        lines = one.lines[int(ours["site"][group[0]])], other.lines[int(theirs["site"][group[0]])]
        yield (int(cause >> 32), frozenset(lines)), group


def _author(sample: Sample, access: np.void) -> Author:
    history = sample.segment.history
    place = WritePlace(history.rank, *sample.lines[int(access["site"])])
    return Author(history.node, (place,), is_read=not access["is_write"])


def _race(found: _Found) -> Race:
    """Both segments lack the barrier.  Name the one with more known lines, or that of the lower rank."""
    segments = sorted(found.segments, key=lambda it: it.history.rank)
    ends = [(it.acquire.line, it.release.line) for it in segments]
    between = max(ends, key=lambda lines: sum(bool(it and it[0]) for it in lines))
    return describe(found.info, found.conflict, between)
