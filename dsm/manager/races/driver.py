"""Connects a node's recorder and checker to its pages and links, and keeps what the checker finds."""

from __future__ import annotations

from functools import partial

from dsm.manager.arrays.regions import RegionRequests
from dsm.manager.core import Core
from dsm.manager.pages.driver import PageDriver
from dsm.manager.pages.release import ReleaseDriver
from dsm.manager.peers.link import Link
from dsm.manager.races.changes import ChangeFinder
from dsm.manager.races.history import WriteHistory
from dsm.manager.races.places import WritePlaces
from dsm.protocol.races.checker import Checker
from dsm.protocol.races.findings import Findings, describe
from dsm.protocol.races.recorder import ChangeRecorder
from dsm.protocol.wire.membership import MetaKind
from dsm.protocol.wire.races import ChangeBatch, RaceReport


class RaceDriver:
    """One node's part in the race check."""

    def __init__(
        self, core: Core, pages: PageDriver, release: ReleaseDriver, regions: RegionRequests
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
        release.set_observer(finder)
        regions.on_filling.subscribe(finder.begin_filling)
        regions.finishers.append(finder.end_filling)
        pages.events.on_dropped.subscribe(self._checker.drop_region)
        members.on(MetaKind.CHECK, self._received)
        members.on(MetaKind.CHECKED, lambda link, *_: pages.run(partial(recorder.acknowledged, link.node)))
        members.on_node_lost.subscribe(lambda node: pages.run(partial(recorder.node_lost, node)))

    def take(self) -> RaceReport:
        """Return and forget the results so far."""
        found = self._findings
        report = RaceReport(found.races, found.has_more, list(self._gaps), list(self._writers))
        self._findings, self._writers, self._gaps = Findings(), set(), set()
        return report

    def _send(self, node: int, batch: ChangeBatch) -> None:
        if node == self._members.node:
            self._check(node, batch)
        elif link := self._members.reach(node):
            self._members.send(link, MetaKind.CHECK, batch)
            link.flush()  # so that the checker works while this node compares further pages

    def _received(self, link: Link, _request: int, batch: ChangeBatch) -> None:
        self._members.send(link, MetaKind.CHECKED)  # no later batch can overtake this one now
        link.flush()
        self._check(link.node, batch)

    def _check(self, node: int, batch: ChangeBatch) -> None:
        frames = self._frames.get(batch.region)
        if frames is None:
            return
        self._writers.add(node)
        try:
            for conflict in self._checker.check(frames.region, node, batch):
                self._findings.add(describe(frames.region, conflict))
        except MemoryError:
            self._checker.drop_region(batch.region)
            self._gaps.add(f"node {self._members.node} ran out of memory")
