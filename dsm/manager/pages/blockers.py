"""Finds the node that holds up an overdue page, so that a timeout names it.

A requester knows only the page's directory node, which is often waiting for a third one.  So from half of the
timeout on, the manager asks that node at every tick.  Without a recent answer, that node is itself the cause.
"""

import time
from collections.abc import Callable
from functools import partial

from dsm.errors import WireError
from dsm.manager.core import Core
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.wire.membership import MetaKind, PageTableQuestion


class Blockers:
    """Keeps `Engine.blockers` up to date, and answers the same questions from other nodes."""

    def __init__(self, core: Core, engine: Engine) -> None:
        self._members = core.members
        self._engine = engine
        self._fanout = core.fanout(MetaKind.ASK_BLOCKER, MetaKind.BLOCKER, self._answer)

    def ask(self) -> None:
        """Replace the last answers.  Call this after each `Engine.age`."""
        engine = self._engine
        engine.blockers.clear()
        if engine.timeout_ticks is None:
            return
        for region in engine.awaited_regions():
            for page in region.waits.overdue_pages(engine.ages - engine.timeout_ticks // 2):
                if (node := region.placement.directory(page)) != engine.node:
                    question = PageTableQuestion(region.number, page, 1)
                    self._fanout.ask([node], question, partial(self._answered, question))

    def _answered(self, question: PageTableQuestion, answers: dict[int, int], _silent: object) -> None:
        for node in answers.values():
            if node in self._members.nodes:
                self._engine.blockers[question.region, question.page] = node

    def _answer(self, question: PageTableQuestion, reply: Callable[[int], None]) -> None:
        region, page = self._engine.regions.get(question.region), question.page
        if region is None:
            reply(-1)
        elif not 0 <= page < region.table.pages:
            raise WireError(f"invalid page: {page}, in a region of {region.table.pages}")
        elif (node := region.blocked_by(page)) >= 0:
            reply(node)
        else:  # the owner serves read-ahead without a transaction
            reply(int(self._engine.rows(region.number, page, 1, time.monotonic_ns())["owner"][0]))
