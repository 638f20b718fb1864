"""Connects a node's recorder and checker to its pages and links, and keeps what the checker finds."""

from collections.abc import Callable
from functools import partial

from dsm.manager.arrays.regions import RegionRequests
from dsm.manager.core import Core
from dsm.manager.pages.driver import PageDriver
from dsm.manager.pages.release import ReleaseDriver
from dsm.manager.peers.link import Link
from dsm.manager.races.changes import ChangeFinder
from dsm.manager.races.places import WritePlaces
from dsm.protocol.coherence.rows.service import RowService
from dsm.protocol.races.checker import Checker
from dsm.protocol.races.findings import Findings, describe
from dsm.protocol.races.history import WriteHistory
from dsm.protocol.races.recorder import ChangeRecorder
from dsm.protocol.wire.membership import MetaKind
from dsm.protocol.wire.races import ChangeBatch, RaceReport


class RaceDriver:
    """One node's part in the race check."""

    def __init__(
        self,
        core: Core,
        pages: PageDriver,
        release: ReleaseDriver,
        regions: RegionRequests,
        rows: RowService,
    ) -> None:
        members = self._members = core.members
        self._frames = pages.frames
        self._checker = Checker(WriteHistory, pages.engine.dead)
        #: The results since the last `take`.
        self._findings = Findings()
        self._writers: set[int] = set()
        self._gaps: set[str] = set()
        places = WritePlaces(core, pages)
        recorder = ChangeRecorder(pages.engine, self._send, places.known)
        finder = ChangeFinder(pages, release, recorder, places)
        pages.engine.enable_race_check()
        release.set_observer(finder)
        core.loop.before_wait.append(finder.take_changes)
        rows.recorders.append(finder.stored)
        regions.on_filling.subscribe(finder.begin_filling)
        regions.finishers.append(finder.end_filling)
        pages.events.on_added.subscribe(
            lambda number: pages.set_obstacle(number, "checked", number in pages.engine.fence.checked)
        )
        pages.events.on_dropped.subscribe(self._drop_region)
        members.on(MetaKind.CHECK, self._received)
        members.on(MetaKind.CHECKED, lambda link, *_: pages.run(partial(recorder.acknowledged, link.node)))
        members.on_node_lost.subscribe(lambda node: pages.run(partial(recorder.node_lost, node)))

    def take(self) -> RaceReport:
        """Return and forget the results so far."""
        self._check_backlog()
        found = self._findings
        report = RaceReport(found.races, found.has_more, list(self._gaps), list(self._writers))
        self._findings, self._writers, self._gaps = Findings(), set(), set()
        return report

    def _send(self, node: int, batch: ChangeBatch) -> None:
        if node == self._members.node:
            self._collect(node, batch)
        elif link := self._members.reach(node):
            self._members.send(link, MetaKind.CHECK, batch)

    def _received(self, link: Link, _request: int, batch: ChangeBatch) -> None:
        self._members.send(link, MetaKind.CHECKED)
        self._collect(link.node, batch, link.flush)  # the sender's release should not wait for a check

    def _collect(
        self, node: int, batch: ChangeBatch, before_check: Callable[[], None] = lambda: None
    ) -> None:
        if frames := self._frames.get(batch.region):
            self._checker.receive(frames.region, node, batch)
            self._writers.add(node)
            if self._checker.is_due:
                before_check()
                self._check_backlog()

    def _check_backlog(self) -> None:
        for number, (info, _) in list(self._checker.backlog.items()):
            try:
                for conflict in self._checker.check(number):
                    self._findings.add(describe(info, conflict))
            except MemoryError:
                self._checker.drop_region(number)
                self._gaps.add(f"node {self._members.node} ran out of memory")

    def _drop_region(self, number: int) -> None:
        self._check_backlog()
        self._checker.drop_region(number)
