"""`release` regions that start with the single-writer protocol, and switch at random moments.

Node 0 announces the steps, as the coordinator does.  A switch begins after a few write conflicts, with a pin
or a rehoming, or at any time.  Meanwhile nodes evict pages, crash and join.  The receiving region must accept
every message.  When all regions have switched, the programs continue in new ones.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any, NamedTuple

import msgspec

from dsm.base.types import RegionInfo
from dsm.errors import WireError
from dsm.protocol.coherence.adaptive import AdaptiveRegion
from dsm.protocol.coherence.messages import (
    Flag,
    HomeReport,
    Message,
    SendHomeReport,
    StepDone,
    SwitchStep,
    SwitchWanted,
)
from dsm.protocol.coherence.release.region import ReleaseRegion
from dsm.protocol.coherence.switch import SwitchSequencer
from simulator.cluster import Shape, SimulatedCluster
from simulator.failures import Losses
from simulator.network import Transfer
from simulator.node import SimulatedNode
from simulator.release.cluster import RELEASE_PARTS, ReleaseCluster, ReleaseShape
from simulator.release.eviction import CrampedNode, PageRange
from simulator.release.failures import ReleaseLosses
from simulator.release.program import ReleaseStyle
from simulator.world import Violation


class Announcement(NamedTuple):
    """A message from node 0."""

    region: int
    step: SwitchStep


class AdaptiveNode(CrampedNode):
    """A node that switches regions.  Node 0 is also the coordinator."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        if self.world.random.random() < 0.5:
            self._chance = 0.0
        self._ahead_chance = self.world.random.choice((0.0, 0.3, 1.0))
        #: Called with each step that this node announces.
        self.on_step: Callable[[SwitchStep], None] = lambda step: None
        self.actions |= {
            SwitchWanted: partial(self._tell_any, 0),
            StepDone: self._step_done,
            SendHomeReport: lambda effect: self.tell(effect.node, effect.report),
        }
        self.receivers |= {
            SwitchWanted: lambda _, wanted: self.sequencer.begin(wanted.region),
            Announcement: lambda _, told: self.engine.switch(*told, self.world.now),
            StepDone: self._acknowledged_step,
            HomeReport: self._homes_reported,
        }
        self.sequencer = SwitchSequencer(self._announce)
        #: The nodes that have yet to acknowledge each announcement, and what follows it.
        self._announcing: dict[Announcement, tuple[set[int], Callable[[], None]]] = {}

    @property
    def rests(self) -> bool:
        return super().rests and not self.engine.switches and not self._announcing

    def _tell_any(self, number: int, message: object) -> None:
        if number == self.number:
            self.deliver((number, message))
        else:
            self.tell(number, message)

    # -- the coordinator -----------------------------------------------------------------------------------

    def _announce(self, region: int, step: SwitchStep, done: Callable[[], None]) -> None:
        nodes = [node.number for node in self.network.nodes if node.number not in self.membership.declared]
        self._announcing[Announcement(region, step)] = set(nodes), done
        self.on_step(step)
        for number in nodes:
            self._tell_any(number, Announcement(region, step))

    def _acknowledged_step(self, sender: int, done: StepDone) -> None:
        if (announcement := Announcement(done.region, done.step)) in self._announcing:
            missing, then = self._announcing[announcement]
            missing.discard(sender)
            if not missing:
                del self._announcing[announcement]
                then()

    def lost(self, number: int) -> None:
        for switch in self.engine.switches.values():
            self.losses.tally[f"deaths in {switch.step.name}"] += 1
        super().lost(number)
        for announcement in list(self._announcing):
            self._acknowledged_step(number, StepDone(*announcement))

    # -- every node ----------------------------------------------------------------------------------------

    def sync_call(self, what) -> None:
        self.engine.fence.count_synchronization()
        super().sync_call(what)

    def fault(self, what) -> None:
        super().fault(what)
        if self.world.random.random() < self._ahead_chance:
            self.post((self._read_ahead, what[1]))

    def _read_ahead(self, number: int) -> None:
        """Request arbitrary pages, so that invalidations overtake data and answers arrive late."""
        region, random = self.engine.regions[number], self.world.random
        page = random.randrange(region.table.pages)
        count = random.randint(1, region.table.pages - page)
        if isinstance(region, AdaptiveRegion):
            self.run(partial(region.requester.ask_ahead, page, count, random.random() < 0.3))

    def _step_done(self, effect: StepDone) -> None:
        if effect.step is SwitchStep.CONVERT:
            self.losses.converted(effect.region)
        self.losses.tally["switches"] += effect.step is SwitchStep.RESUME and not self.number
        self._tell_any(0, effect)

    def _homes_reported(self, sender: int, report: HomeReport) -> None:
        try:
            self.engine.homes_reported(sender, report, self.world.now)
        except WireError as error:
            raise Violation(f"node {self.number}: {error}") from None

    def _message(self, what: tuple[int, Any]) -> None:
        if isinstance(what[1], Message):
            self._validate(*what)
        super()._message(what)

    def header(self, transfer: Transfer) -> None:
        self._validate(transfer.sender.number, transfer.message)
        super().header(transfer)

    def _validate(self, sender: int, message: Message) -> None:
        region = self.engine.regions[message.region]
        if sender not in self.closed:
            if isinstance(region, ReleaseRegion) and region.is_late_answer(message):
                self.losses.tally["late answers"] += bool(message.flags & Flag.SPECULATIVE)
            if wrong := region.check(message):
                raise Violation(f"node {self.number} refuses {message} from node {sender}: {wrong}")

    def evictable(self) -> list[Any]:
        return list(self.engine.regions.values())[-2:]

    def _evict_range(self, pages: PageRange) -> None:
        if pages[0] in self.engine.fence.regions:
            super()._evict_range(pages)
        else:
            ticket = next(self._numbers)
            self._evicting[ticket] = pages
            self.engine.evict(*pages, True, ticket, self.world.now)


class AdaptiveLosses(ReleaseLosses):
    """Judges lost pages by the rules of the protocol that a region uses."""

    def node_gone(self, node: int) -> None:
        """Note the pages that may be lost with a node."""
        super().node_gone(node)
        for number in self.truths:
            self.converted(number)

    def _has_switched(self, number: int) -> bool:
        return all(number in each.fence.regions for n, each in self.engines.items() if not self.is_gone(n))

    def _is_homeless(self, number: int, page: int) -> bool:
        return self._has_switched(number) and super()._is_homeless(number, page)

    def converted(self, number: int) -> None:
        """Once all survivors have converted a region, taint the pages whose home or arbiter is dead."""
        if not self.gone or not self._has_switched(number):
            return
        for region in (each.regions[number] for n, each in self.engines.items() if not self.is_gone(n)):
            for page in range(region.table.pages):
                if self.is_gone(home := region.placement.directory(page)):
                    self._homes[number, page] = self._homes.get((number, page), 0) | 1 << home
                    if self._is_homeless(number, page):
                        self.truths[number].tainted.add(page)

    def may_be_lost(self, node: int, number: int, page: int) -> bool:
        """Whether a page may be reported as lost."""
        if number in self.engines[node].fence.regions:
            is_paused = number in self.engines[node].switches
            return super().may_be_lost(node, number, page) or (
                is_paused and self.has_dead_directory(node, number, page)
            )
        return Losses.may_be_lost(self, node, number, page)

    def rests(self) -> None:
        """Do not count the pages that survived their owner, whose directory may no longer exist."""


class AdaptiveShape(ReleaseShape):
    """One to six nodes, and regions that start with the single-writer protocol."""

    @classmethod
    def draw_region(cls, random: Random, number: int, nodes: int) -> RegionInfo:
        """Draw a region."""
        region = super().draw_region(random, number, nodes)
        options = msgspec.structs.replace(region.options, home="first-touch", starts_single=True)
        return msgspec.structs.replace(region, options=options)


class BusyShape(AdaptiveShape):
    """Three to five nodes that use a few pages with different directory nodes."""

    @classmethod
    def draw(cls, random: Random) -> Shape:
        """Draw a shape."""
        shape = cls(random.randint(3, 5), 1, 1, steps=12)
        shape.regions.append(cls.draw_region(random, 1, shape.nodes))
        return shape

    @classmethod
    def draw_region(cls, random: Random, number: int, nodes: int) -> RegionInfo:
        """Draw a region."""
        region = super().draw_region(random, number, nodes)
        size, pages = random.choice(((1 << 18, 6), (1 << 19, 6), (1 << 16, 20)))
        options = msgspec.structs.replace(region.options, nbytes=pages * size, page_size=size)
        return msgspec.structs.replace(region, options=options)


class Racing(ReleaseStyle):
    """Threads keep taking pages from each other, and neither pin them nor move their homes."""

    @classmethod
    def draw(cls, random: Random) -> ReleaseStyle:
        """Draw the character of a simulation."""
        return replace(super().draw(random), calls=(0.1, 0, 0, 0), weights=(1, 2, 0, 0, 4), think=0)


class AdaptiveCluster(ReleaseCluster):
    """A simulated cluster whose regions switch protocols."""

    def __init__(self, seed: int, shape: Shape | None = None, parts: Any = None, *, keep: int = 400) -> None:
        self._retired: list[RegionInfo] = []
        super().__init__(seed, shape, parts or ADAPTIVE_PARTS, keep=keep)
        self.nodes[0].on_step = self._maybe_crash

    def _maybe_crash(self, step: SwitchStep) -> None:
        """Crash a node while a step is in progress."""
        random, others = self.faults.random, self.membership.survivors()[1:]
        if self.faults.active and len(others) > 1 and random.random() < 0.1:
            self.world.after(random.randrange(4 * self.world.flight()), random.choice(others).crash)

    def make_losses(self) -> Losses:
        """Return the judge of lost pages."""
        losses = AdaptiveLosses()
        losses.watchers.append(self._node_gone)
        return losses

    def _map(self, region: RegionInfo, node: SimulatedNode) -> None:
        super()._map(region, node)
        node.engine.regions[region.region].contention_limit = self.world.random.choice((32, 96, 512))

    def _round(self, max_events: int) -> None:
        random, first = self.plans, self.nodes[0]
        if all(region.region in first.engine.fence.regions for region in self.shape.regions):
            self._replace_regions()
        span = random.choice((30_000, 300_000, 2_000_000, 2 * self.faults.span))
        for region in self.shape.regions:
            for _ in range(random.choice((0, 1, 1, 2))):
                node = random.choice(self.membership.survivors())
                self.world.after(random.randrange(span), node.post, (self._ask, (node, region.region)))
        if len(self.nodes) < 7 and random.random() < 0.2:
            self.world.after(random.randrange(span), first.post, (self._join, None))
        super()._round(max_events)

    def _replace_regions(self) -> None:
        self._retired += self.shape.regions
        self.shape.regions = [
            self.parts.shape.draw_region(self.plans, len(self._retired) + 1, len(self.nodes))
        ]
        self.add_region(self.shape.regions[0])
        self._plan = None

    def _ask(self, what: tuple[SimulatedNode, int]) -> None:
        if isinstance(region := what[0].engine.regions[what[1]], AdaptiveRegion):
            region.want_switch()

    def _join(self, _: object) -> None:
        """Add a node without workers, which can take over pages."""
        self.shape.workers = 0
        self._add_node(len(self.nodes))
        node = self.nodes[-1]
        for lost in self.membership.declared:
            node.lost(lost)
        for region in (*self._retired, *self.shape.regions):
            self._map(region, node)
        for region, step in self.nodes[0].sequencer.steps.items():
            self.losses.tally["joins during a switch"] += step is not SwitchStep.RESUME
            node.engine.switch(region, step, self.world.now)
        node.engine.take()  # the coordinator does not wait for a node that is joining

    def check_clean(self, region: RegionInfo) -> None:
        """Check a region after a barrier of all threads."""
        if region.region in self.nodes[0].engine.fence.regions:
            super().check_clean(region)

    def check_agreement(self, region: RegionInfo) -> None:
        """Check that all nodes use the same protocol, and agree by its rules."""
        protocols = {type(node.engine.regions[region.region]) for node in self.membership.survivors()}
        if len(protocols) > 1:
            raise Violation(f"region {region.region} has switched on only some nodes")
        (SimulatedCluster if AdaptiveRegion in protocols else ReleaseCluster).check_agreement(self, region)


ADAPTIVE_PARTS = replace(RELEASE_PARTS, node=AdaptiveNode, shape=AdaptiveShape)
BUSY_PARTS = replace(ADAPTIVE_PARTS, shape=BusyShape, style=Racing)
