"""Compares the accesses that ranks have sampled, and decides which of them no synchronization can order.

A *segment* is a part of a rank's run without synchronization.  One segment can happen before another only if
the first release after it precedes the last acquire before the other.  Two things can rule that out:

* **Stamps.**  The job's k-th barrier has the stamp 2k, and any call between it and the next one has 2k + 1.
  A release never precedes an acquire with a lower stamp.
* **Times,** if both ranks read the same clock.

Segments are concurrent if both directions are ruled out.  So the check need not know which object a rank has
used, and every doubt counts as order.
"""

from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import dataclass, field

import numpy as np
import numpy.typing as npt

from dsm.base.types import RegionInfo
from dsm.errors import WireError
from dsm.protocol.wire.races import AccessBatch, Line, SegmentPart, SyncPoint

#: ``struct dsm_access``.
ACCESS = np.dtype(
    [
        ("address", "<i8"),
        ("bytes", "<u4"),
        ("region", "<u4"),
        ("site", "<u4"),
        ("is_write", "<u2"),
        ("page_shift", "<u2"),
    ]
)
#: A rank's history is at most this long.  It must cover the lead of one rank over another.
_KEPT_SEGMENTS, _KEPT_ACCESSES = 2048, 1 << 18
#: Merging larger samples would delay the manager's other work.
_MERGED_ACCESSES = 1 << 13

Accesses = npt.NDArray[np.void]


def pages_of(accesses: Accesses) -> npt.NDArray[np.int64]:
    """Return the address of each access's page."""
    pages: npt.NDArray[np.int64] = accesses["address"] >> accesses["page_shift"] << accesses["page_shift"]
    return pages


class Sample:
    """Some accesses of a segment, by ascending address."""

    def __init__(
        self, segment: Segment, accesses: Accesses, lines: dict[int, Line], regions: dict[int, RegionInfo]
    ) -> None:
        self.segment, self.lines, self.regions = segment, lines, regions
        accesses = accesses[np.lexsort((accesses["is_write"], accesses["site"], accesses["address"]))]
        self.accesses = accesses[np.append(True, accesses[1:] != accesses[:-1])]
        self.pages = pages_of(self.accesses)
        self.has_writes = bool(accesses["is_write"].any())
        self.low, self.high = int(self.pages[0]), int(self.pages[-1])

    def merged(self, other: Sample) -> Sample:
        """Return the accesses of both samples."""
        accesses = np.concatenate([self.accesses, other.accesses])
        return Sample(self.segment, accesses, self.lines | other.lines, self.regions | other.regions)


@dataclass(eq=False)
class Segment:
    """While it is open, `release` is a lower bound."""

    history: History
    number: int
    acquire: SyncPoint
    release: SyncPoint
    samples: list[Sample] = field(default_factory=list)


class History:
    """The latest sampled segments of one rank."""

    def __init__(self, batch: AccessBatch) -> None:
        self.rank, self.node, self.clock = batch.rank, batch.node, batch.clock
        self.segments: list[Segment] = []
        self._accesses = 0

    def add(self, batch: AccessBatch, part: SegmentPart) -> tuple[Segment, Sample | None]:
        """Begin or continue a segment; return it and its new sample."""
        if not self.segments or self.segments[-1].number != part.number:
            self.segments.append(Segment(self, part.number, part.acquire, part.release))
        segment, sample = self.segments[-1], None
        segment.release = part.release
        if part.accesses:
            if len(part.accesses) % ACCESS.itemsize:
                raise WireError("malformed accesses")
            sample = Sample(segment, np.frombuffer(part.accesses, ACCESS), batch.lines, batch.regions)
            self._store(segment.samples, sample)
        while len(self.segments) > _KEPT_SEGMENTS or self._accesses > _KEPT_ACCESSES:
            if oldest := self.segments[0].samples:
                self._accesses -= len(oldest.pop(0).accesses)
            else:
                del self.segments[0]
        return segment, sample

    def _store(self, samples: list[Sample], sample: Sample) -> None:
        """Merge samples of similar sizes, so that a long segment has only a few to compare."""
        while samples and len(samples[-1].accesses) <= min(2 * len(sample.accesses), _MERGED_ACCESSES):
            self._accesses -= len(samples[-1].accesses)
            sample = samples.pop().merged(sample)
        samples.append(sample)
        self._accesses += len(sample.accesses)


class Segments:
    """The histories of a job's ranks."""

    def __init__(self) -> None:
        self._histories: dict[int, History] = {}
        #: Rank -> the process that has it.
        self._processes: dict[int, int] = {}
        #: False once two processes have had one rank, because each counts the barriers from 0.
        self.trusts_stamps = True

    @property
    def clocks(self) -> set[str]:
        """The clocks of all ranks."""
        return {it.clock for it in self._histories.values()}

    def receive(self, batch: AccessBatch) -> Iterator[tuple[Sample, Sample]]:
        """Add a batch, and yield each pair of samples that it shows to be concurrent."""
        if self._processes.setdefault(batch.rank, batch.process) != batch.process:
            self._processes[batch.rank], self.trusts_stamps = batch.process, False
            del self._histories[batch.rank]
        if batch.rank not in self._histories:
            self._histories[batch.rank] = History(batch)
        history = self._histories[batch.rank]
        for part in batch.parts:
            is_continued = history.segments and history.segments[-1].number == part.number
            compared = set(self._concurrent(history.segments[-1])) if is_continued else set()
            segment, new = history.add(batch, part)
            for other in self._concurrent(segment):
                samples = segment.samples if other not in compared else [new] if new else []
                yield from ((mine, theirs) for mine in samples for theirs in other.samples)

    def _concurrent(self, segment: Segment) -> Iterator[Segment]:
        for history in self._histories.values():
            if history is segment.history:
                continue
            others = history.segments
            first = bisect_left(others, True, key=lambda it: self._outlasts(it, segment))
            for index in range(first, len(others)):
                if not self._outlasts(segment, others[index]):
                    break
                if self._outlasts(others[index], segment):  # without stamps, the list may not be sorted
                    yield others[index]

    def _outlasts(self, one: Segment, other: Segment) -> bool:
        """Return whether `one` certainly does not happen before `other`."""
        release, acquire = one.release, other.acquire
        has_stamps = self.trusts_stamps and release.stamp is not None and acquire.stamp is not None
        if has_stamps and release.stamp > acquire.stamp:  # type: ignore[operator]
            return True
        return one.history.clock == other.history.clock and release.time > acquire.time
