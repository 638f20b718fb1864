"""Gathers the races of all nodes when a program or a job ends.

`dsm run` asks once, after all workers have exited.  Under other launchers, each rank asks as it ends.  All
requests go to the coordinator's node.  It answers them one at a time, and lists each race only once.

All steps of a request share one deadline.  After it, each waits only briefly, so that a stopped node does not
hide the races that the others have found.
"""

import time
from collections import deque
from collections.abc import Callable, Generator, Sequence
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from dsm.errors import Status
from dsm.manager.core import Core
from dsm.manager.pages.driver import PageDriver
from dsm.manager.pages.release import ReleaseDriver
from dsm.manager.peers.rpc import TIMEOUT_S
from dsm.manager.races.samples import SampleRouter
from dsm.manager.workers.session import WorkerSession
from dsm.protocol.races.accesses import AccessChecker
from dsm.protocol.races.findings import Findings, in_block, name_members
from dsm.protocol.wire.membership import MetaKind
from dsm.protocol.wire.monitoring.status import SilentNode
from dsm.protocol.wire.races import (
    AccessBatch,
    FlushChanges,
    NameBlocks,
    ObjectMembers,
    RaceQuestion,
    RaceReport,
    ReportRaces,
    Spot,
    TakeRaces,
)

_NODE_LOST = "a node died or left"
_Reply = Callable[[RaceReport], None]
#: Yields each question with the nodes to ask.  Receives the answers, and the live nodes that gave none.
_Steps = Generator[tuple[RaceQuestion, set[int]], tuple[list[RaceReport], set[int]]]


class _JobResults(msgspec.Struct):
    has_release_memory: bool
    findings: Findings = msgspec.field(default_factory=Findings)
    accesses: AccessChecker = msgspec.field(default_factory=AccessChecker)
    #: The number of races that ranks have printed.
    listed: int = 0
    writers: set[int] = set()
    gaps: set[str] = set()
    #: Nodes that have not answered in time.  Only the final report waits for them again.
    silent: set[int] = set()
    ended_ranks: set[int | None] = set()


class _QueuedReport(NamedTuple):
    steps: _Steps
    timeout_s: float | None
    began: float


def _left_s(timeout_s: float | None, began: float, least_s: float) -> float | None:
    """Return the rest of a timeout that began at a monotonic time, but at least `least_s`."""
    return None if timeout_s is None else max(timeout_s - (time.monotonic() - began), least_s)


class RaceReports:
    """Answers `ReportRaces`.

    Parameters
    ----------
    core, pages, release
        This node.
    take
        `RaceDriver.take`.
    find_block
        Returns the start of the block in this node's pools that contains an address, or None.
    """

    def __init__(
        self, core: Core, pages: PageDriver, release: ReleaseDriver, take: Callable[[], RaceReport],
        find_block: Callable[[int], int | None],
    ) -> None:  # fmt: skip
        members = self._members = core.members
        self._fence = pages.engine.fence
        self._loop = core.loop
        self._find_block = find_block
        self._job = _JobResults(False)
        samples = self._samples = SampleRouter(lambda *asked: self._ask(members.coordinator, *asked))
        #: The first report is in progress.
        self._reports: deque[_QueuedReport] = deque()
        self._handlers: dict[type, Callable[[Any, _Reply], None]] = {
            ReportRaces: self._enqueue,
            FlushChanges: lambda _, reply: release.release(lambda _: reply(RaceReport())),
            TakeRaces: lambda _, reply: reply(replace(take(), workers=len(core.sessions.workers))),
            NameBlocks: self._name_blocks,
            AccessBatch: lambda batch, reply: reply(samples.check(self._job.accesses, batch)),
            ObjectMembers: lambda found, reply: reply(samples.note_members(found)),
        }
        self._fanout = core.fanout(MetaKind.ASK_RACES, MetaKind.RACES, self._answer)
        core.sessions.on(ReportRaces, self._requested)
        core.sessions.on(AccessBatch, samples.forward)
        core.sessions.on(ObjectMembers, samples.forward)
        pages.events.on_added.subscribe(self._note_region)
        members.on_node_lost.subscribe(self._note_loss)

    def flush_all(self, then: Callable[[], None]) -> None:
        """Have the changes of all nodes checked, because a region is about to lose its twins."""
        self._fanout.ask(
            self._members.nodes if self._fence.checked else (), FlushChanges(), lambda *_: then()
        )

    def _note_region(self, number: int) -> None:
        self._job.has_release_memory |= number in self._fence.checked

    def _note_loss(self, _node: int) -> None:
        if self._job.has_release_memory or self._job.accesses.ranks:
            self._job.gaps.add(_NODE_LOST)

    def _requested(self, session: WorkerSession, number: int, request: ReportRaces) -> None:
        def answered(report: RaceReport | None) -> None:
            if report is None:
                session.fail(number, Status.NODE_LOST, "the coordinator died")
            else:
                session.answer(number, report)

        def forward(*_: object) -> None:
            left_s = _left_s(request.timeout_s, began, 0.0)
            self._ask(self._members.coordinator, replace(request, timeout_s=left_s), answered)

        began = time.monotonic()
        self._fanout.ask([self._members.node], FlushChanges(), forward, timeout_s=request.timeout_s)

    # -- questions between nodes -------------------------------------------------------------------------

    def _ask(self, node: int, question: RaceQuestion, then: Callable[[RaceReport | None], None]) -> None:
        if node == self._members.node:
            self._answer(question, then)
        else:
            self._fanout.ask_one(node, question, then)

    def _answer(self, question: RaceQuestion, reply: _Reply) -> None:
        self._handlers[type(question)](question, reply)

    def _name_blocks(self, question: NameBlocks, reply: _Reply) -> None:
        def named(spot: Spot) -> Spot:
            block = self._find_block(spot.address)
            return spot if block is None else Spot(spot.address, in_block(spot.address, block))

        races = (replace(it, first=named(it.first), last=named(it.last)) for it in question.races)
        reply(RaceReport([it for it in races if it not in question.races]))

    # -- on the coordinator's node -----------------------------------------------------------------------

    def _enqueue(self, request: ReportRaces, reply: _Reply) -> None:
        self._reports.append(_QueuedReport(self._report(request, reply), request.timeout_s, time.monotonic()))
        if len(self._reports) == 1:
            self._begin_report()

    def _begin_report(self) -> None:
        self._ask_all(*next(self._reports[0].steps))

    def _ask_all(self, question: RaceQuestion, nodes: set[int]) -> None:
        _, timeout_s, began = self._reports[0]
        self._fanout.ask(nodes, question, self._continue, timeout_s=_left_s(timeout_s, began, TIMEOUT_S))

    def _continue(self, answers: dict[int, RaceReport], silent: Sequence[SilentNode]) -> None:
        late = {it.node for it in silent}.intersection(self._members.nodes)
        if len(late) < len(silent):
            self._job.gaps.add(_NODE_LOST)
        try:
            step = self._reports[0].steps.send((list(answers.values()), late))
        except StopIteration:
            self._reports.popleft()
            if self._reports:
                self._loop.call_later(0, self._begin_report)  # a long queue would overflow the stack
        else:
            self._ask_all(*step)

    def _report(self, request: ReportRaces, reply: _Reply) -> _Steps:
        job, is_alone = self._job, request.size == 1
        if not is_alone:
            if request.rank in job.ended_ranks:  # it has attached again, or an earlier job was killed
                job.ended_ranks, job.listed = set(), 0
            job.ended_ranks.add(request.rank)
        nodes, unflushed = set(self._members.nodes), set[int]()
        if is_final := is_alone or len(job.ended_ranks) >= request.size:
            _, unflushed = yield FlushChanges(), nodes
        else:
            nodes -= job.silent
        parts, silent = yield TakeRaces(), nodes
        job.silent |= silent
        job.gaps.update(f"node {it} did not answer" for it in silent)
        job.gaps.update(f"node {it} could not flush its last writes" for it in unflushed - silent)
        workers, has_more = 0, False
        for part in parts:
            job.writers.update(part.writers)
            job.gaps.update(part.gaps)
            workers += part.workers
            has_more |= part.has_more
            for race in part.races:
                job.findings.add(race)
        for race in job.accesses.take():
            job.findings.add(race)
        if races := job.findings.races[0 if is_alone else job.listed :]:
            parts, _ = yield NameBlocks(races), nodes - silent
            named = {(it.first.address, it.authors): it for part in parts for it in part.races}
            races = [named.get((it.first.address, it.authors), it) for it in races]
            races = [name_members(it, self._samples.objects.values()) for it in races]
        if not is_alone:
            job.listed += len(races)
        is_bystander = is_alone and workers > 1  # it must leave the results to the job that is running
        if is_final and not is_bystander:
            self._job = _JobResults(bool(self._fence.checked))
        reply(
            RaceReport(
                races,
                has_more or job.findings.has_more,
                sorted(job.gaps),
                sorted(job.writers),
                has_races=bool(job.findings.races),
                is_final=is_final,
                sampled_ranks=len(job.accesses.ranks),
                limits=job.accesses.limits(),
            )
        )
