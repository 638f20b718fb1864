"""Nodes that evict `release` pages and offer their last copies to other nodes at random moments."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from itertools import count
from typing import Any

from dsm.protocol.coherence.messages import Evicted, Wake
from dsm.protocol.coherence.page_table.states import State
from simulator.release.cluster import RELEASE_PARTS
from simulator.release.lending import LendingNode

#: Region, page, count.
PageRange = tuple[int, int, int]


class CrampedNode(LendingNode):
    """A node that may run short of memory whenever one of its threads is active."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.actions[Evicted] = self._eviction_ended
        random = self.world.random
        self._chance = random.choice((0.05, 0.2, 0.5))
        self._offer_chance = random.choice((0.0, 0.2, 0.6))
        #: Tickets and waiters that no thread uses.
        self._numbers = count(1 << 40)
        self._evicting: dict[int, PageRange] = {}
        #: Waiter -> the node whose pages this one is taking over, and the pages.
        self._taking: dict[int, tuple[CrampedNode, PageRange]] = {}

    @property
    def rests(self) -> bool:
        return super().rests and not self._evicting and not self._taking

    def sync_call(self, what) -> None:
        super().sync_call(what)
        self._maybe_evict()

    def do_wake(self, effect: Wake) -> None:
        if effect.waiter in self._taking:
            node, pages = self._taking.pop(effect.waiter)
            self.losses.tally["offers taken"] += 1
            node.post((node._evict_range, pages))
        else:
            super().do_wake(effect)
            self._maybe_evict()

    def evictable(self) -> list[Any]:
        """Return the regions from which to evict pages."""
        return list(self.updates.regions.values())

    def _maybe_evict(self) -> None:
        random = self.world.random
        if random.random() < self._chance:
            region = random.choice(self.evictable())
            page = random.choice((0, random.randrange(region.table.pages)))
            pages = region.number, page, random.randint(1, region.table.pages - page)
            delay = random.randrange(random.choice((1_000, 20_000, 300_000)))
            self.world.after(delay, self.post, (self._evict_range, pages))

    def _evict_range(self, pages: PageRange) -> None:
        ticket, (region, page, count) = next(self._numbers), pages
        states = self.engine.regions[region].table.states[page : page + count]
        for state in states[~self.engine.regions[region].private(slice(page, page + count))].tolist():
            self.losses.tally[f"{State(state).name} copies evicted"] += 1
        if ticket % 4 == 3:
            self.service.updates.hold(True)
            self.world.after(100_000, self.post, (self.run, partial(self.service.updates.hold, False)))
        self._evicting[ticket] = pages
        self.engine.evict(*pages, ticket, self.world.now)

    def _eviction_ended(self, effect: Evicted) -> None:
        pages, random = self._evicting.pop(effect.ticket), self.world.random
        target = self.network.nodes[random.randrange(len(self.network.nodes))]
        if target is not self and random.random() < self._offer_chance:
            for run in self.engine.sole_runs(*pages, self.world.now):
                target.post((target._take_offer, (self, (pages[0], *run))))

    def _take_offer(self, offer: tuple[CrampedNode, PageRange]) -> None:
        if self.engine.nodes or not self.options[offer[1][0]].replicas:  # it has finished joining
            waiter = next(self._numbers)
            self._taking[waiter] = offer
            self.engine.take_over(*offer[1], waiter, self.world.now)


CRAMPED_PARTS = replace(RELEASE_PARTS, node=CrampedNode)
