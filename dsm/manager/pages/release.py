"""Performs a node's memory releases and acquires: first the update protocol's steps, then the fence's."""

import time
from collections.abc import Callable
from functools import partial
from typing import Protocol

from dsm.manager.pages.driver import PageDriver
from dsm.protocol.coherence.messages import Acquired, Released
from dsm.protocol.vector_time import Time, covers


class ChangeObserver(Protocol):
    """Sees all changes of this node's workers, for the race check; see `ChangeFinder`."""

    def take_changes(self) -> None:
        """Read the changes that the update protocol has found so far."""

    def begin_release(self) -> int:
        """Return the number of a release that begins."""

    def end_release(self, number: int) -> None:
        """Note that a release has shown all its changes."""


class ReleaseDriver:
    """Performs the memory releases and acquires of one node.

    Parameters
    ----------
    pages
        Drives the coherence engine.  This class registers its effect handlers with it.
    """

    def __init__(self, pages: PageDriver) -> None:
        self._pages = pages
        self._tickets = 0
        self._observer: ChangeObserver | None = None
        #: What to call when a release or an acquire is complete, by its ticket.
        self._releases: dict[int, Callable[[Time], None]] = {}
        self._acquires: dict[int, Callable[[], None]] = {}
        pages.handle_effects({Released: self._released, Acquired: self._acquired})

    def set_observer(self, observer: ChangeObserver) -> None:
        """Show all later changes to an observer."""
        self._observer = observer

    # -- releases and acquires ---------------------------------------------------------------------------

    def release(self, then: Callable[[Time], None]) -> None:
        """Send the writes of this node to their subscribers and backups, then call ``then(time)``."""
        if observer := self._observer:
            then = partial(self._end_observing, observer, observer.begin_release(), then)
        self._pages.updates.release(partial(self._close_interval, then))

    @staticmethod
    def _end_observing(
        observer: ChangeObserver, number: int, then: Callable[[Time], None], now: Time
    ) -> None:
        observer.end_release(number)
        then(now)

    def _close_interval(self, then: Callable[[Time], None]) -> None:
        self.take_changes()
        self._tickets += 1
        self._releases[self._tickets] = then
        self._pages.engine.fence.release(self._tickets, time.monotonic_ns())
        self._pages.perform()

    def take_changes(self) -> None:
        """Show the observer the changes that are known, so that they are not taken for later ones."""
        if self._observer:
            self._observer.take_changes()

    def acquire_unreleased(self, target: Time, then: Callable[[], None]) -> None:
        """Like `acquire`, for a thread whose changes must not get the new time (ordering rule 75)."""
        if self._observer and not covers(self._pages.engine.fence.time, target):
            self.release(lambda _: self.acquire(target, then))
        else:
            self.acquire(target, then)

    def acquire(self, target: Time, then: Callable[[], None]) -> None:
        """Advance this node's vector time to `target` after the earlier releases, then call ``then()``."""
        self._tickets += 1
        self._acquires[self._tickets] = then
        self._pages.engine.fence.acquire(self._tickets, target, time.monotonic_ns())
        self._pages.perform()

    # -- effects -----------------------------------------------------------------------------------------

    def _released(self, effect: Released) -> None:
        self._releases.pop(effect.ticket)(effect.time)

    def _acquired(self, effect: Acquired) -> None:
        self._acquires.pop(effect.ticket)()
