"""Carries out the effects of the home-based protocol: makes twins, sends and applies diffs, and completes
releases and acquires.  A release first runs that of the update protocol.

The C shim computes and applies the diffs, for many pages in each call.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Protocol

from dsm.manager.pages.driver import PageDriver
from dsm.protocol.coherence.messages import (
    Acquired,
    Apply,
    LowerRuns,
    Message,
    Released,
    Runs,
    SendDiff,
    SendPayload,
    Twin,
)
from dsm.protocol.coherence.release.flushes import diff_header
from dsm.protocol.vector_time import Time, covers
from dsm.protocol.wire.header import pack_coherence


class ChangeObserver(Protocol):
    """Sees all changes of this node's workers, for the race check; see `ChangeFinder`."""

    def diffed(self, effect: SendDiff, parts: list[tuple[Runs, memoryview]]) -> None:
        """Read the payloads of a diff."""

    def apply(self, region: int, runs: Runs, payload: memoryview) -> None:
        """Store another node's diff in frames and twins."""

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
        pages.handle_effects(
            {
                LowerRuns: self._lower_runs,
                Twin: self._twin,
                SendDiff: self._diff,
                Apply: self._apply,
                SendPayload: self._send_payload,
                Released: self._released,
                Acquired: self._acquired,
            }
        )

    def set_observer(self, observer: ChangeObserver) -> None:
        """Show all later changes to an observer."""
        self._observer = observer

    # -- releases and acquires ---------------------------------------------------------------------------

    def release(self, then: Callable[[Time], None]) -> None:
        """Send the writes of this node to their homes and subscribers, then call ``then(time)``."""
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
        """Like `acquire`, for a thread whose changes must not get the new time (ordering rule 87)."""
        if self._observer and not covers(self._pages.engine.fence.time, target):
            self.release(lambda _: self.acquire(target, then))
        else:
            self.acquire(target, then)

    def acquire(self, target: Time, then: Callable[[], None]) -> None:
        """Invalidate the pages of this node that are stale at time `target`, then call ``then()``."""
        self._tickets += 1
        self._acquires[self._tickets] = then
        self._pages.engine.fence.acquire(self._tickets, target, time.monotonic_ns())
        self._pages.perform()

    # -- effects -----------------------------------------------------------------------------------------

    def _lower_runs(self, effect: LowerRuns) -> None:
        self._pages.access.lower_runs(effect.region, effect.runs, effect.level, effect.token)

    def _twin(self, effect: Twin) -> None:
        frames = self._pages.frames[effect.region]
        self._pages.twins.of(frames).make(effect.page, effect.count)

    def _diff(self, effect: SendDiff) -> None:
        pages = self._pages
        frames = pages.frames[effect.region]
        twins, node = pages.twins.of(frames), pages.engine.node
        payloads, changed = twins.diff(effect.runs, effect.keep)
        parts = [(changed if len(payloads) == 1 else frames.named(payload), payload) for payload in payloads]
        for runs, payload in parts if effect.node != node else ():
            self._send(effect.node, diff_header(effect.region, runs, effect.request, node), payload)
        if self._observer:
            self._observer.diffed(effect, parts)
        pages.engine.diffed(effect.region, effect.request, changed, list(parts), time.monotonic_ns())

    def _apply(self, effect: Apply) -> None:
        assert isinstance(effect.payload, memoryview)
        twins = self._pages.twins.get(effect.region)
        if self._observer and twins:
            self._observer.apply(effect.region, effect.runs, effect.payload)
            return
        self._pages.frames[effect.region].apply(effect.payload, effect.runs)
        if twins:
            twins.patch(effect.payload, effect.runs)

    def _send_payload(self, effect: SendPayload) -> None:
        assert isinstance(effect.payload, memoryview)
        part = self._pages.frames[effect.message.region].forwarded(effect.payload, effect.runs)
        self._send(effect.node, effect.message, memoryview(part))

    def _send(self, node: int, message: Message, payload: memoryview) -> None:
        """Send a message with a payload immediately."""
        link = self._pages.reach(node)
        if link is not None and not self._pages.frames[message.region].failed:
            link.send(pack_coherence(message, self._pages.epoch, len(payload)), payload)
            link.flush()

    def _released(self, effect: Released) -> None:
        self._releases.pop(effect.ticket)(effect.time)

    def _acquired(self, effect: Acquired) -> None:
        self._acquires.pop(effect.ticket)()
