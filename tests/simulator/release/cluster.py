"""One simulated cluster with release consistency, built from a seed and run in rounds.

The programs of a round follow one plan.  Most rounds end with a barrier of all threads, after which every
node reads everything.  Then all copies of a page and its newest backup must hold the last writes.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from random import Random

from msgspec.structs import replace

from dsm.base.limits import ADDRESS_LOW
from dsm.base.types import RegionInfo, RegionOptions, SyncObject
from dsm.protocol.coherence.page_table.states import State
from dsm.protocol.coherence.page_table.table import LOST
from dsm.protocol.coherence.updates.region import UpdateRegion
from dsm.protocol.wire.calls import Op
from simulator.cluster import Parts, Shape, SimulatedCluster, name_filled, with_replicas
from simulator.failures import Losses
from simulator.node import SimulatedNode
from simulator.release.backups import check_backups, newest_backup
from simulator.release.failures import LivingTruth, ReleaseLosses
from simulator.release.lending import LendingNode
from simulator.release.node import ReleaseThread
from simulator.release.program import FENCE, Author, Plan, ReleaseStyle, TimedCall, read_everything
from simulator.release.truth import Clocks, ReleaseTruth
from simulator.thread import Thread
from simulator.trace import What
from simulator.truth import Truth
from simulator.worker import SimulatedWorker
from simulator.world import SlowPages, Timing, Violation


class SlowSteps(Timing):
    """Mostly short steps, with a few that last while others do much."""

    __slots__ = ()

    def __init__(self, random: Random) -> None:
        super().__init__(random)
        self.step_high, self.step_tail, self.tail_chance = 300, 100_000, 0.2
        self.link_low, self.link_high, self.link_tail = 500, 1_000, 10_000
        self.page_high = 1_000


class SlowLinks(Timing):
    """Messages that take much longer than steps."""

    __slots__ = ()

    def __init__(self, random: Random) -> None:
        super().__init__(random)
        self.step_high, self.tail_chance = 300, 0.0
        self.link_low, self.link_high = 20_000, 200_000


class ReleaseTiming(Timing):
    """The usual timing, or one where steps, links or payloads are especially slow."""

    __slots__ = ()

    def __init__(self, random: Random) -> None:
        super().__init__(random)
        kind = random.choices((Timing, SlowSteps, SlowLinks, SlowPages), (7, 1, 1, 1))[0]
        drawn = kind(random)
        for name in Timing.__slots__:
            setattr(self, name, getattr(drawn, name))


class ReleaseShape(Shape):
    """One to six nodes with one to three workers each."""

    @classmethod
    def draw(cls, random: Random) -> Shape:
        """Draw a shape."""
        if cls is ReleaseShape and (dice := random.random()) < 0.4:
            return (OnePage if dice < 0.1 else BackedShape).draw(random)
        nodes = random.choices((1, 2, 3, 4, 5, 6), (3, 30, 30, 20, 10, 7))[0]
        workers = random.choice((1, 2, 2, 3)) if nodes <= 4 else random.choice((1, 2))
        threads = random.choice((1, 1, 1, 2)) if nodes <= 3 else 1
        shape = cls(nodes, workers, threads)
        for number in range(1, random.choice((1, 1, 1, 2)) + 1):
            shape.regions.append(cls.draw_region(random, number, nodes))
        shape.steps = max(4, random.choice((80, 160, 300)) // (nodes * workers * threads))
        return shape

    @classmethod
    def draw_region(cls, random: Random, number: int, nodes: int) -> RegionInfo:
        """Draw a region: its size, its page size, its members and its homes."""
        page_size = random.choice((4096, 4096, 4096, 8192, 65536))
        pages = random.choice((1, 1, 2, 3, 5, 12))
        members = tuple(range(nodes))
        if random.random() < 0.15:
            members = tuple(sorted(random.sample(members, random.randint(1, nodes))))
        home: str | int = random.choice(
            ("first-touch", "first-touch", "block", "cyclic", random.choice(members))
        )
        fill = random.choice((b"", bytes([7])))
        options = RegionOptions(
            nbytes=pages * page_size, page_size=page_size, home=home, fill=fill, consistency="release"
        )
        options = replace(options, keeps_homes=random.random() < 0.1)
        return RegionInfo(number, options, ADDRESS_LOW + (number << 36), members)


class SmallPages(ReleaseShape):
    """Regions of many small pages."""

    @classmethod
    def draw_region(cls, random: Random, number: int, nodes: int) -> RegionInfo:
        """Draw a region."""
        region = super().draw_region(random, number, nodes)
        options = replace(region.options, nbytes=random.choice((4, 8, 20)) * 4096, page_size=4096)
        return replace(region, options=options)


class BackedShape(ReleaseShape):
    """Three to five nodes whose regions have one or two replicas."""

    @classmethod
    def draw(cls, random: Random) -> Shape:
        """Draw a shape."""
        shape = cls(random.choice((3, 3, 4, 5)), random.choice((1, 2)), 1, replicas=random.choice((1, 1, 2)))
        for number in range(1, random.choice((1, 1, 2)) + 1):
            shape.regions.append(with_replicas(cls.draw_region(random, number, shape.nodes), shape.replicas))
        shape.steps = random.choice((40, 80, 160)) // (shape.nodes * shape.workers)
        return shape


class OnePage(ReleaseShape):
    """Two nodes whose six workers all write the same page."""

    @classmethod
    def draw(cls, random: Random) -> Shape:
        """Draw a shape."""
        shape = cls(2, 3, 1, steps=120)
        shape.regions.append(cls.draw_region(random, 1, 2))
        return shape

    @classmethod
    def draw_region(cls, random: Random, number: int, nodes: int) -> RegionInfo:
        """Draw a region."""
        options = RegionOptions(nbytes=4096, home=random.randrange(nodes), consistency="release")
        return RegionInfo(number, options, ADDRESS_LOW + (number << 36), tuple(range(nodes)))


@dataclass(frozen=True)
class ReleaseParts(Parts):
    """The classes of a simulation, and the character of its programs."""

    node: type[SimulatedNode] = LendingNode
    thread: type[Thread] = ReleaseThread
    truth: type[Truth] = ReleaseTruth
    shape: type[Shape] = ReleaseShape
    style: type[ReleaseStyle] = ReleaseStyle
    timing: type[Timing] = ReleaseTiming


_WANTED = {State.INVALID: 0, State.SHARED: 1, State.EXCLUSIVE: 3, State.DORMANT: 0}


def unfinished(region: UpdateRegion) -> str:
    """Describe what is still in progress in a region; empty if nothing is."""
    in_flight = set(region.table.states.tolist()) - _WANTED.keys()
    return name_filled(
        {
            "waits": region.waits.active,
            "evictions": region._evictions,
            "pins": region.pins,
            "states": in_flight,
        }
    )


def check_idle(node: SimulatedNode) -> None:
    """Check that no release, acquire or recovery is in progress."""
    updates, status = node.updates, node.updates.status
    if not node.engine.fence.is_idle or updates._callbacks or status.is_saving:
        raise Violation(f"node {node.number} has not finished a release or acquire")
    if status.is_paused or not updates.may_acquire:
        raise Violation(f"node {node.number} is still recovering")


def check_region(cluster: ReleaseCluster, region: RegionInfo, *, clean: bool) -> None:
    """Check that states, wanted tables and backups agree.

    `clean` means that no thread has written since a barrier of all threads: then every copy holds the last
    writes, and so does the newest backup.
    """
    number, has_backups = region.region, region.options.replicas and not cluster.membership.lost_companies
    truth = cluster.truths[number]
    for page in range(region.pages):
        where = f"r{number} p{page}"
        holders = [node for node in cluster.membership.survivors() if _has_copy(node, number, page, where)]
        copies = {node.number: list(node.regions[number].frames[page]) for node in holders}
        saved = newest_backup(cluster, number, page) if has_backups else None
        for node, copy in copies.items() if clean else ():
            _check_bytes(cluster, truth, page, copy, f"{where}: node {node} has")
        if clean and saved:
            _check_bytes(cluster, truth, page, saved, f"{where}: its newest backup has")
        writers = [node.number for node in holders if node.may_write(number, page) or truth.orderly]
        if cluster.has_released and writers and any(it != copies[writers[0]] for it in copies.values()):
            raise Violation(f"{where}: the copies differ: {copies}")
        if cluster.has_released and writers and saved not in (None, copies[writers[0]]):
            raise Violation(f"{where}: its newest backup is {saved}, but its copies are {copies}")
    if region.options.replicas:
        check_backups(cluster, number)


def _check_bytes(cluster: ReleaseCluster, truth: ReleaseTruth, page: int, frame: list[int], who: str) -> None:
    thread = cluster.threads[0].number
    for offset, byte in enumerate(frame):
        if not truth.is_latest(page, offset, byte, thread):
            raise Violation(f"{who} {byte} at byte {offset} after a barrier, which was overwritten before")


def _has_copy(node: SimulatedNode, number: int, page: int, where: str) -> bool:
    table = node.engine.regions[number].table
    state, wanted = State(table.state[page]), node.regions[number].wanted[page] & 3
    if wanted != _WANTED[state]:
        raise Violation(f"{where}: node {node.number} is {state.name}, wanted {wanted}")
    return state != State.INVALID and table.owner[page] < LOST


#: First numbers of the locks, flags and barriers.  Each round has its own barrier.
_LOCKS, _FLAGS, _BARRIERS = 10, 20, 100
RELEASE_PARTS = ReleaseParts()


class ReleaseCluster(SimulatedCluster):
    """A simulated cluster with release consistency.  Some of its regions may be sequential."""

    #: True if each round ends with a release on every node, so that copies and backups must agree.
    has_released = False

    def __init__(
        self,
        seed: int,
        shape: Shape | None = None,
        parts: Parts | None = None,
        *,
        keep: int = 400,
        chunk_pages: int = 0,
    ) -> None:
        parts = parts or RELEASE_PARTS
        random = Random(f"release {seed}")
        self.clocks = Clocks()
        self.sync_truth = LivingTruth(64)
        self.objects: list[SyncObject] = []
        self._barriers = _BARRIERS
        self._chunk_pages = chunk_pages or random.choice((1, 1, 2, 16))
        super().__init__(seed, shape or parts.shape.draw(random), parts, keep=keep)
        self.losses.membership = self.membership
        self.plans = random
        self.style = parts.style.draw(random)
        self._raised: dict[int, int] = {}
        self._plan: Plan | None = None
        self._make_objects(random)

    def _add_node(self, position: int) -> None:
        super()._add_node(position)
        node = self.nodes[position]
        node.clocks = self.clocks
        node.sync_truth = self.sync_truth
        node.chunk_pages = self._chunk_pages
        for worker in node.workers:
            for thread in worker.threads:
                thread.clocks = self.clocks
                self.clocks.epoch(thread.number)
        for described in self.objects:
            node.add_object(described)

    def make_losses(self) -> Losses:
        """Return the judge of lost pages."""
        losses = ReleaseLosses()
        losses.watchers.append(self._node_gone)
        return losses

    def _node_gone(self, number: int) -> None:
        """Note the death of a node's threads."""
        self._died([thread for thread in self.threads if thread.node.number == number])

    def _died(self, threads: list[Thread]) -> None:
        self.sync_truth.dies(threads)
        for truth in self.truths.values():
            if isinstance(truth, ReleaseTruth):
                truth.orderly = False

    def make_truth(self, region: RegionInfo, fill: int) -> Truth:
        """Return the rules for the memory of a region."""
        if region.options.consistency == "sequential":
            return Truth(region.region, region.pages, fill)
        truth = super().make_truth(region, fill)
        truth.clocks = self.clocks
        return truth

    # -- objects ----------------------------------------------------------------------------------

    def _make_objects(self, random: Random) -> None:
        self.add_object(FENCE, "atomic", 0, random)
        for lock in range(_LOCKS, _LOCKS + random.choice((1, 1, 2, 3))):
            self.add_object(lock, "lock", 0, random)
        for flag in range(_FLAGS, _FLAGS + random.choice((1, 2, 4))):
            self.add_object(flag, "atomic", 0, random)

    def add_object(self, number: int, kind: str, value: int, random: Random) -> None:
        """Create an object on all nodes, with a random home."""
        # Node 0 never dies, so locks on it survive all failures.
        home = 0 if self.faults.active else random.choice(self.nodes).number
        described = SyncObject(number, kind, f"{kind} {number}", home, value)
        self.objects.append(described)
        for node in self.membership.survivors():
            node.add_object(described)

    def _of_kind(self, low: int, high: int) -> list[int]:
        return [each.object for each in self.objects if low <= each.object < high]

    # -- rounds -----------------------------------------------------------------------------------

    def run_random(self, min_events: int, max_events: int) -> None:
        """Run rounds of random programs until `min_events` have happened."""
        self.has_released = True
        while self.world.events < min_events:
            self.world.note(What.ROUND, -1, self._barriers)
            self._round(max_events)

    def _round(self, max_events: int) -> None:
        random = self.plans
        regions = {region.region: region.pages for region in self.shape.regions}
        self.threads = [thread for thread in self.threads if self._lives(thread)]
        numbers = [thread.number for thread in self.threads]
        for node in self.membership.survivors():
            node.begin_job()
        self._barriers += 1
        self.add_object(self._barriers, "barrier", len(numbers), random)
        if self._plan is None or self.style.barriers:
            self._plan = self.style.plan(
                random,
                regions,
                numbers,
                self._of_kind(_LOCKS, _FLAGS),
                self._of_kind(_FLAGS, _BARRIERS),
                random.choice((1, 2, 4, 8)) if self.style.barriers else 1,
            )
        plan = self._plan
        for number in regions:
            truth = self.truths[number]
            truth.racy = plan.racy(number)
        check_all = self.style.barriers or random.random() < 0.3
        nodes = self.membership.survivors()
        readers = {node.workers[0].threads[0] for node in nodes if node.workers}
        for thread in self.threads:
            program = Author(plan, thread.number, self._raised, self._barriers).write(self.shape.steps)
            if check_all:
                program.append(TimedCall(Op.BARRIER_WAIT, self._barriers, thread.number))
                if thread in readers:
                    program += read_everything(random, regions)
            thread.start(program, random.randrange(5_000))
        for flag in plan.flags:
            self._raised[flag] = self._raised.get(flag, 0) + 1
        if random.random() < 0.1:
            self._kill_worker(random)
        self.faults.plan(self)
        if self.shape.replicas and self.faults.active and random.random() < 0.2:
            self.world.after(random.randrange(2 * self.faults.span), self.nodes[0].post, (self._join, None))
        deaths = len(self.sync_truth.dead), self.losses.gone
        self.world.run(max_events)
        released = []
        while released != (survivors := self.membership.survivors()):  # a node can die in this release too
            for node in (released := survivors):
                node.post((node.updates.release, lambda: None))
            self.world.run(max_events)
        self.check_rest()
        self.losses.rests()
        if check_all and (len(self.sync_truth.dead), self.losses.gone) == deaths:
            for region in self.shape.regions:
                self.check_clean(region)

    def _join(self, _: object) -> None:
        """Add a node without workers, which can become a backup and then a leader."""
        self.shape.workers = 0
        self._add_node(len(self.nodes))
        node = self.nodes[-1]
        for lost in self.membership.declared:
            node.lost(lost)
        node.engine.nodes = ()
        for region in self.shape.regions:
            self._map(region, node)
        self.losses.tally["nodes joined"] += 1
        self.membership.replan()

    def _lives(self, thread: Thread) -> bool:
        return not thread.worker.dead and thread.node in self.membership.survivors()

    def _kill_worker(self, random: Random) -> None:
        """Kill a worker in the middle of its program."""
        node = random.choice(self.membership.survivors())
        if len(node.workers) > 1:
            worker = random.choice(node.workers)
            self.world.after(random.randrange(2_000_000), self._die, worker)

    def _die(self, worker: SimulatedWorker) -> None:
        if not worker.dead and not worker.node.dead:
            self._died(worker.threads)
            worker.die()

    # -- checks between rounds ---------------------------------------------------------------------------

    def check_rest(self) -> None:
        """Check that everything has ended and that all nodes agree."""
        super().check_rest()
        for node in self.membership.survivors():
            if not node.rests:
                raise Violation(
                    f"node {node.number} has not finished: releases {node.releasing}, "
                    f"acquires {node.acquiring}, calls {node.queues}"
                )
            check_idle(node)

    def unfinished(self, node: SimulatedNode) -> Iterator[tuple[int, str]]:
        """Yield each region of a node with something in progress, and its description."""
        yield from super().unfinished(node)
        for number, region in node.updates.regions.items():
            left = unfinished(region)
            if left:
                yield number, left

    def check_clean(self, region: RegionInfo) -> None:
        """Check a region after a barrier of all threads."""
        check_region(self, region, clean=True)

    def check_agreement(self, region: RegionInfo) -> None:
        """Check that states, wanted tables and backups agree."""
        if region.options.consistency == "sequential":
            super().check_agreement(region)
        else:
            check_region(self, region, clean=False)
