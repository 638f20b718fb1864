"""Answers `node.statistics()` with counters of pages, messages, and the faults of this node's workers."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import zip_longest

from dsm._native import ControlBlock
from dsm.manager.eviction.evictor import Evictor
from dsm.manager.pages.driver import PageDriver
from dsm.manager.peers.membership import Membership
from dsm.manager.sync.router import Sync
from dsm.manager.workers.session import Sessions, WorkerSession
from dsm.protocol.coherence.remote_access import RemoteAccess
from dsm.protocol.wire import control
from dsm.protocol.wire.monitoring.status import MemoryStatus

#: Values by name, and a histogram of latencies.
Counters = tuple[dict[str, int], list[int]]


class StatisticsRequests:
    """Answers `GetStatistics`.

    Parameters
    ----------
    sessions, control_block
        This node's workers and their counters.
    members
        Counts messages.
    pages, evictor, remote
        Count pages and rows.
    sync
        Counts synchronization messages.
    memory
        Returns this node's memory use and limit.
    """

    def __init__(
        self,
        sessions: Sessions,
        control_block: ControlBlock,
        members: Membership,
        pages: PageDriver,
        evictor: Evictor,
        remote: RemoteAccess,
        sync: Sync,
        memory: Callable[[], MemoryStatus],
    ) -> None:
        self._sessions = sessions
        self._control_block = control_block
        self._members = members
        self._pages = pages
        self._evictor = evictor
        self._remote = remote
        self._sync = sync
        self._memory = memory
        #: Sum of the counters of workers that have exited.
        self._past: Counters = ({}, [])
        sessions.on(control.GetStatistics, self._answer)

    def remove_worker(self, worker: int) -> None:
        """Add the counters of a worker that has exited to the total."""
        self._past = _sum([self._past, self._control_block.statistics(worker)])

    def _answer(self, session: WorkerSession, number: int, _body: control.GetStatistics) -> None:
        values, latency = self.counters()
        memory = self._memory()
        values |= {"memory_used": memory.used, "memory_limit": memory.limit}
        session.answer(number, control.NodeCounters(values, latency))

    def counters(self) -> Counters:
        """Return this node's counters."""
        pages, fast = self._pages, self._pages.fast.native
        traffic = self._members.traffic()
        values = {
            "pages_in": pages.pages_in + fast.pages_in,
            "pages_out": pages.pages_out + fast.pages_out,
            "pages_direct": pages.loans.pages_in,
            "bytes_in": pages.bytes_in + fast.bytes_in,
            "bytes_out": pages.bytes_out + fast.bytes_out,
            "messages_in": traffic.messages_in,
            "messages_out": traffic.messages_out,
            "message_bytes_in": traffic.bytes_in,
            "message_bytes_out": traffic.bytes_out,
            "invalidations": pages.invalidations,
            "short_faults": fast.faults,
            "short_requests": fast.requests_served,
            "pages_planned": pages.engine.pages_planned + fast.pages_planned,
            "pages_announced": fast.pages_announced,
            "rows_remote": self._remote.rows_served,
            "turns": pages.engine.turns.count,
            "python_events": pages.python_events + pages.fast.python_events + self._sync.python_events,
            "bytes_evicted": self._evictor.evicted_bytes,
            "bytes_moved": self._evictor.moved_bytes,
            "bytes_spilled": self._evictor.spilled_bytes,
        }
        live = [self._control_block.statistics(worker) for worker in self._sessions.workers]
        counters, latency = _sum([self._past, *live])
        return values | counters, latency


def _sum(parts: Iterable[Counters]) -> Counters:
    values: dict[str, int] = {}
    latency: list[int] = []
    for counters, buckets in parts:
        for key, value in counters.items():
            values[key] = values.get(key, 0) + value
        latency = [a + b for a, b in zip_longest(latency, buckets, fillvalue=0)]
    return values, latency
