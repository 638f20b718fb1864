"""`Statistics`, the counters that `Node.statistics` returns."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields

from dsm.base.public import public


@public
@dataclass(frozen=True)
class Statistics:
    """A node's counters, which cover all its workers and start at zero when its manager starts.

    Attributes
    ----------
    faults_read, faults_write
        Page faults caused by reads and by writes.
    faults_local
        Faults that this node handled without sending a message to another node.
    pages_in, pages_out
        Pages received from and sent to other nodes.
    bytes_in, bytes_out
        Total size of those pages in bytes.
    messages_in, messages_out
        Messages of all kinds received from and sent to other nodes.
    message_bytes_in, message_bytes_out
        Total size of these messages in bytes, including pages.
    invalidations
        Pages that this node dropped because another node wrote to them.
    mprotects
        Calls to mprotect(2) that workers made.
    merges
        Memory maps that were merged because a process was close to vm.max_map_count.  Each merge causes
        additional faults later.
    poisoned
        Faults that ended in an error.
    lease_late_ns
        With ``consistency="bounded"``, the total time in nanoseconds by which copies expired too late because
        the machine was busy.  If this is 0, no read returned a value that was older than allowed.
    latency_ns_log2
        Histogram of fault latencies.  The entry with index k counts faults that took 2^k to 2^(k+1)
        nanoseconds.
    short_faults, short_requests
        Faults of this node, and page requests from other nodes, that the manager served on its fast path,
        without running Python.
    pages_planned
        Pages, or write access to them, that a prefetch plan obtained before a worker needed them.
    memory_used, memory_limit
        The bytes that count towards the node's memory limit right now, and that limit (0 for none).
    bytes_evicted, bytes_moved
        Memory that eviction has freed, and the part of it whose pages moved to other nodes.
    bytes_spilled
        Memory that was freed by paging out to the spill files.
    python_events
        Worker events (faults, calls and acknowledgements) and coherence and synchronization messages that the
        manager handled in Python, plus the times that Python revised a plan or looked for thrashing.  Each
        takes several times as long as an event on the fast path.
    fault_ns
        The total time in nanoseconds that workers spent in the faults of `latency_ns_log2`, or waiting for
        announced pages.
    turns
        How often this node ran alone, because several nodes kept taking the same pages from each other.
    pages_announced
        Pages, or write access to them, that were requested together because a fancy index selected them.
    rows_remote
        Rows of fancy indices that other nodes loaded or stored for this one, without moving their pages.
        This includes `Node.take` and `Node.add_at`, whose rows count once for each 4 KiB that they touch.
    """

    faults_read: int = 0
    faults_write: int = 0
    faults_local: int = 0
    pages_in: int = 0
    pages_out: int = 0
    bytes_in: int = 0
    bytes_out: int = 0
    messages_in: int = 0
    messages_out: int = 0
    message_bytes_in: int = 0
    message_bytes_out: int = 0
    invalidations: int = 0
    mprotects: int = 0
    merges: int = 0
    poisoned: int = 0
    lease_late_ns: int = 0
    latency_ns_log2: tuple[int, ...] = ()
    short_faults: int = 0
    short_requests: int = 0
    memory_used: int = 0
    memory_limit: int = 0
    bytes_evicted: int = 0
    bytes_moved: int = 0
    bytes_spilled: int = 0
    pages_planned: int = 0
    python_events: int = 0
    fault_ns: int = 0
    turns: int = 0
    pages_announced: int = 0
    rows_remote: int = 0

    @property
    def faults(self) -> int:
        """Total number of read and write faults."""
        return self.faults_read + self.faults_write

    def latency_ns(self, quantile: float) -> int:
        """Return an upper bound on a fault latency quantile in nanoseconds, or 0 if there were no faults.

        Parameters
        ----------
        quantile
            A number from 0 to 1; 0.5 is the median.
        """
        rank, seen = quantile * sum(self.latency_ns_log2), 0
        for power, count in enumerate(self.latency_ns_log2):
            seen += count
            if count and seen >= rank:
                return int(2 << power)
        return 0


_NAMES = {field.name for field in fields(Statistics)} - {"latency_ns_log2"}


def statistics_of(values: Mapping[str, int], latency_ns_log2: Sequence[int]) -> Statistics:
    """Convert a manager's counters to `Statistics`, dropping those that are not public."""
    known = {name: value for name, value in values.items() if name in _NAMES}
    return Statistics(**known, latency_ns_log2=tuple(latency_ns_log2))
