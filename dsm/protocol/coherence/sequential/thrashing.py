"""Recognizes thrashing: a node keeps fetching the same pages, although its workers have not synchronized.

Pages that move between two synchronizations are communication, and a few pages that move all the time are
flags or counters.  Neither counts.  A node is thrashing if all of this holds between two synchronizations:

* Many different pages have faulted after the node had received them, and these *repeats* are frequent.
* With n nodes, a worker runs for at most 1/n of the time, so one node at a time would be faster.

docs/internals/turns.md explains the reasons.
"""

from collections import Counter
from typing import NamedTuple

from dsm.protocol.coherence.base import EngineBase, RegionBase
from dsm.protocol.coherence.runs import key_of, page_of

#: Maximum number of faults to remember.
_MAX_FAULTS = 8192
#: At least one in this many faults must be a repeat.
_FAULTS_PER_REPEAT = 8
#: A block belongs to the working set if one in this many of its pages has faulted.
_PAGES_PER_FAULT = 16
#: Size of a block of the working set.
_BLOCK_BYTES = 1 << 20
#: Number of pages whose versions are remembered together.
_SLICE_PAGES = 256
#: Maximum number of blocks in the working set of one region.
_MAX_BLOCKS = 64


class DenseBlock(NamedTuple):
    """Aligned pages of the working set.  They may reach beyond the end of the region."""

    region: int
    page: int
    pages: int
    write: bool


class _Measurement(NamedTuple):
    """The start of a measurement."""

    worker: int
    time: int
    fault_ns: int
    faults: int


class ThrashingDetector:
    """Watches the faults of one node."""

    #: A measurement begins after this many pages have faulted again.  It ends after twice as many.
    repeats = 32
    #: The minimum duration of a measurement.
    sample_ns = 10_000_000

    def __init__(self, engine: EngineBase) -> None:
        self._engine = engine
        self._sync_count = 0
        #: The faults since that synchronization, and the repeats among them, as ``2 * key_of(...) + write``.
        self._faults: set[int] = set()
        self._repeated: set[int] = set()
        #: Key of a slice of pages -> the low bytes of their versions at its first fault.
        self._versions: dict[int, bytes] = {}
        self._sample: _Measurement | None = None

    def fault(self, region: RegionBase, page: int, write: bool, worker: int, now: int) -> bool:
        """Record a fault that has requested its page; return True if the node is thrashing."""
        read_fault = 2 * key_of(region.number, page)
        faults, fault = self._faults, read_fault + write
        if self._sync_count != self._engine.sync_count[0] or len(faults) == _MAX_FAULTS:
            self.reset()
        # The log may report a fault after its page has arrived, and a write may follow a read.
        is_repeat = self._arrivals(region, page) > 1 + write or fault in faults
        faults.add(fault)
        if not is_repeat:
            if write:  # if the log was late, this upgrade made the page's read fault look like a repeat
                self._repeated.discard(read_fault)
            return False
        self._repeated.add(fault)
        repeated, sample = len(self._repeated), self._sample
        if sample is None:
            if repeated >= self.repeats:
                self._sample = _Measurement(worker, now, self._engine.fault_ns(worker), len(faults))
            return False
        elapsed = now - sample.time
        if repeated < 2 * self.repeats or elapsed < self.sample_ns:
            return False
        running = elapsed - (self._engine.fault_ns(sample.worker) - sample.fault_ns)
        are_frequent = len(faults) - sample.faults <= (repeated - self.repeats) * _FAULTS_PER_REPEAT
        if are_frequent and running * len(self._engine.nodes) <= elapsed:
            return True
        self._repeated.clear()
        self._sample = None
        return False

    def _arrivals(self, region: RegionBase, page: int) -> int:
        """Return how often a page has arrived since the first fault in its slice, also through read-ahead."""
        versions, offset = region.table.versions.low_bytes, page % _SLICE_PAGES
        first = page - offset
        before = self._versions.get(key_of(region.number, first))
        if before is None:
            before = self._versions[key_of(region.number, first)] = bytes(
                versions[first : first + _SLICE_PAGES]
            )
        return (versions[page] - before[offset]) % 256

    def reset(self) -> None:
        """Forget all faults."""
        self._sync_count = self._engine.sync_count[0]
        self._faults.clear()
        self._repeated.clear()
        self._versions.clear()
        self._sample = None

    def regions(self) -> set[int]:
        """Return the regions that have had repeats."""
        return {page_of(fault // 2)[0] for fault in self._repeated}

    def working_set(self, region: int, page_size: int) -> list[DenseBlock]:
        """Return the blocks of a region in which the faults were densest, in ascending order."""
        size = max(1, _BLOCK_BYTES // page_size)
        faults = [(page_of(fault // 2), fault % 2) for fault in self._faults]
        pages = {page for (number, page), _ in faults if number == region}
        written = {page // size for (number, page), write in faults if number == region and write}
        counts = Counter(page // size for page in pages).most_common(_MAX_BLOCKS)
        dense = sorted(index for index, count in counts if count * _PAGES_PER_FAULT >= size)
        return [DenseBlock(region, index * size, size, index in written) for index in dense]
