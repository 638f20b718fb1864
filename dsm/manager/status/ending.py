"""Tells waiting observers how this node's ranks have ended, just before the manager exits."""

import time

from dsm.manager.workers.session import Sessions, WorkerSession
from dsm.protocol.wire.monitoring.observation import AwaitEnd, Ended

#: Only the first rank is named, so a long-lived node need not remember all.
_MAX_RANKS = 64


class EndRequests:
    """Answers `AwaitEnd`."""

    def __init__(self, sessions: Sessions) -> None:
        self._sessions = sessions
        self._waiting: list[tuple[WorkerSession, int]] = []
        self._failures: dict[int, float] = {}
        sessions.on(AwaitEnd, self._add)
        sessions.on_leaving.subscribe(self._note)
        sessions.on_closing.subscribe(self._answer)

    def _add(self, session: WorkerSession, number: int, _: AwaitEnd) -> None:
        self._waiting = [*(it for it in self._waiting if not it[0].closed), (session, number)]

    def _note(self, session: WorkerSession) -> None:
        if not session.left and session.holds_rank and len(self._failures) < _MAX_RANKS:
            self._failures.setdefault(session.rank, time.monotonic())

    def _answer(self) -> None:
        running = [it.rank for it in self._sessions.workers.values() if it.holds_rank and not it.left]
        for session, number in self._waiting:
            session.answer(number, Ended(self._failures, running[:_MAX_RANKS]))
