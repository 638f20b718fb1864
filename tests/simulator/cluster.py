"""One simulated cluster, built from a seed and run in rounds.

In each round, every thread runs a random program until no event is left.  Then all programs must have ended,
nothing may be in progress, and the directories must agree with the nodes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence, Sized
from dataclasses import dataclass, field
from random import Random

from msgspec.structs import replace

from dsm.base.limits import ADDRESS_LOW, MAX_NODES
from dsm.base.types import RegionInfo, RegionOptions
from dsm.protocol.coherence.engine import AnyRegion, Engine
from dsm.protocol.coherence.page_table.states import EVENTS, State
from dsm.protocol.coherence.page_table.table import LOST
from dsm.protocol.wire.companies import GroupConfig
from simulator.eviction import RandomEvictions
from simulator.failures import Faults, Losses, SimulatedMembership
from simulator.network import SimulatedNetwork
from simulator.node import SimulatedNode
from simulator.program import Operation, ProgramWriter, Style, Touch
from simulator.thread import Thread
from simulator.trace import What
from simulator.truth import Truth
from simulator.worker import SimulatedWorker
from simulator.world import Timing, Violation, World

#: Rows of the transition table that were used: (event, state before) -> how often.
Coverage = dict[tuple[str, int], int]


@dataclass
class Shape:
    """The size of a simulated cluster."""

    nodes: int
    workers: int
    threads: int
    regions: list[RegionInfo] = field(default_factory=list)
    #: Operations that a thread runs in one round.
    steps: int = 40
    #: Backups of each company.
    replicas: int = 0

    @classmethod
    def draw(cls, random: Random) -> Shape:
        """Draw a shape: mostly a small cluster, sometimes a large one."""
        nodes = random.choices((2, 3, 4, 5, 8, 16, 64), (30, 30, 20, 8, 4, 2, 0.5))[0]
        workers = random.randint(2, 4) if nodes <= 4 else 2 if nodes <= 16 else 1
        threads = random.choice((1, 1, 2)) if nodes <= 8 else 1
        shape = cls(nodes, workers, threads)
        for number in range(1, random.choice((1, 1, 2, 3)) + 1):
            shape.regions.append(draw_region(random, number, nodes))
        shape.steps = max(2, random.choice((200, 400)) // (nodes * workers * threads))
        return shape


@dataclass(frozen=True)
class Parts:
    """The classes of which a simulation consists, and the conditions under which it runs."""

    node: type[SimulatedNode] = SimulatedNode
    worker: type[SimulatedWorker] = SimulatedWorker
    thread: type[Thread] = Thread
    truth: type[Truth] = Truth
    timing: type[Timing] = Timing
    style: type[Style] = Style
    shape: type[Shape] = Shape
    faults: type[Faults] = Faults
    evictions: type[RandomEvictions] = RandomEvictions
    #: Whether the nodes of a cluster without replicas have scattered numbers, as if many others had left.
    is_wide: bool = False


def draw_numbers(seed: int, nodes: int) -> Sequence[int]:
    """Draw numbers for the first nodes, often near the end of a byte or word, and for eight later ones."""
    random, numbers = Random(f"numbers {seed}"), {0}
    while len(numbers) < nodes:
        numbers.add(random.choice((1, 2, 62, 63, 64, 127, 128, 255, 256, random.randrange(MAX_NODES - 8))))
    return [*sorted(numbers), *range(MAX_NODES - 8, MAX_NODES)]


def draw_region(random: Random, number: int, nodes: int) -> RegionInfo:
    """Draw a region: its size, its page size, its members and its homes."""
    page_size = random.choice((4096, 4096, 65536, 262144, 1 << 20, 1 << 21))
    pages = random.choice((1, 2, 5, 12, 40)) if page_size > 4096 else random.choice((2, 8, 40, 300, 600))
    home: str | int = random.choice(("first-touch", "block", "cyclic", random.randrange(nodes)))
    members = tuple(range(nodes))
    if random.random() < 0.2:
        members = tuple(sorted(random.sample(members, random.randint(1, nodes))))
        home = random.choice(("first-touch", "block", "cyclic", random.choice(members)))
    fill = random.choice((b"", bytes([7])))
    options = RegionOptions(nbytes=pages * page_size, page_size=page_size, home=home, fill=fill)
    return RegionInfo(number, options, ADDRESS_LOW + (number << 36), members)


def with_replicas(region: RegionInfo, replicas: int = 1) -> RegionInfo:
    """Give a region replicas, and fill the gaps between its members.

    Recovery assumes that a node in such a gap died before the region was created (see `RegionInfo.members`).
    """
    options = replace(region.options, replicas=replicas)
    return replace(region, options=options, members=tuple(range(max(region.members) + 1)))


def unfinished(region: AnyRegion) -> str:
    """Describe what is still in progress in a region; empty if nothing is."""
    return name_filled(
        {
            "requests": region.requests(),
            "waits": region.waits.all(),
            "transactions": region.busy_runs(),
            "revocations": region.revocations(),
            "messages": region.steps.inbox(),
            "pins": region.pins,
        }
    )


def rows_taken(engines: Iterable[Engine]) -> Coverage:
    """Return how many engines have taken each row of the transition table."""
    masks = (it for engine in engines for it in zip(EVENTS, engine.steps.native.taken, strict=True))
    return Counter((event, int(state)) for event, mask in masks for state in State if mask >> state & 1)


def name_filled(found: Mapping[str, Sized]) -> str:
    """Name and show the collections that are not empty."""
    return ", ".join(f"{name}: {what!r}" for name, what in found.items() if len(what))


class SimulatedCluster:
    """Nodes, workers and threads of one simulation."""

    def __init__(
        self, seed: int, shape: Shape | None = None, parts: Parts | None = None, *, keep: int = 400
    ) -> None:
        self.parts = parts or Parts()
        self.world = World(seed, timing=self.parts.timing, keep=keep)
        self.shape = shape or self.parts.shape.draw(self.world.random)
        self.network = SimulatedNetwork(self.world)
        if self.parts.is_wide and not self.shape.replicas:
            self.network.numbers = draw_numbers(seed, self.shape.nodes)
        self.losses = self.make_losses()
        self.membership = SimulatedMembership(self.world, self.network, self.losses)
        self.faults = self.parts.faults(seed)
        self.faults.prepare(self)
        self.copy_evictions = self.parts.evictions(seed)
        self.nodes: list[SimulatedNode] = []
        self.threads: list[Thread] = []
        self.truths: dict[int, Truth] = {}
        self.dropped: set[int] = set()
        for number in range(self.shape.nodes):
            self._add_node(number)
        for region in self.shape.regions:
            self.add_region(region)
        if self.shape.replicas:
            self.membership.group_config = GroupConfig(self.shape.replicas)
            self.announce_members()

    def announce_members(self) -> None:
        """Begin an epoch, and run until all backups are complete."""
        self.nodes[0].post((self.membership.replan, None))
        while self.world.step():
            pass

    def _add_node(self, position: int) -> None:
        number = self.network.numbers[position]
        engine = Engine(number, self.faults.timeout_ticks)
        node = self.parts.node(self.world, self.network, number, engine)
        node.losses = self.losses
        node.membership = self.membership
        node.timeout_ticks = self.faults.timeout_ticks
        node.age_interval = self.faults.age_interval
        self.losses.engines[number] = engine
        self.nodes.append(node)
        self.network.nodes.append(node)
        for worker_number in range(self.shape.workers):
            worker = self.parts.worker(self.world, node, worker_number)
            node.workers.append(worker)
            for _ in range(self.shape.threads):
                thread = self.parts.thread(worker, len(self.threads))
                worker.threads.append(thread)
                self.threads.append(thread)

    def add_region(self, region: RegionInfo) -> None:
        """Create a region on every node before any thread uses it."""
        fill = region.options.fill[0] if region.options.fill else 0
        truth = self.truths[region.region] = self.make_truth(region, fill)
        self.losses.add_region(region.region, truth)
        for node in self.membership.survivors():
            self._map(region, node)

    def make_losses(self) -> Losses:
        """Return the judge of lost pages."""
        return Losses()

    def make_truth(self, region: RegionInfo, fill: int) -> Truth:
        """Return the rules for the memory of a region."""
        return self.parts.truth(region.region, region.pages, fill)

    def draw_region(self, random: Random, number: int) -> RegionInfo:
        """Draw one more region."""
        return draw_region(random, number, len(self.nodes))

    def _map(self, region: RegionInfo, node: SimulatedNode) -> None:
        fill = region.options.fill[0] if region.options.fill else 0
        if self.parts.is_wide:  # regions are drawn with the positions of nodes
            numbers, home = self.network.numbers, region.options.home
            options = replace(region.options, home=numbers[home] if isinstance(home, int) else home)
            region = replace(region, options=options, members=tuple(numbers[n] for n in region.members))
        node.add_region(region, self.truths[region.region], fill)

    @property
    def coverage(self) -> Coverage:
        """The rows of the transition table that the nodes have taken."""
        return rows_taken(node.engine for node in self.nodes)

    # -- rounds ------------------------------------------------------------------------------------------

    def run_random(self, min_events: int, max_events: int) -> None:
        """Run rounds of random programs until `min_events` have happened."""
        random = self.world.random
        pages = {region.region: region.pages for region in self.shape.regions}
        number = 0
        while self.world.events < min_events:
            number += 1
            self.world.note(What.ROUND, -1, number)
            if self.membership.declared:
                self._grow()
                pages = {region.region: region.pages for region in self.shape.regions}
            styles = {
                n: self.parts.style(random, count) for n, count in pages.items() if n not in self.dropped
            }
            writer = ProgramWriter(random, styles, pages)
            for thread in self.threads:
                thread.start(writer.program(self.shape.steps), random.randrange(5_000))
            if len(styles) > 1 and random.random() < 0.2:
                self._destroy(random.choice(list(styles)))
            if random.random() < 0.1:
                self._kill(random)
            self.faults.plan(self)
            self.copy_evictions.plan(self)
            self.world.run(max_events)
            self.check_rest()
            self.losses.rests()
            self.threads = [thread for thread in self.threads if not thread.worker.dead]

    def _grow(self) -> None:
        """After a node has died, sometimes add a node or a region, which may have dead members."""
        random = self.faults.random
        if len(self.nodes) < 8 and random.random() < 0.2:
            self._add_node(len(self.nodes))
            node = self.nodes[-1]
            for lost in self.membership.declared:
                node.lost(lost)
            for region in self.shape.regions:
                if region.region not in self.dropped:
                    self._map(region, node)
            if self.shape.replicas:
                self.announce_members()
        if random.random() < 0.5:
            region = self.draw_region(random, len(self.shape.regions) + 1)
            self.shape.regions.append(region)
            self.add_region(region)

    def _kill(self, random: Random) -> None:
        """Kill a worker in the middle of its program."""
        node = random.choice(self.membership.survivors())
        if len(node.workers) > 1:
            self.world.after(random.randrange(2_000_000), random.choice(node.workers).die)

    def run_programs(
        self, programs: dict[int, list[Operation]], max_events: int, *, spread: int = 1, check: bool = True
    ) -> None:
        """Run programs, given by thread number, to their end.  They start within `spread` nanoseconds."""
        for number, program in programs.items():
            self.threads[number].start(program, self.world.random.randrange(spread))
        self.world.run(max_events)
        if check:
            self.check_rest()

    def _destroy(self, number: int) -> None:
        """Destroy a region; each node learns of it at a different time."""
        random = self.world.random
        self.dropped.add(number)
        when = random.randrange(3_000_000)
        for node in self.membership.survivors():
            self.world.after(when + random.randrange(300_000), node.drop_region, number)

    # -- checks between rounds ---------------------------------------------------------------------------

    def check_rest(self) -> None:
        """Check that everything has ended and that all nodes agree."""
        stuck = [thread for thread in self.threads if not thread.finished]
        if stuck:
            raise Violation("stuck: no event is left, but\n" + "\n".join(self._explain(t) for t in stuck))
        for node in self.membership.survivors():
            if node.effects or node.inbox or node.lowering or node.slots:
                raise Violation(
                    f"node {node.number} has not finished: effects {list(node.effects)}, "
                    f"inbox {list(node.inbox)}, Lower {node.lowering}, slots {list(node.slots)}"
                )
            self.copy_evictions.check_rest(node)
            for number, left in self.unfinished(node):
                raise Violation(f"node {node.number} region {number} has not finished: {left}")
        for region in self.shape.regions:
            if region.region not in self.dropped:
                self.check_agreement(region)

    def unfinished(self, node: SimulatedNode) -> Iterator[tuple[int, str]]:
        """Yield each region of a node with something in progress, and its description."""
        for number, region in node.engine.sequential.items():
            left = unfinished(region)
            if left:
                yield number, left

    def _explain(self, thread: Thread) -> str:
        lines = [thread.describe()]
        operation = thread.program[thread.position]
        page = operation.needs[0][0] if isinstance(operation, Touch) else operation.page
        lines += [node.engine.history(operation.region, page) + " (dead)" * node.dead for node in self.nodes]
        return "\n".join(lines)

    def check_agreement(self, region: RegionInfo) -> None:
        """Check that directories, states, wanted tables and frames agree."""
        number = region.region
        truth = self.truths[number]
        nodes = self.membership.survivors()
        states = [bytes(node.engine.regions[number].table.state) for node in nodes]
        entries = self._entries(region)
        for page in range(region.pages):
            entry = entries[page]
            holders = 0
            exclusive = -1
            for node, state in zip(nodes, states, strict=True):
                here = state[page]
                wanted = node.regions[number].wanted[page] & 3
                if wanted != {State.INVALID: 0, State.SHARED: 1, State.EXCLUSIVE: 3}.get(State(here), -1):
                    raise Violation(
                        f"r{number} p{page}: node {node.number} is {State(here).name}, wanted {wanted}"
                    )
                if here == State.INVALID:
                    continue
                holders |= 1 << node.number
                if here == State.EXCLUSIVE:
                    exclusive = node.number
                if node.regions[number].frames[page] != truth.pages[page]:
                    raise Violation(f"r{number} p{page}: node {node.number} holds a stale frame")
            if exclusive >= 0 and holders != 1 << exclusive:
                raise Violation(f"r{number} p{page}: EXCLUSIVE on {exclusive}, but held by {holders:#x}")
            if entry is None:
                continue
            owner, copyset = entry
            if owner >= LOST - 1:
                owner = -1  # lost
            if exclusive >= 0 and owner != exclusive:
                raise Violation(
                    f"r{number} p{page}: EXCLUSIVE on {exclusive}, but the directory says {owner}"
                )
            if holders != copyset or (owner >= 0 and not copyset >> owner & 1):
                raise Violation(
                    f"r{number} p{page}: directory says owner {owner}, copyset {copyset:#x}, "
                    f"but held by {holders:#x}"
                )

    def _entries(self, region: RegionInfo) -> list[tuple[int, int] | None]:
        """Return owner (-1: none) and copyset of every page, or None if its directory node is dead."""
        entries: list[tuple[int, int] | None] = []
        placement = self.nodes[0].engine.regions[region.region].placement
        for page in range(region.pages):
            directory = placement.directory(page)
            if self.losses.is_gone(directory):
                entries.append(None)
                continue
            table = self.network.node(directory).engine.regions[region.region].table
            entries.append((table.owner[page] - 1, table.copysets.of(page)))
        return entries
