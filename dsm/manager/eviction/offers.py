"""Moves the last copies of pages from this node to nodes with free memory.

An offer only asks the other node to make room, and then to fetch the pages as their new owner.  So
the coherence protocol moves them, and a late or lost offer cannot harm any data.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from dsm.errors import WireError
from dsm.manager.pages.driver import PageDriver
from dsm.manager.peers.link import Link
from dsm.protocol.memory.eviction_policy import Budget, Demand, SectionKey
from dsm.protocol.wire.header import Family, Fields, pack
from dsm.protocol.wire.memory.offers import MAX_OFFERED_PAGES, OFFERED_RUN, RoomKind

#: Seconds for which a node gets no ordinary offers, and no urgent ones, after it has declined one.
_PAUSE_S = 1.0, 0.05
#: A node gets no further offers while one has been unanswered for this many seconds.
_SILENCE_S = 1.0


class _Offer(NamedTuple):
    node: int
    is_urgent: bool
    since: float
    done: Callable[[bool], None]


@dataclass(eq=False, repr=False)
class PageOffers:
    """Sends and answers offers."""

    #: This node's pages and memory.
    _pages: PageDriver
    _budget: Budget
    #: ``keys(region, page, count)`` returns the sections that must be open to receive these pages.
    _keys: Callable[[int, int, int], list[SectionKey]]
    #: Schedules the budget's next step.
    _changed: Callable[[], None]

    def __post_init__(self) -> None:
        self._last = 0
        self._unanswered: dict[int, _Offer] = {}
        #: The free memory that each node has last reported.
        self._free: dict[int, int] = {}
        #: (node, urgency) -> the time before which it gets no such offers.
        self._paused: dict[tuple[int, bool], float] = {}
        #: The nodes that believe this one to be above its limit.
        self._warned: set[int] = set()
        self._handlers: dict[int, Callable[[int, Fields, memoryview], None]] = {
            RoomKind.OFFER: self._offered,
            RoomKind.TAKEN: self._answered,
            RoomKind.DECLINED: self._answered,
            RoomKind.OVERFULL: self._overfull,
        }

    def receive(self, link: Link, fields: Fields, payload: memoryview) -> None:
        """Handle a message of the family ROOM."""
        self._handlers[fields.kind](link.node, fields, payload)
        self._changed()

    def _send(self, node: int, kind: RoomKind, number: int, value: int) -> None:
        if link := self._pages.links.get(node):
            link.send(pack(Family.ROOM, kind, 0, 0, self._pages.epoch, 0, 0, 0, number, 0, value))

    # -- offering ----------------------------------------------------------------------------------------

    def choose(self, is_urgent: bool) -> int | None:
        """Return the node that is most likely to have room; None if all have recently declined."""
        now, links = time.monotonic(), self._pages.links
        silent = {offer.node for offer in self._unanswered.values() if now - offer.since >= _SILENCE_S}
        nodes = [
            node
            for node in self._pages.engine.nodes
            if node not in silent and self._paused.get((node, is_urgent), 0) <= now
        ]
        if linked := [node for node in nodes if node in links]:
            return max(linked, key=lambda node: self._free.get(node, 1 << 64))
        nodes.sort(key=lambda node: node < self._pages.engine.node)  # each node starts with its successor
        return next(filter(self._pages.reach, nodes), None)

    def offer(
        self, region: int, runs: list[tuple[int, int]], is_urgent: bool, done: Callable[[bool], None]
    ) -> None:
        """Offer runs of one section to another node, then call ``done(was_declined)``."""
        node = self.choose(is_urgent)
        if node is None or not runs:
            done(bool(runs))
            return
        self._last = number = (self._last + 1) & 0xFFFFFFFF
        self._unanswered[number] = _Offer(node, is_urgent, time.monotonic(), done)
        first = runs[0][0]
        payload = b"".join(OFFERED_RUN.pack(page - first, count) for page, count in runs)
        start = Family.ROOM, RoomKind.OFFER, is_urgent, 0, self._pages.epoch, len(payload)
        self._pages.links[node].send(pack(*start, region, sum(runs[-1]) - first, number, first, 0), payload)

    def _answered(self, node: int, fields: Fields, _payload: memoryview) -> None:
        offer = self._unanswered.get(fields.request)
        if offer is None or offer.node != node:
            raise WireError(f"received an answer to offer {fields.request}, which node {node} did not get")
        del self._unanswered[fields.request]
        self._free[node] = fields.value
        was_declined = fields.kind == RoomKind.DECLINED
        if was_declined:
            for urgency in {False, offer.is_urgent}:
                self._paused[node, urgency] = time.monotonic() + _PAUSE_S[urgency]
        offer.done(was_declined)

    def node_lost(self, node: int) -> None:
        """Treat the offers to a dead node as declined."""
        self._budget.overfull &= ~(1 << node)
        for number in [number for number, offer in self._unanswered.items() if offer.node == node]:
            self._unanswered.pop(number).done(True)
        self._changed()

    # -- accepting ---------------------------------------------------------------------------------------

    def _offered(self, node: int, fields: Fields, payload: memoryview) -> None:
        region, count, number, first = fields.region, fields.count, fields.request, fields.page
        pages, budget = self._pages, self._budget

        def answer(kind: RoomKind) -> None:
            self._send(node, kind, number, max(0, budget.target - budget.used))

        def fetched(status: int, _result: int) -> None:
            statuses.append(status)
            if len(statuses) == len(runs):
                budget.arriving -= 1
                self._changed()
                answer(RoomKind.DECLINED if any(statuses) else RoomKind.TAKEN)

        def fetch() -> None:
            if region not in pages.frames:
                answer(RoomKind.DECLINED)
                return
            budget.arriving += 1
            for offset, length in runs:
                waiter = pages.waiters.own_waiter(fetched)
                pages.engine.take_over(region, first + offset, length, waiter, time.monotonic_ns())
                pages.perform()

        if region not in pages.frames:
            answer(RoomKind.DECLINED)
            return
        statuses: list[int] = []
        runs = [] if len(payload) % OFFERED_RUN.size else list(OFFERED_RUN.iter_unpack(payload))
        fits = count <= min(MAX_OFFERED_PAGES, pages.frames[region].region.pages - first)
        if not (runs and fits and all(0 < length <= count - offset for offset, length in runs)):
            raise WireError(f"malformed offer of {count} pages from page {first} of region {region}")
        keys = self._keys(region, first, count)
        budget.incoming_offers.append(
            Demand(keys, fetch, lambda _: answer(RoomKind.DECLINED), is_urgent=bool(fields.flags))
        )

    # -- slowing down writers ----------------------------------------------------------------------------

    def link_opened(self) -> None:
        """Schedule the warnings that a new peer has missed."""
        if self._pages.gate:
            self._changed()

    def warn_if_above(self, limit: int) -> None:
        """Tell other nodes when to stop and resume writing, because diffs and backups cannot be refused."""
        if self._budget.used > limit:
            for node in (self._pages.links.keys() & self._pages.engine.nodes) - self._warned:
                self._warned.add(node)
                self._send(node, RoomKind.OVERFULL, 0, 1)
        elif self._budget.used <= self._budget.limit:
            while self._warned:
                self._send(self._warned.pop(), RoomKind.OVERFULL, 0, 0)

    def _overfull(self, node: int, fields: Fields, _payload: memoryview) -> None:
        self._budget.overfull = self._budget.overfull & ~(1 << node) | bool(fields.value) << node
