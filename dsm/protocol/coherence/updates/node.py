"""The part of the update protocol that all regions of a node share: releases, counted rounds and deaths.

C reports no events.  It only sets ``has_news``, and `Updates.poll` then checks each caller's condition.
"""

from collections.abc import Callable
from typing import Any, Protocol

from dsm._native import ffi, lib
from dsm.base.types import RegionInfo
from dsm.errors import WireError

#: Tells whether a wait is over.
Condition = Callable[[], bool]


class Polled(Protocol):
    """A region, as `Updates` sees it."""

    def poll(self) -> bool:
        """Continue its waits; return whether any are left."""

    def recover(self) -> None:
        """Adapt its pages to the latest death."""

    def discard_dropped(self) -> None:
        """Report its obsolete frames."""

    def take_race(self) -> int | None:
        """Return the offset of its first race, once."""


class Updates:
    """One node's state of the update protocol.

    Parameters
    ----------
    native
        The `struct dsm_updates`.
    latest_round
        Points to the highest round that the node's links have heard of.
    bind
        ``bind(info, native)`` connects a new `struct dsm_update_region` to its frames and access tables.
    """

    def __init__(self, native: Any, latest_round: Any, bind: Callable[[RegionInfo, Any], None]) -> None:
        self.native, self.latest_round, self.bind = native, latest_round, bind
        self.status = lib.dsm_updates_status(native)
        self.regions: dict[int, Polled] = {}
        #: Numbers of the regions that may have waits.
        self._watched: set[int] = set()
        self._callbacks: list[tuple[Condition, Callable[[], None]]] = []
        #: With replicas: starts to save the pages of the current release, unless that has begun.
        self.save: Callable[[], None] = lambda: None

    @property
    def is_behind(self) -> bool:
        """True while other nodes have passed a barrier whose updates this node still lacks."""
        return bool(lib.dsm_is_behind(self.native))

    @property
    def may_acquire(self) -> bool:
        """False while this node is behind, or is recovering from a death."""
        return bool(lib.dsm_may_acquire(self.native))

    def receive(self, sender: int, header: bytes, payload: memoryview) -> None:
        """Handle a message of the family UPDATES; raise `WireError` if it is invalid."""
        if lib.dsm_updates_receive(self.native, sender, header, ffi.from_buffer("uint8_t[]", payload)):
            raise WireError(f"invalid message of the update protocol: kind {header[4]}, {len(payload)} bytes")

    def take_races(self) -> dict[int, int]:
        """Return the offset of the first race in each region that has had one since the last call."""
        self.status.has_raced = False
        return {number: at for number, it in self.regions.items() if (at := it.take_race()) is not None}

    # -- waiting -----------------------------------------------------------------------------------------

    def watch(self, region: int | None = None) -> None:
        """Make the driver call `poll` after the next news, which also continues this region's waits."""
        self.status.is_watched = True
        if region is not None:
            self._watched.add(region)

    def interrupt(self) -> None:
        """Make the driver call `poll` soon, which also ends a wait in C."""
        self.status.is_watched = self.status.has_news = True

    def poll(self) -> list[Callable[[], None]]:
        """Continue all waits.  Returns the callbacks that are due once the effects have been performed."""
        status = self.status
        if status.is_watched:
            lib.dsm_updates_advance(self.native)
        status.has_news = False
        self._watched = {it for it in sorted(self._watched) if it in self.regions and self.regions[it].poll()}
        if status.has_dropped:
            status.has_dropped = False
            for region in self.regions.values():
                region.discard_dropped()
        if status.is_saving:
            self.save()
        due = [entry for entry in self._callbacks if entry[0]()]
        self._callbacks = [entry for entry in self._callbacks if entry not in due]
        status.is_watched = bool(self._watched or self._callbacks)
        return [then for _, then in due]

    def _when(self, condition: Condition, then: Callable[[], None]) -> None:
        lib.dsm_updates_advance(self.native)
        if condition() and not self._callbacks:
            then()
        else:
            self._callbacks.append((condition, then))
            self.interrupt()

    # -- releases and rounds -----------------------------------------------------------------------------

    def release(self, then: Callable[[], None]) -> None:
        """Call `then` once all subscribers and backups have this node's changes so far."""
        self.when_released(lib.dsm_release(self.native), then)

    def when_released(self, ticket: int, then: Callable[[], None]) -> None:
        """Call `then` once the release with this ticket is complete."""
        self._when(lambda: lib.dsm_is_released(self.native, ticket), then)

    def begin_counting(self) -> None:
        """Start a new series of counted rounds, as the root of their barrier."""
        lib.dsm_round_count(self.latest_round)

    def end_counting(self, then: Callable[[], None]) -> None:
        """Call `then` once no update from or to this node relies on a round (ordering rule 70)."""
        lib.dsm_round_cancel(self.native)
        self._when(lambda: not self.status.is_in_round, lambda: self.release(then))

    # -- deaths ------------------------------------------------------------------------------------------

    def node_lost(self, node: int) -> None:
        """Stop waiting for a dead node, and replace it as the owner of pages."""
        lib.dsm_updates_mark_dead(self.native, node)
        if node == 0:  # the root of all counted rounds
            lib.dsm_round_cancel(self.native)
        for region in self.regions.values():
            region.recover()
        lib.dsm_updates_resume(self.native)
