"""Simulation of bounded staleness: copies expire, and workers end their own access to them.

`BoundedTruth` has the rules of this model:

* A read returns the current value, or one that was overwritten at most `max_staleness` ago.
* At most one node may write a page; it has the *token* and always reads the current value.
* A node never reads an older value from a word than it has read before.
* A frame that workers may write is neither discarded nor overwritten with received data.

A worker maps a copy only until it expires.  Its service thread sets a timer for the earliest expiry and takes
the access away, so a stopped manager does not matter.  A worker that was itself stopped may finish one
instruction with values that are too old (`BoundedTruth.excused`).
"""

from __future__ import annotations

from random import Random
from typing import Any

from dsm.base.limits import EXPIRY_GUARD_PART, READ_RETRY_NS
from dsm.base.types import RegionInfo
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.messages import SendPages, SetExpiry
from dsm.protocol.coherence.page_table.states import State
from dsm.protocol.coherence.page_table.table import LOST
from simulator.cluster import Parts, Shape, SimulatedCluster, draw_region
from simulator.network import SimulatedNetwork, Transfer
from simulator.node import NodeRegion, SimulatedNode
from simulator.thread import Thread
from simulator.trace import What
from simulator.truth import NONE, READ, WORDS, WRITE, Truth
from simulator.worker import LEVEL, LOCKED, PINNED, SimulatedWorker, WorkerRegion
from simulator.world import Timing, Violation, World

#: In place of the time at which a value was overwritten.
_CURRENT = -1


class BoundedTruth(Truth):
    """The rules for the memory of one region."""

    #: Set by the cluster at the start.
    world: World
    staleness: int

    def __init__(self, region: int, pages: int, fill: int) -> None:
        super().__init__(region, pages, fill)
        #: (page, word) -> value -> its place in the word's history, and when it was overwritten.
        self._history: dict[tuple[int, int], dict[int, tuple[int, int]]] = {
            (page, word): {fill: (0, _CURRENT)} for page in range(pages) for word in range(WORDS)
        }
        #: (node, page, word) -> place in the history of the value that was read there last.
        self._found: dict[tuple[int, int, int], int] = {}
        #: Whether the reading worker was stopped until a moment ago.
        self.excused = False
        #: How often a read returned an old value, to show that the simulation tests something.
        self.old_reads = 0

    def stored(self, node: int, page: int, word: int, value: int) -> None:
        """Note a value that a worker of `node` has stored."""
        if not (self.wanted_write[page] | self.mapped_write[page]) >> node & 1 and not self.gone >> node & 1:
            raise self._broken(page, f"node {node} writes without the token")
        history = self._history[page, word]
        old = self.pages[page][word]
        place, _ = history[old]
        history[old] = (place, self.world.now)
        history[value] = (place + 1, _CURRENT)
        super().stored(node, page, word, value)

    def read(self, node: int, page: int, word: int, value: int) -> None:
        """Check a value that a worker of `node` has read."""
        if self.gone >> node & 1:
            return
        history = self._history[page, word]
        if value not in history:
            raise self._broken(page, f"a worker of node {node} reads {value}, which was never written")
        place, overwritten = history[value]
        if place < self._found.get((node, page, word), 0):
            raise self._broken(page, f"a worker of node {node} reads {value}, after a newer value")
        self._found[node, page, word] = place
        if overwritten == _CURRENT:
            return
        self.old_reads += 1
        if self.wanted_write[page] >> node & 1:
            raise self._broken(page, f"node {node} has the token and reads {value} from word {word}")
        late = self.world.now - overwritten - self.staleness
        if late > 0 and not self.excused:
            raise self._broken(page, f"a worker of node {node} reads {value}, which is {late} ns too old")

    def seen(self, node: int, page: int, word: int, value: int) -> None:
        """Forbid older values on a node, whose call has returned or stored `value`."""
        place, _ = self._history[page, word][value]
        self._found[node, page, word] = max(place, self._found.get((node, page, word), 0))

    def raised(self, node: int, page: int, level: int, frame: list[int]) -> None:
        """Check a raised wanted level.  Only the token matters."""
        bit = 1 << node
        if level != WRITE or self.gone & bit:
            return
        if self.gone and page in self.lost:
            raise self._broken(page, f"node {node} raises a page that was lost")
        if frame != self.pages[page]:
            raise self._broken(page, f"node {node} gets the token with a frame that holds {frame}")
        if (self.wanted_write[page] | self.mapped_write[page]) & ~bit:
            raise self._broken(page, f"node {node} gets a second token")
        self.wanted_write[page] |= bit
        self.wanted_read[page] |= bit

    def mapped(self, node: int, page: int, before: int, after: int, frame: list[int]) -> None:
        """Check a change of the highest level at which a worker of `node` has mapped `page`."""
        bit = 1 << node
        if self.gone & bit:
            return
        if after == WRITE:
            if self.mapped_write[page] & ~bit:
                raise self._broken(page, f"node {node} maps for writing what another node may write")
            self.mapped_write[page] |= bit
        else:
            self.mapped_write[page] &= ~bit
        if after == NONE:
            self.mapped_read[page] &= ~bit
        elif after >= READ:
            self.mapped_read[page] |= bit

    def overwritten(self, node: int, page: int, why: str) -> None:
        """Check that the manager changes no frame that workers may write, nor discards one they read."""
        if (self.mapped_write[page] | self.wanted_write[page]) >> node & 1:
            raise self._broken(page, f"node {node} {why} a frame that its workers may write")
        if why == "discards" and self.mapped_read[page] >> node & 1:
            raise self._broken(page, f"node {node} discards a frame that its workers may read")

    def written(self, node: int, page: int) -> None:
        """Check a write while some node is dead."""
        others = (self.wanted_write[page] | self.mapped_write[page]) & ~(1 << node)
        if self.gone >> node & 1 and others:
            raise self._broken(page, f"node {node}, which was declared dead, writes what another one may")


_NEVER = 1 << 62
#: Copies that expire within this part of the safety margin expire together, as in the shim.
_LOOKS_OF_A_GUARD = 8


class BoundedWorker(SimulatedWorker):
    """A worker process that watches the expiry of its copies."""

    def __init__(self, world: World, node: SimulatedNode, number: int) -> None:
        super().__init__(world, node, number)
        self._due = _NEVER

    def expiry(self, region: WorkerRegion, page: int) -> int:
        """Return when the copy of a page expires."""
        return region.home.expiries[page]

    def wanted(self, region: WorkerRegion, page: int) -> int:
        """Return the wanted byte of a page, without its level if the copy has expired."""
        byte = region.home.wanted[page]
        if byte & LEVEL == READ and self.expiry(region, page) <= self.world.now:
            return byte & ~LEVEL
        return byte

    def note(self, end: int) -> None:
        """Set the timer for a copy that is about to be mapped and expires at `end`."""
        if end < self._due:
            self._due = end
            self.world.at(end, self.look, end)

    def look(self, due: int) -> None:
        """End access to expired copies: the timer has fired."""
        if due != self._due:
            return
        self.world.note(What.TICK, self.node.number, self.number)
        self._due = _NEVER
        for region in self.regions.values():
            if not region.closed:
                self._end_expired(region)

    def _end_expired(self, region: WorkerRegion) -> None:
        now = self.world.now
        home = region.home
        until = now + home.staleness // EXPIRY_GUARD_PART // _LOOKS_OF_A_GUARD
        first = _NEVER
        for page in range(home.pages):
            applied = region.applied[page]
            if not applied & (LOCKED | LEVEL) or (applied & LEVEL != READ and not applied & LOCKED):
                continue
            if home.wanted[page] & LEVEL != READ:
                continue
            if applied & LOCKED:
                first = min(first, now + self.world.pause())
            elif self.expiry(region, page) <= until:
                self.protect(region, page, NONE)
                region.applied[page] = applied & PINNED
            else:
                first = min(first, self.expiry(region, page))
        self.note(first)


class BoundedThread(Thread):
    """A thread whose fault handler respects expiries."""

    def _access(self, operation: Any, region: WorkerRegion) -> None:
        home = region.home
        grace = home.staleness // EXPIRY_GUARD_PART
        resumed = self.world.last_stop(self.worker)
        home.truth.excused = resumed > 0 and self.world.now <= resumed + grace
        super()._access(operation, region)

    def _take(self, wanted: int) -> None:
        super()._take(wanted)
        region = self._region()
        ends = [self.worker.expiry(region, page) for page, level in self._held if level == READ]
        if ends:
            self.worker.note(min(ends))

    def _protect(self, argument: Any) -> None:
        """Map only copies that have not expired since the handler read the wanted table."""
        region = self._region()
        self._held = [
            (page, min(level, self.worker.wanted(region, page) & LEVEL) if level == READ else level)
            for page, level in self._held
        ]
        super()._protect(argument)


class ExpiringRegion(NodeRegion):
    """The frames and expiries of a region on one node."""

    __slots__ = ("expiries", "staleness")

    def __init__(self, region: RegionInfo, truth: Truth, fill: int) -> None:
        super().__init__(region.region, truth, fill)
        #: Page -> the time at which its copy expires.
        self.expiries = [0] * self.pages
        self.staleness = region.options.max_staleness_ns


class BoundedTransfer(Transfer):
    """A copy in flight.  Its frames are not frozen, because their contents were copied before."""

    __slots__ = ()

    def leave(self) -> None:
        """Release no frames."""


class BoundedNode(SimulatedNode):
    """A node that publishes expiries, and sends and receives copies while workers use the frames."""

    def __init__(self, world: World, network: SimulatedNetwork, number: int, engine: Engine) -> None:
        super().__init__(world, network, number, engine)
        self.actions[SetExpiry] = self.do_set_expiry

    def make_region(self, region: RegionInfo, truth: Truth, fill: int) -> NodeRegion:
        """Return the frames of a region."""
        return ExpiringRegion(region, truth, fill)

    def do_set_expiry(self, effect: SetExpiry) -> None:
        """Publish when copies expire."""
        home = self.live(effect.region, effect)
        for page in range(effect.page, effect.page + effect.count):
            home.expiries[page] = effect.expiry

    def do_send_pages(self, effect: SendPages) -> None:
        """Send frames, or copies of frames that stay in use."""
        if not effect.live:
            super().do_send_pages(effect)
            return
        home = self.live(effect.message.region, effect)
        if self.losses.gone:
            self.losses.sends(self.number, effect)
        if effect.node not in self.closed and self.network.reaches(effect.node):
            link = self.network.link(self.number, effect.node)
            link.send_transfer(BoundedTransfer(link.sender, link.receiver, effect.message, home))


#: Nanoseconds.  The shortest is less than some answers take, the longest more than a round.
_STALENESS = (400_000, 1_000_000, 4_000_000, 20_000_000)
#: Nanoseconds after which a request for a copy is repeated.
_RETRY = (100_000, 500_000, 3_000_000, READ_RETRY_NS)
#: State -> wanted levels that it allows.
_LEVELS = {State.EXCLUSIVE: (3,), State.SHARED: (1,), State.INVALID: (0, 1)}


class BoundedTiming(Timing):
    """Steps that are shorter than the safety margin of an expiry, beyond which nothing is promised."""

    __slots__ = ()

    def __init__(self, random: Random) -> None:
        super().__init__(random)
        self.step_high = min(self.step_high, 2_000)
        self.step_tail = 6_000
        self.link_low = min(self.link_low, 5_000)
        self.link_high = min(self.link_high, 20_000)
        self.link_tail = min(self.link_tail, 1_000_000)
        self.page_high = min(self.page_high, 200_000)


class BoundedShape(Shape):
    """A shape whose regions have bounded staleness."""

    @classmethod
    def draw(cls, random: Random) -> Shape:
        """Draw a shape."""
        shape = super().draw(random)
        shape.regions = [bounded(random, region) for region in shape.regions]
        return shape


BOUNDED_PARTS = Parts(
    node=BoundedNode,
    worker=BoundedWorker,
    thread=BoundedThread,
    truth=BoundedTruth,
    timing=BoundedTiming,
    shape=BoundedShape,
)


def bounded(random: Random, region: RegionInfo) -> RegionInfo:
    """Return the same region with bounded staleness."""
    staleness = random.choice(_STALENESS)
    options = region.options
    options = type(options)(
        nbytes=options.nbytes,
        page_size=options.page_size,
        home=options.home,
        fill=options.fill,
        consistency="bounded",
        max_staleness_ns=staleness,
    )
    return RegionInfo(region.region, options, region.address, region.members)


class BoundedCluster(SimulatedCluster):
    """A simulated cluster whose regions have bounded staleness."""

    def __init__(
        self, seed: int, shape: Shape | None = None, parts: Parts | None = None, *, keep: int = 400
    ) -> None:
        self._retry_ns = Random(f"bounded {seed}").choice(_RETRY)
        super().__init__(seed, shape, parts or BOUNDED_PARTS, keep=keep)

    def _map(self, region: RegionInfo, node: SimulatedNode) -> None:
        super()._map(region, node)
        node.engine.steps.native.retry_ns = self._retry_ns

    def draw_region(self, random: Random, number: int) -> RegionInfo:
        """Draw one more region."""
        return bounded(random, draw_region(random, number, len(self.nodes)))

    def make_truth(self, region: RegionInfo, fill: int) -> Truth:
        """Return the rules for the memory of a region."""
        truth = super().make_truth(region, fill)
        truth.world = self.world
        truth.staleness = region.options.max_staleness_ns
        return truth

    def check_agreement(self, region: RegionInfo) -> None:
        """Check that each page has one owner, which its directory knows.  Copies do not matter."""
        number = region.region
        entries = self._entries(region)
        for page in range(region.pages):
            holder = -1
            for node in self.membership.survivors():
                table = node.engine.regions[number].table
                wanted = node.regions[number].wanted[page] & 3
                state = State(table.state[page])
                if wanted not in _LEVELS.get(state, ()):
                    raise Violation(f"r{number} p{page}: node {node.number} is {state.name}, wanted {wanted}")
                if state != State.EXCLUSIVE:
                    continue
                if holder >= 0:
                    raise Violation(f"r{number} p{page}: nodes {holder}, {node.number} both have the token")
                holder = node.number
                if node.regions[number].frames[page] != self.truths[number].pages[page]:
                    raise Violation(f"r{number} p{page}: node {node.number} owns a stale frame")
            entry = entries[page]
            if entry is None:
                continue
            owner, copyset = entry
            owner = -1 if owner >= LOST - 1 else owner
            if owner != holder or copyset != (1 << owner if owner >= 0 else 0):
                raise Violation(
                    f"r{number} p{page}: directory says owner {owner}, copyset {copyset:#x}; "
                    f"node {holder} has the token"
                )
