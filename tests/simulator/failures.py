"""Failures of nodes and links: which ones a seed draws, how node 0 declares nodes dead, and what may be lost.

`Faults` draws crashes, cut links and stopped processes.  `SimulatedMembership` is node 0's knowledge of dead
nodes, and how the others learn of it.  `Losses` judges every page that is reported as lost: that is right
only if the page's directory node has died, or if a dead node was involved with the page and no living node
had a readable copy.
"""

from __future__ import annotations

from collections import Counter
from random import Random
from typing import Any, NamedTuple

import numpy as np

from dsm.protocol.coherence.engine import AnyRegion, Engine
from dsm.protocol.coherence.messages import TURN_KINDS, Effect, Kind, Message, Send, SendPages, Wake
from dsm.protocol.coherence.page_table.table import LOST
from dsm.protocol.replication.planning import plan
from dsm.protocol.wire.companies import NO_LEADER, GroupConfig
from simulator.network import SimulatedNetwork
from simulator.trace import What
from simulator.truth import Truth
from simulator.world import Violation, World

#: Messages that name a requester: its requests, and what a directory sends for them.
_FOR_REQUESTER = frozenset({Kind.GET, Kind.AHEAD, Kind.FETCH, Kind.INVALIDATE, Kind.GRANT, Kind.DATA})


# -- which failures happen ------------------------------------------------------------------------------


class Faults:
    """The failures of one seed.

    They have their own random numbers, so a seed without failures is the same run with or without this class.
    """

    KINDS = ("crash", "cut", "stop")
    #: Share of the seeds that have failures.
    chance = 0.5
    #: Weights of `KINDS`; a seed chooses one line.
    choices: tuple[tuple[float, ...], ...] = ((1, 0, 0), (0, 1, 0), (0, 0, 1), (2, 2, 1), (1, 3, 1))

    def __init__(self, seed: int) -> None:
        self.random = random = Random(f"faults of seed {seed}")
        self.active = random.random() < self.chance
        self.weights = random.choice(self.choices)
        #: Nanoseconds; all times of this seed's failures are multiples of it.
        self.span = random.choice((30_000, 300_000, 2_000_000))
        #: Most failures in a round.
        self.most = random.choice((1, 2, 4))
        #: Calls of `Engine.age` that a wait may last (0: any number), and the nanoseconds between two calls.
        self.timeout_ticks = random.choice((None, 1, 1, 3)) if self.active else None
        self.age_interval = random.choice((2_000_000, 10_000_000))

    def prepare(self, cluster: Any) -> None:
        """Set how fast node 0 notices a failure."""
        membership = cluster.membership
        membership.notice = self.random.choice((1, 1, 4)) * self.span
        membership.silence = self.random.choice((1, 4)) * self.span

    def plan(self, cluster: Any) -> None:
        """Schedule the failures of one round."""
        if not self.active:
            return
        random = self.random
        for _ in range(random.randint(0, self.most)):
            kind = random.choices(self.KINDS, self.weights)[0]
            when = random.randrange(2 * self.span)
            if kind == "crash":
                self._crash(cluster, when)
            elif kind == "cut":
                cluster.world.after(when, self._cut, cluster)
            else:
                cluster.world.after(when, self._stop, cluster)

    def _crash(self, cluster: Any, when: int) -> None:
        """Crash a node, either at a given time or between two effects of its manager."""
        living = cluster.membership.survivors()
        doomed = sum(node.effects_left > 0 for node in living)
        if len(living) - doomed < 2 or (len(living) - doomed == 2 and self.random.random() < 0.7):
            return
        victim = self.random.choice(living[1:])
        if self.random.random() < 0.6:
            victim.effects_left = self.random.randint(1, 120)
        else:
            cluster.world.after(when, self._crash_now, (cluster, victim))

    def _crash_now(self, argument: tuple[Any, Any]) -> None:
        cluster, victim = argument
        if len(cluster.membership.survivors()) > 1:
            victim.crash()

    def _cut(self, cluster: Any) -> None:
        """Cut the links between two nodes, for a short time or until one of them is declared dead."""
        living = cluster.membership.survivors()
        if len(living) < 2:
            return
        a, b = self.random.sample([node.number for node in living], 2)
        silence = cluster.membership.silence
        if self.random.random() < 0.5 or len(living) == 2:
            spans = self.random.randrange(silence), self.random.randrange(silence)
        else:
            spans = silence + self.random.randrange(silence), silence + self.random.randrange(3 * silence)
        cluster.losses.tally["long cuts" if min(spans) >= silence else "short cuts"] += 1
        cluster.membership.cut(a, b, spans)

    def _stop(self, cluster: Any) -> None:
        """Stop a manager, a worker, or a whole node for a long time."""
        random = self.random
        node = random.choice(cluster.membership.survivors())
        span = random.randrange(random.choice((10 * self.span, 60_000_000)))
        what = random.choice(("manager", "worker", "node"))
        workers = node.workers if what == "node" else [random.choice(node.workers)] if node.workers else []
        actors: list[Any] = [] if what == "worker" else [node]
        if what != "manager":
            for worker in workers:
                actors += [worker, *worker.threads]
        cluster.world.note(What.STOPPED, node.number, 0, 0, 0, f"its {what} stops for {span / 1000:.0f} µs")
        cluster.losses.tally[f"{what}s stopped"] += 1
        for actor in actors:
            cluster.world.stop(actor, span)


class NoFaults(Faults):
    """No seed has failures."""

    chance = 0.0


class AlwaysFaults(Faults):
    """Every seed has failures."""

    chance = 1.0


# -- who declares a node dead ----------------------------------------------------------------------------


class NodeDeclaredDead(NamedTuple):
    """A message from node 0 to the other nodes."""

    node: int


class EpochBegan(NamedTuple):
    """With replicas: node 0's announcement, which every node forwards."""

    epoch: int
    nodes: tuple[int, ...]
    group_config: GroupConfig


class BackupsComplete(NamedTuple):
    """A leader's report to node 0."""

    company: int
    term: int


class SimulatedMembership:
    """Node 0, which never crashes, declares other nodes dead.

    It notices a crash or a silent link after some time and declares one node dead.  Each survivor learns of
    it through its own link from node 0.  A living node that is declared dead (a *zombie*) continues until it
    learns of it, and then ends.
    """

    def __init__(self, world: World, network: SimulatedNetwork, losses: Losses) -> None:
        self.world = world
        self.network = network
        self.losses = losses
        #: Nodes that were declared dead, in order.
        self.declared: list[int] = []
        #: Nanoseconds within which a crash is noticed.
        self.notice = 1_000_000
        #: Nanoseconds of silence after which one of two nodes is declared dead.
        self.silence = 1_000_000
        self.group_config = GroupConfig()
        network.crash_watchers.append(self.crashed)

    @property
    def nodes(self) -> list[Any]:
        """All nodes, dead ones too."""
        return self.network.nodes

    def survivors(self) -> list[Any]:
        """Return the nodes that live and were not declared dead."""
        return [node for node in self.nodes if not node.dead and node.number not in self.declared]

    @property
    def lost_companies(self) -> list[int]:
        """The companies whose leader and complete backups were all declared dead."""
        return [each.number for each in self.group_config.companies if each.leader == NO_LEADER]

    def replan(self, filled: BackupsComplete | None = None) -> None:
        """With replicas: begin a new epoch.  This is an event of node 0."""
        if filled and all((each.number, each.term) != filled for each in self.group_config.companies):
            return
        hosts = {node.number: "host" for node in self.nodes if node.number not in self.declared}
        self.group_config = plan(self.group_config, hosts, filled.company if filled else None)
        self.nodes[0].adopt(EpochBegan(self.nodes[0].epoch + 1, tuple(hosts), self.group_config))

    def crashed(self, number: int) -> None:
        """Let the other nodes see their connections close, and node 0 notice the crash."""
        world = self.world
        if number in self.declared:
            return
        world.after(world.random.randrange(self.notice), self._suspect, (number, -1))
        world.after(world.random.randrange(self.notice), self._report, number)

    def cut(self, a: int, b: int, spans: tuple[int, int]) -> None:
        """Cut the links between two nodes; `spans` has the nanoseconds for each direction."""
        world = self.world
        links = (self.network.link(a, b), self.network.link(b, a))
        if links[0].cut or links[1].cut:
            return
        what = " and ".join(f"{span / 1000:.0f} µs" for span in spans)
        world.note(What.CUT, -1, a, b, min(spans) >= self.silence, what)
        for link, span in zip(links, spans, strict=True):
            link.cut = True
            world.after(span, link.repair)
        if min(spans) >= self.silence:
            world.after(self.silence // 2, self._suspect, (a, b))
            world.after(self.silence, self._silent, (a, b))

    def _suspect(self, who: tuple[int, int]) -> None:
        a, b = who
        for node in self.survivors():
            if b == -1:
                node.suspect(a)
            elif node.number in who:
                node.suspect(a + b - node.number)

    def _silent(self, who: tuple[int, int]) -> None:
        """Declare one of two nodes dead that have not heard from each other for too long."""
        living = {node.number for node in self.survivors()}
        if living.issuperset(who):
            self._report(self.world.random.choice([number for number in who if number]))

    def _report(self, number: int) -> None:
        self.nodes[0].post((self._declare, number))

    def _declare(self, number: int) -> None:
        if number in self.declared:
            return
        world = self.world
        world.note(What.DECLARED, 0, number)
        zombie = not self.network.node(number).dead
        self.losses.tally["zombies" if zombie else "crashes declared"] += 1
        self.declared.append(number)
        self.losses.node_gone(number)
        if self.group_config.replicas:
            self.replan()
        else:
            for node in self.survivors():
                if node.number:
                    self.network.send(0, node.number, NodeDeclaredDead(number))
            self.nodes[0].lost(number)
        if zombie:
            late = self.network.link(0, number).cut or world.random.random() < 0.3
            delay = world.random.randrange(4 * self.silence) if late else world.flight() + world.pause()
            world.after(delay, self.network.node(number).crash)


# -- what may be lost ------------------------------------------------------------------------------------


class Losses:
    """The dead nodes, and the pages that may be lost with them.

    A node counts as dead from its crash, or from the moment that it is declared dead.  `tally` counts what
    the failures hit, to show that they test something.
    """

    def __init__(self) -> None:
        #: The dead nodes, as bits.
        self.gone = 0
        self.engines: dict[int, Engine] = {}
        self.truths: dict[int, Truth] = {}
        #: What was hit by a failure -> how often.
        self.tally: Counter[str] = Counter()
        #: Region -> pages with which a dead node was involved, as owner or requester.
        self._involved: dict[int, set[int]] = {}
        #: (region, page) -> the dead owner of a page that has other copies.
        self._recovering: dict[tuple[int, int], int] = {}

    def add_region(self, number: int, truth: Truth) -> None:
        """Watch a region."""
        self.truths[number] = truth
        truth.gone = self.gone
        if self.gone:
            truth.bare.update(range(len(truth.pages)))
        self._involved[number] = set()

    def is_gone(self, node: int) -> bool:
        """Whether a node is dead."""
        return bool(self.gone >> node & 1)

    def node_gone(self, node: int) -> None:
        """Note the pages with which a node is involved that has just died."""
        if self.is_gone(node):
            return
        self.gone |= 1 << node
        for truth in self.truths.values():
            truth.node_gone(node)
        for number, engine in self.engines.items():
            if number == node or not self.is_gone(number):
                for name, region in engine.sequential.items():
                    self._involve(region, name, node)

    def _involve(self, region: AnyRegion, number: int, node: int) -> None:
        involved = self._involved[number]
        involved.update(np.flatnonzero(region.table.owners == node + 1).tolist())
        for asked in (*region.steps.inbox(), *(it.asked for it in region.transactions())):
            if (asked.region, asked.node) == (number, node):
                involved.update(_pages(asked))
        involved.update(page for page, it in region.removals.busy.items() if it.probe.node == node)

    def sends(self, sender: int, effect: Send | SendPages) -> None:
        """Note a message that is sent while some node is dead."""
        message = effect.message
        if self.is_gone(effect.node) and message.kind not in TURN_KINDS:
            self._involved[message.region].update(_pages(message))
        self.gets(message)
        if not self.is_gone(sender) and message.kind >= Kind.VOID:
            self.tally[f"{Kind(message.kind).name} sent"] += 1

    def gets(self, message: Message) -> None:
        """Note a message that arrives while some node is dead."""
        may_keep = message.kind in (Kind.KEEPER, Kind.PRESENT)  # the dead node may become the owner
        if (message.kind in _FOR_REQUESTER or may_keep) and self.is_gone(message.node):
            self._involved[message.region].update(_pages(message))

    def answers(self, message: Message, effects: list[Effect]) -> None:
        """Count how a node reacts to a message."""
        if message.kind == Kind.VOID:
            absent = any(isinstance(each, Send) and each.message.kind == Kind.ABSENT for each in effects)
            self.tally["VOID answered with ABSENT" if absent else "VOID that met a CONFIRM"] += 1

    def hears(self, engine: Engine, node: int) -> None:
        """Count what the death of a node interrupts on a survivor."""
        if self.is_gone(engine.node):
            return
        tally = self.tally
        for number, region in engine.sequential.items():
            if any(_directory(region, it.page) == node for it in region.requests()):
                tally["requests to a dead directory"] += 1
            if any(_directory(region, it.page) == node for _, it in region.revocations()):
                tally["revocations by a dead directory"] += 1
            tally["searches for copies"] += bool(region.recovery.searches)
            for it in region.transactions():
                if it.asked.node == node:
                    tally["transactions with a dead requester"] += 1
                elif node in it.awaiting:
                    tally["transactions that await a dead holder"] += 1
                elif it.source == node:
                    tally["transactions with a dead source"] += 1
            for page in np.flatnonzero(region.table.owners == node + 1).tolist():
                if region.table.copysets.of(page) & ~self.gone:
                    self._recovering[number, page] = node

    def rests(self) -> None:
        """Count the pages that survived the death of their owner."""
        for number, page in self._recovering:
            directories = [
                engine.sequential[number]
                for name, engine in self.engines.items()
                if not self.is_gone(name) and number in engine.regions
            ]
            for region in directories:
                owner = region.table.owner[page]
                if _directory(region, page) == region.node:
                    self.tally["owners lost with their copies" if owner >= LOST else "owners replaced"] += 1
        self._recovering.clear()

    def check(self, node: int, thread: Any, effect: Wake) -> None:
        """Check that a page is really lost if a thread is notified of that."""
        if self.is_gone(node):
            return
        number = thread.program[thread.position].region
        wanted = thread.waits_for()
        if not any(self.may_be_lost(node, number, page) for page in wanted):
            raise Violation(
                f"node {node}: {effect}, but none of r{number} pages {wanted.start} to {wanted.stop - 1} "
                f"is lost (dead nodes {self.gone:#x}): {thread.describe()}"
            )
        if effect.peer >= 0 and not self.is_gone(effect.peer):
            raise Violation(f"node {node}: {effect} blames node {effect.peer}, which is alive")
        self.tally["accesses to lost pages"] += 1
        if len(wanted) == 1 and not self.has_dead_directory(node, number, wanted.start):
            self.truths[number].lost.add(wanted.start)

    def has_dead_directory(self, node: int, number: int, page: int) -> bool:
        """Whether the directory node of a page is dead."""
        return self.is_gone(_directory(self.engines[node].regions[number], page))

    def may_be_lost(self, node: int, number: int, page: int) -> bool:
        """Whether a page may be reported as lost."""
        if self.has_dead_directory(node, number, page):
            return True
        return page in self._involved[number] and page in self.truths[number].bare


def _directory(region: AnyRegion, page: int) -> int:
    return region.placement.directory(page)


def _pages(message: Message) -> range:
    return range(message.page, message.page + message.count)
