"""Connects the switch from one writer to multiple writers to the rest of a node."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial

from dsm.manager.core import Core
from dsm.manager.pages.driver import PageDriver
from dsm.manager.peers.link import Link
from dsm.protocol.coherence.messages import HomeReport, SendHomeReport, StepDone, SwitchStep, SwitchWanted
from dsm.protocol.wire import membership as meta
from dsm.protocol.wire.membership import MetaKind
from dsm.system.log import logger


class SwitchDriver:
    """Asks the coordinator for switches, and carries out the steps that it announces."""

    def __init__(self, core: Core, pages: PageDriver) -> None:
        self._members = core.members
        self._coordinator = core.coordinator
        self._pages = pages
        self._call_later = core.loop.call_later
        #: (region, step) -> the function that acknowledges the announcement.
        self._unfinished: dict[tuple[int, SwitchStep], Callable[[], None]] = {}
        pages.effects.update({SwitchWanted: self._ask, SendHomeReport: self._send, StepDone: self._done})
        core.members.on_announcement(MetaKind.SWITCH, self._announced)
        core.members.on(MetaKind.HOMES, self._received)

    def _ask(self, effect: SwitchWanted) -> None:
        question = meta.SwitchRegion(effect.region)
        # On the coordinator, the first step would otherwise begin between two effects.
        self._call_later(0, partial(self._coordinator.tell, -1, question))

    def _announced(self, body: meta.NextStep, done: Callable[[], None]) -> None:
        pages = self._pages
        if pages.engine.switch(body.region, body.step, time.monotonic_ns()):
            pages.fast.drop_region(body.region)
            self._unfinished[body.region, body.step] = done
            pages.perform()
        else:
            done()

    def _done(self, effect: StepDone) -> None:
        frames = self._pages.frames.get(effect.region)
        if frames and effect.step is SwitchStep.CONVERT:  # ordering rule 73
            self._pages.events.on_fence_changed()
        elif frames and effect.step is SwitchStep.RESUME:
            logger.info("region %d switched to multiple writers", effect.region)
            if not frames.sheddings:
                self._pages.fast.add_frames(frames)
        if done := self._unfinished.pop((effect.region, effect.step), None):
            done()

    def _send(self, effect: SendHomeReport) -> None:
        if link := self._members.reach(effect.node):
            self._members.send(link, MetaKind.HOMES, effect.report)

    def _received(self, link: Link, _request: int, report: HomeReport) -> None:
        self._pages.engine.homes_reported(link.node, report, time.monotonic_ns())
        self._pages.perform()
