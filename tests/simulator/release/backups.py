"""The memory of replicated regions, and a check that backups equal their leaders.

In a change, each simulated byte takes eight real ones.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache, partial

import numpy as np

from dsm.base.limits import FILL_STEP_BYTES
from dsm.protocol.coherence.messages import HomeClaimReport, Replicate, Runs, WhenSafe
from dsm.protocol.coherence.release.replicas.home_recovery import HomeRecovery
from dsm.protocol.coherence.release.runs import pages_of, union
from dsm.protocol.vector_time import at
from dsm.protocol.wire.companies import Topic
from simulator.release.frames import TwinningNode, changes_of, runs_of, touched_pages
from simulator.release.truth import PAGE_BYTES
from simulator.world import Violation

#: A change to a region that does not exist.  It is large enough to end a step of a snapshot.
_PADDING = bytes(FILL_STEP_BYTES)


def _pack(rows) -> bytes:
    return np.array(rows, np.int64).tobytes()


def _unpack(data, width: int = PAGE_BYTES) -> list[list[int]]:
    return np.frombuffer(data, np.int64).reshape(-1, width).tolist()


class SimulatedShelf(dict[int, list[int]]):
    """A `PageShelf`."""

    def __init__(self, fill: int) -> None:
        self.fresh = [fill] * PAGE_BYTES

    def __missing__(self, page: int) -> list[int]:
        raise Violation(f"page {page} is not on the shelf")

    def read(self, page: int, count: int) -> bytes:
        return _pack([self[each] for each in range(page, page + count)])

    def write(self, page: int, data) -> None:
        self.update(enumerate(_unpack(data), page))

    def fill(self, page: int, count: int) -> None:
        for each in range(page, page + count):
            if each in self:
                raise Violation(f"page {each} is filled, but it is on the shelf")
            self[each] = list(self.fresh)

    def patch(self, payload) -> None:
        for page, offset, byte in _unpack(payload, 3):
            self[page][offset] = byte

    def free(self, page: int, count: int) -> None:
        for each in range(page, page + count):
            self.pop(each, None)


class SimulatedPageMemory:
    """A `PageMemory`."""

    page_size = 8 * PAGE_BYTES

    def __init__(self, node: TwinningNode, region: int) -> None:
        self.node = node
        self.soon = node._soon
        self.region = node.regions[region]
        self.shelves: dict[int, SimulatedShelf] = {}

    def shelf(self, company: int) -> SimulatedShelf:
        return self.shelves.setdefault(company, SimulatedShelf(self.region.fill))

    def forget(self, company: int) -> None:
        self.shelves.pop(company, None)

    def record(self, company: int, *parts) -> None:
        if self.node.engine.leader(company) != self.node.number:
            raise Violation(f"node {self.node.number} changes company {company}, which it does not lead")
        self.node.replicator.record(company, Topic.RELEASE_PAGES, b"".join(parts))

    def settled(self, page: int, count: int) -> bytes:
        region = self.region
        return _pack([region.twins.get(each, region.frames[each]) for each in range(page, page + count)])

    def merge(self, page: int, data: bytes) -> None:
        for each, new in enumerate(_unpack(data), page):
            frame = self.region.frames[each]
            twin = self.region.twins.get(each, frame)
            self.node.losses.tally["pages restored" if twin is frame else "dirty copies taken over"] += 1
            frame[:] = [own if own != old else byte for own, old, byte in zip(frame, twin, new, strict=True)]
            twin[:] = new

    def encode(self, payload, runs: Runs) -> bytes:
        return _pack(changes_of(payload, runs))

    def named(self, diff) -> Runs:
        return runs_of(touched_pages(_unpack(diff, 3)))


class SlowFillHomeRecovery(HomeRecovery):
    """Sends one part of a snapshot per step, so that changes and deaths happen in between."""

    def snapshot(self, company: int) -> Iterator[bytes]:
        for part in super().snapshot(company):
            yield part
            yield _PADDING


class BackingNode(TwinningNode):
    """A node that keeps backups of `release` regions."""

    def __init__(self, *arguments) -> None:
        super().__init__(*arguments)
        self.page_memory = cache(partial(SimulatedPageMemory, self))
        self.home_recovery = SlowFillHomeRecovery(self.engine, self.page_memory, self.tell, self._soon)
        self.replicator.register(Topic.RELEASE_PAGES, self.home_recovery)
        self.actions[Replicate] = lambda effect: effect.action(self.page_memory(effect.region))
        self.receivers[HomeClaimReport] = lambda *what: self.run(partial(self.home_recovery.receive, *what))

    def _soon(self, step) -> None:
        self.post((self.run, step))

    def do_when_safe(self, effect: WhenSafe) -> None:
        """Continue in a separate event: as in a manager, no effect is pending when a snapshot continues."""
        self.replicator.when_safe(effect.company, partial(self._soon, effect.then))

    def take_epoch(self, began) -> None:
        self.run(partial(self.home_recovery.take_epoch, began.epoch, began.nodes, True))
        super().take_epoch(began)

    def lost(self, number: int) -> None:
        if not self.epoch:
            self.engine.nodes = tuple(node.number for node in self.network.nodes)
        super().lost(number)


def check_backups(cluster, number: int) -> None:
    """Check that every backup has exactly the home claims and the settled pages of its leader."""
    for company in cluster.membership.group_config.companies:
        views = [_holding(cluster.nodes[node], number, company.number) for node in company.chain]
        if any(view != views[0] for view in views):
            raise Violation(f"r{number}: the members of {company} differ: {views}")


def check_copies(cluster, number: int) -> None:
    """Check that a copy differs from its home only if a survivor has a write notice for it."""
    regions = {node: node.engine.fence.regions[number] for node in cluster.membership.survivors()}
    unreleased = [runs for region in regions.values() for runs in region.writer._changed]
    for node, region in regions.items():
        noticed, time = list(unreleased), node.engine.fence.time
        for other in regions:
            fence = other.engine.fence
            own = (0,) * other.number + (at(fence.time, other.number),)
            noticed += [each.pages[number] for each in fence.log.since(time, own) if number in each.pages]
            if not fence.log.is_complete(time, own) or region.acquirer.distrusted is not None:
                noticed.append(np.array([[0, region.table.pages]]))
        for page in np.setdiff1d(np.flatnonzero(region.table.states), pages_of(union(noticed))).tolist():
            homes = [other for other, each in regions.items() if each.placement.is_mine(page)]
            for home in homes:
                company = int(regions[home].replica._companies_of(np.array([page]))[0])
                if node.page_memory(number).settled(page, 1) != _pack(
                    _holding(home, number, company)[page][1]
                ):
                    raise Violation(
                        f"r{number} p{page}: no write notice names the stale copy of node {node.number}"
                    )


def _holding(node: BackingNode, number: int, company: int) -> list[tuple[int, list[int]]]:
    region, memory = node.engine.fence.regions[number], node.page_memory(number)
    holding, shelf = region.replica.holding(company), memory.shelf(company)
    served = region.replica.serves(holding, np.arange(region.table.pages)) & (region.table.states != 0)
    return [
        (home_claim, _unpack(memory.settled(page, 1))[0] if served[page] else shelf.get(page, shelf.fresh))
        for page, home_claim in enumerate(holding.home_claims.tolist())
    ]
