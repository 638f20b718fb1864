"""Random evictions and hand-overs in `sequential` and `bounded` regions.

The usual checks of values, pins and directories apply.  In addition, every eviction must end, and must not
drop the last copy of a page.  It may rely on another node's copy only if that node was alive when the
eviction began, and the evicting node has not learned of its death.
"""

from __future__ import annotations

from random import Random
from typing import Any, NamedTuple

from dsm.errors import Status
from dsm.protocol.coherence.messages import Evicted, Kind, Message, Wake
from dsm.protocol.coherence.page_table.states import State
from simulator.node import SimulatedNode
from simulator.world import Violation

#: Lower seeds evict only on request, so the seeds that tests name are the same runs with or without this.
FIRST_EVICTING_SEED = 2_000


class OfferedRun(NamedTuple):
    """A message that asks a node to take over pages."""

    region: int
    page: int
    pages: int


class NodeEvictions:
    """The evictions of one node.  Tickets and waiters are negative, so they differ from those of threads."""

    def __init__(self, node: SimulatedNode, random: Random, crash_chance: float) -> None:
        self.crash_chance = crash_chance
        self.node = node
        self.random = random
        self._last = 0
        #: Ticket -> region, page, count, and the nodes (as bits) that were dead at the start.
        self.running: dict[int, tuple[int, int, int, int]] = {}
        self._lowered, node.lowered = node.lowered, self._check_lowered
        self._message, node._message = node._message, self._watch_message
        node.receivers[OfferedRun] = self.take_over
        self._wake_thread = node.actions[Wake]
        node.actions |= {Evicted: self._evicted, Wake: self._wake}

    def evict(self, _: Any) -> None:
        """Evict a random range."""
        node, random = self.node, self.random
        if not node.engine.sequential:
            return
        number = random.choice(list(node.engine.sequential))
        page, count = 0, node.regions[number].pages
        if random.random() < 0.4:
            page = random.randrange(count)
            count = random.randint(1, count - page)
        self._last -= 1
        crashed = sum(other.dead << other.number for other in node.network.nodes)
        self.running[self._last] = (number, page, count, crashed)
        node.poll()
        node.engine.evict(number, page, count, self._last, node.world.now)

    def _watch_message(self, what: tuple[int, Any]) -> None:
        node, message = self.node, what[1]
        if type(message) is Message and message.kind == Kind.KEEPER and message.node not in (0, node.number):
            self._strike(node.network.node(message.node))
        self._message(what)

    def _strike(self, keeper: SimulatedNode) -> None:
        """Sometimes crash a keeper, and stop the evicting node's workers until the death is known."""
        node = self.node
        if self.random.random() < self.crash_chance:
            node.world.after(0, keeper.crash)
            for worker in node.workers:
                node.world.stop(worker, 2 * node.membership.notice)

    def _check_lowered(self, token: int) -> None:
        node = self.node
        found = [(r, r.evictor.lowering.get(token)) for r in node.engine.sequential.values()]
        self._lowered(token)
        for region, step in found:
            if step is not None and not node.losses.is_gone(node.number):
                self._check_dropped(region, *step[:2])

    def _check_dropped(self, region: Any, ticket: int, runs: list[tuple[int, int]]) -> None:
        node = self.node
        if region.table.state[runs[0][0]] in (State.SHARED, State.UPGRADING):
            node.losses.tally["evictions undone by a death"] += 1
            return
        node.losses.tally["evictions of scattered copies" if len(runs) > 1 else "evictions of a run"] += 1
        options = node.options[region.number]
        if options.consistency == "bounded" or options.replicas:
            return  # the owner's frame or a backup store is the copy that counts
        gone = self.running[ticket][3]
        others = [
            other.engine.regions.get(region.number)
            for other in node.network.nodes
            if other.number not in node.closed and not gone >> other.number & 1
        ]
        for page in (page for first, count in runs for page in range(first, first + count)):
            if not any(r is None or r.present_end(page, page + 1, False) > page for r in others):
                raise Violation(f"node {node.number} evicts the last copy of r{region.number} p{page}")

    def _evicted(self, effect: Evicted) -> None:
        number, page, count, _ = self.running.pop(effect.ticket)
        if self.random.random() < 0.2:
            self.node.post((self._offer, (number, page, count)))

    def _offer(self, pages: tuple[int, int, int]) -> None:
        node = self.node
        target = self.random.choice(node.membership.survivors())
        if target is not node and pages[0] in node.engine.regions:
            for run in node.engine.sole_runs(*pages, node.world.now)[:3]:
                node.tell(target.number, OfferedRun(pages[0], *run))

    def take_over(self, sender: int, pages: OfferedRun) -> None:
        """Accept an offer."""
        if pages[0] in self.node.engine.regions:
            self._last -= 1
            self.node.engine.take_over(*pages, self._last, self.node.world.now)

    def _wake(self, effect: Wake) -> None:
        if effect.waiter >= 0:
            self._wake_thread(effect)
        elif effect.status == Status.OK:
            self.node.losses.tally["hand-overs"] += 1


class RandomEvictions:
    """The evictions of one seed, which have their own random numbers."""

    always = False

    def __init__(self, seed: int) -> None:
        self.random = Random(f"evictions of seed {seed}")
        self.active = self.always or (seed >= FIRST_EVICTING_SEED and seed % 3 > 0)
        self.nodes: dict[SimulatedNode, NodeEvictions] = {}

    def crash_chance(self, cluster: Any) -> float:
        """Return how often a keeper crashes in the middle of an eviction."""
        return 0.1 * cluster.faults.active

    def plan(self, cluster: Any) -> None:
        """Schedule the evictions of one round."""
        living = cluster.membership.survivors()
        if not self.active or not living[0].engine.sequential:
            return
        for node in living:
            if node not in self.nodes:
                self.nodes[node] = NodeEvictions(node, self.random, self.crash_chance(cluster))
        for _ in range(self.random.choice((10, 40, 120))):
            node = self.random.choice(living)
            when = self.random.randrange(self.random.choice((3 * cluster.faults.span, 1_000_000, 8_000_000)))
            cluster.world.after(when, node.post, (self.nodes[node].evict, None))

    def check_rest(self, node: SimulatedNode) -> None:
        """Check that a node's evictions have ended."""
        for number, page, count, _ in self.nodes[node].running.values() if node in self.nodes else ():
            if number in node.engine.regions:
                raise Violation(f"node {node.number}: the eviction of r{number} p{page}+{count} never ends")


class AlwaysEvictions(RandomEvictions):
    """Every seed evicts."""

    always = True


class CrashesOfKeepers(AlwaysEvictions):
    """Keepers crash often."""

    def crash_chance(self, cluster: Any) -> float:
        """Return how often a keeper crashes in the middle of an eviction."""
        return 0.5
