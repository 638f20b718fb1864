"""Answers the dashboard's questions from counters and tables that the node keeps anyway.

The manager only copies numbers.  The dashboard's own process combines them, computes rates and serves HTTP.
"""

import functools
import time
from collections.abc import Callable

import numpy as np
import numpy.typing as npt

from dsm.manager.profile.source import program_line
from dsm.manager.status.parts import Parts
from dsm.manager.status.snapshot import StatusRequests
from dsm.manager.status.statistics import StatisticsRequests
from dsm.manager.workers.session import WorkerSession
from dsm.protocol.coherence.page_table.states import READABLE, State
from dsm.protocol.coherence.page_table.table import LOST
from dsm.protocol.wire import control
from dsm.protocol.wire import membership as meta
from dsm.protocol.wire.membership import MetaKind
from dsm.protocol.wire.monitoring import observation as wire
from dsm.protocol.wire.monitoring.status import SilentNode

#: How long workers keep sampling their faults after a question.
SAMPLING_NS = 30_000_000_000
_PRESENT = np.array([state in READABLE or state is State.DORMANT for state in State], np.uint8)


class ObservationRequests:
    """Answers `Observe` requests, and the questions that other nodes send for them."""

    def __init__(self, parts: Parts, status: StatusRequests, statistics: StatisticsRequests) -> None:
        core = parts.core
        sessions = self._sessions = core.sessions
        self._members = core.members
        self._control_block = core.control_block
        self._engine = parts.pages.engine
        self._frames = parts.pages.frames
        self._pools = parts.services.pools
        self._profiler = parts.profiler
        self._status = status
        self._statistics = statistics
        self._fanout = core.fanout(MetaKind.ASK_OBSERVATION, MetaKind.OBSERVATION, self._answer)
        sessions.on(wire.Observe, self._ask)

    def _ask(self, session: WorkerSession, number: int, body: wire.Observe) -> None:
        def gathered(parts: dict[int, wire.ObservationPart], silent: tuple[SilentNode, ...]) -> None:
            is_map = isinstance(body.question, wire.MapQuestion)
            regions = [] if is_map else [frames.region for frames in self._frames.values()]
            data = meta.encode(wire.Observation(self._members.cluster.hex(), parts, silent, regions))
            session.answer_in_file(number, control.StatusReply(len(data)), (data,))

        self._fanout.ask(self._members.nodes, body.question, gathered)

    def _answer(
        self, question: wire.ObservationQuestion, reply: Callable[[wire.ObservationPart], None]
    ) -> None:
        reply(self._map(question) if isinstance(question, wire.MapQuestion) else self._activity(question))

    def _activity(self, question: wire.ActivityQuestion) -> wire.NodeActivity:
        began = time.thread_time()
        until = time.monotonic_ns() + SAMPLING_NS
        return wire.NodeActivity(
            self._status.node_status(count_pages=False),
            self._members.coordinator,
            *self._statistics.counters(),
            resident={n: it.resident_bytes for n, it in self._frames.items()},
            heaps=self._pools(),
            samples=[
                wire.FaultSample(region, page, write, *program_line(stack))
                for worker in self._sessions.workers
                for region, page, write, stack in self._control_block.take_samples(worker, until)
            ],
            faults=[self._faults(*each) for each in question.tracked],
            recording=self._profiler.watch(until),
            cost_s=time.thread_time() - began,
        )

    def _faults(self, number: int, page: int) -> int:
        region = self._engine.regions.get(number)
        if region is None or page >= region.table.pages:
            return 0
        return region.table.faults_read.of(page) + region.table.faults_write.of(page)

    def _map(self, question: wire.MapQuestion) -> wire.MapPart:
        engine = self._engine
        region = engine.regions.get(question.region)
        if region is None:
            return wire.MapPart()
        pages = _representatives(question, region.table.pages)
        states = region.table.states[pages]
        owners = region.table.owners[pages]
        lost = set(engine.dead)
        if self._frames[question.region].region.options.replicas:
            lost -= {company.number for company in self._members.group_config.companies if company.chain}
        if lost:
            owners[np.isin(region.placement.directories(pages), list(lost))] = LOST
        return wire.MapPart(owners.astype("<u2").tobytes(), _PRESENT[states].tobytes())


@functools.lru_cache(16)
def _representatives(question: wire.MapQuestion, pages: int) -> npt.NDArray[np.int64]:
    """Return one page of each cell.  A fixed place in the cell could show a cyclic array in one colour."""
    cells = np.arange(question.cells, dtype=np.int64)
    within = (cells * 0.6180339887498949 % 1 * question.step).astype(np.int64)
    chosen: npt.NDArray[np.int64] = np.minimum(question.page + cells * question.step + within, pages - 1)
    return chosen
