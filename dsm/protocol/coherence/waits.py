"""The faults, prefetches and pins that wait for the pages of one region, and how they end without them.

Each consistency model adds how they get their pages.
"""

import abc
from collections.abc import Callable, Iterator

import msgspec

from dsm.errors import Status
from dsm.protocol.coherence.base import RegionBase
from dsm.protocol.coherence.messages import Runs, Wake


class Wait(msgspec.Struct, eq=False):
    """A thread's wait for the pages [page, end)."""

    page: int
    end: int
    write: bool
    waiter: int
    pin: bool
    #: Every page before this one has arrived at least once or, for a pin, is present and held.
    cursor: int
    #: `EngineBase.ages` when the wait began or last made progress.
    age: int
    #: The engine's time when the wait began, for `dsm status`.
    since: int = 0
    #: Every page before this one has been requested.
    requested: int = 0
    #: The steps that follow the arrival of the pages.  They yield None to wait, and then the result.
    sequel: Iterator[int | None] | None = None

    @property
    def next_page(self) -> int:
        """The page that it is waiting for."""
        return min(self.cursor, self.end - 1)


class Waits(abc.ABC):
    """The waits of one region."""

    def __init__(self, region: RegionBase) -> None:
        self._region = region
        #: The waits that Python keeps track of.
        self.active: list[Wait] = []

    @abc.abstractmethod
    def fault(self, page: int, write: bool, waiter: int, worker: int, instruction: int) -> None:
        """Get access for a faulting thread."""

    @abc.abstractmethod
    def begin(self, page: int, count: int, write: bool, waiter: int, pin: bool) -> None:
        """Fetch pages, then wake `waiter` once each page has arrived or, for a pin, once all are held."""

    @abc.abstractmethod
    def ask_runs(self, runs: Runs, write: bool) -> None:
        """Request the missing access to some runs, without waiting for it or reading ahead."""

    @abc.abstractmethod
    def asked_nodes(self, low: int, high: int) -> set[int]:
        """Return the directory nodes that have yet to answer requests for pages in [low, high)."""

    @abc.abstractmethod
    def _forget(self, wait: Wait) -> None:
        """Remove a wait that has ended."""

    def all(self) -> list[Wait]:
        """Return every wait."""
        return list(self.active)

    def _add(self, page: int, count: int, write: bool, waiter: int, pin: bool) -> Wait:
        engine = self._region.engine
        self.active.append(Wait(page, page + count, write, waiter, pin, page, engine.ages, engine.now))
        return self.active[-1]

    def awaited_runs(self) -> list[tuple[int, int]]:
        """Return the ranges (page, count) that the waits still need."""
        spans = ((it.page if it.pin or it.sequel else it.cursor, it.end) for it in self.all())
        return [(first, end - first) for first, end in spans]

    def overdue_pages(self, age: int) -> set[int]:
        """Return the pages whose waits `expire` would end."""
        return {it.next_page for it in self.all() if it.age <= age}

    # -- ending ------------------------------------------------------------------------------------------

    def end(self, wait: Wait, status: Status, peer: int = -1) -> None:
        """Wake a thread.  Pages that arrive late are still installed (ordering rule 45)."""
        if wait.pin and status is Status.OK:
            self._region.pins.append((wait.page, wait.end, wait.write))
        self._forget(wait)
        self._region.effects.append(Wake(wait.waiter, int(status), peer))

    def end_if(self, has_ended: Callable[[Wait], bool], status: Status, peer: int = -1) -> bool:
        """End some waits; return whether there were any."""
        ended = list(filter(has_ended, self.all()))
        for wait in ended:
            self.end(wait, status, peer)
        return bool(ended)

    def expire(self, age: int) -> None:
        """Time out the waits that have made no progress since `age`."""
        for wait in self.all():
            if wait.age <= age:
                self.end(wait, Status.PAGE_TIMEOUT, self._region.culprit(wait.next_page))

    def worker_left(self, owns: Callable[[int], bool]) -> None:
        """Drop the waits of a worker.  `owns` returns whether a waiter belongs to it."""
        for wait in self.all():
            if owns(wait.waiter):
                self._forget(wait)
