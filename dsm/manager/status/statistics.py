"""Answers `node.statistics()` with counters of pages, messages, and the faults of this node's workers."""

from collections.abc import Iterable
from itertools import zip_longest

from dsm.manager.status.parts import Parts
from dsm.manager.workers.session import WorkerSession
from dsm.protocol.wire import control

#: Values by name, and a histogram of latencies.
Counters = tuple[dict[str, int], list[int]]


class StatisticsRequests:
    """Answers `GetStatistics`."""

    def __init__(self, parts: Parts) -> None:
        self._parts = parts
        self._control_block = parts.core.control_block
        #: Sum of the counters of workers that have exited.
        self._past: Counters = ({}, [])
        parts.core.sessions.on(control.GetStatistics, self._answer)

    def remove_worker(self, worker: int) -> None:
        """Add the counters of a worker that has exited to the total."""
        self._past = _sum([self._past, self._control_block.statistics(worker)])

    def _answer(self, session: WorkerSession, number: int, _body: control.GetStatistics) -> None:
        values, latency = self.counters()
        memory = self._parts.residency.memory_limit.status()
        values |= {"memory_used": memory.used, "memory_limit": memory.limit}
        session.answer(number, control.NodeCounters(values, latency))

    def counters(self) -> Counters:
        """Return this node's counters."""
        parts = self._parts
        pages, fast, evictor = parts.pages, parts.pages.fast.records, parts.residency.evictor
        updates, predictor = pages.updates.status.counts, pages.engine.predictor.native
        sequential, traffic = pages.engine.steps.native, parts.core.members.traffic()
        values = {
            "pages_in": sequential.pages_in + updates.pages_in,
            "pages_out": sequential.pages_out + updates.pages_out,
            "bytes_in": sequential.bytes_in + updates.bytes_in,
            "bytes_out": sequential.bytes_out + updates.bytes_out,
            "messages_in": traffic.messages_in,
            "messages_out": traffic.messages_out,
            "message_bytes_in": traffic.bytes_in,
            "message_bytes_out": traffic.bytes_out,
            "invalidations": pages.invalidations,
            "short_faults": fast.faults + updates.faults,
            "short_requests": fast.requests_served + updates.joins_served,
            "pages_planned": predictor.pages_planned,
            "pages_announced": predictor.pages_announced + updates.pages_announced,
            "rows_remote": parts.rows.requester.pieces_served,
            "turns": pages.engine.turns.count,
            "python_events": pages.fast.advice_count
            + sum(it.python_events for it in (pages, parts.incoming, parts.sync)),
            "bytes_evicted": evictor.evicted_bytes,
            "bytes_moved": evictor.moved_bytes,
            "bytes_spilled": evictor.spilled_bytes,
        }
        live = [self._control_block.statistics(worker) for worker in parts.core.sessions.workers]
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
