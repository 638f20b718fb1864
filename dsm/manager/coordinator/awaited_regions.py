"""The workers that wait for a region of a given name to be created and filled.

None of this is stored: nodes repeat their unanswered questions to a new coordinator.
"""

import itertools
from collections.abc import Callable
from functools import partial

from dsm.base.types import RegionInfo
from dsm.errors import Status
from dsm.manager.coordinator.interface import Answer, WorkerId
from dsm.protocol.wire import control
from dsm.protocol.wire import membership as meta
from dsm.system.loop import CallLater


class AwaitedRegions:
    """Answers each waiter once: when its region is ready, its timeout expires, or it exits."""

    def __init__(self, call_later: CallLater) -> None:
        self._call_later = call_later
        self._numbers = itertools.count()
        self._waiters: dict[int, tuple[str, WorkerId, Answer]] = {}

    def add(self, name: str, worker: WorkerId, timeout_s: float | None, answer: Answer) -> None:
        """Add a waiter; a timeout of None means no limit."""
        number = next(self._numbers)
        self._waiters[number] = name, worker, answer
        if timeout_s is not None:
            expired = control.Failed(Status.UNKNOWN_NAME, f"no region named {name!r} is ready")
            self._call_later(timeout_s, partial(self._answer, number, expired))

    def region_ready(self, region: RegionInfo) -> None:
        """Answer the workers that wait for this region."""
        for number, (name, _, _) in list(self._waiters.items()):
            if name == region.options.name:
                self._answer(number, meta.KnownRegion(region, False))

    def remove_workers(self, lost: Callable[[WorkerId], bool]) -> None:
        """End the waits of lost workers, so that their nodes forget the questions."""
        for number, (_, worker, _) in list(self._waiters.items()):
            if lost(worker):
                self._answer(number, control.Failed(Status.CLOSED, "the worker has exited"))

    def _answer(self, number: int, reply: meta.Reply) -> None:
        if waiter := self._waiters.pop(number, None):
            waiter[2](reply)
