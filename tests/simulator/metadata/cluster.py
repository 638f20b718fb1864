"""Rounds of requests and failures, and the checks.

No epoch, node number or region number is given two meanings, and no address is reused under a view.  After
each round, the survivors agree, every request has been executed exactly once, no acknowledged change is lost,
and all destroyed regions are freed.  If a partition is the only failure, its larger side survives.
"""

from collections import Counter
from itertools import product
from unittest.mock import patch

from dsm.manager.metadata import journal
from dsm.manager.metadata import regions as region_table
from dsm.protocol.memory import addresses
from dsm.system.log import logger
from simulator.metadata.etcd import MS, SimulatedEtcd
from simulator.metadata.node import MetadataNode
from simulator.trace import What
from simulator.world import TRACE_TAIL, Violation, World

#: Requests and failures begin within this time, so that they overlap.
BURST = 40 * MS
SETTLE = 30_000 * MS


class MetadataCluster:
    """The nodes and their etcd."""

    def __init__(self, seed, *, parts, keep=TRACE_TAIL):
        self.world = World(seed, timing=parts.timing, keep=keep)
        self.coverage, self.tally = {}, Counter()
        self.etcd = SimulatedEtcd()
        self.nodes = []
        #: Regions whose creation or destruction was acknowledged.
        self.created, self.destroyed = [], set()
        self._decisions = {}

    def note(self, node, text):
        self.tally[text] += 1
        self.world.note(What.STOPPED, node, more=text)

    def running(self):
        return [node for node in self.nodes if node.running and node.early is None]

    def run_random(self, min_events, max_events):
        """Run rounds until there have been `min_events` events."""
        slice_keys = self.world.random.choice((2, journal.SLICE_KEYS))
        with (
            patch.object(journal, "SLICE_KEYS", slice_keys),
            patch.object(logger, "disabled", True),
            patch.object(region_table, "UNPACKED_REGIONS", self.world.random.choice((0, 3, 100))),
            patch.object(addresses, "QUARANTINED_REGIONS", 0),
        ):
            try:
                self.nodes.append(MetadataNode(self))
                while self.world.events < min_events and self.running():
                    self._round()
            finally:
                for node in self.nodes:
                    if node.store:
                        node.store.close()

    def _round(self):
        world, random = self.world, self.world.random
        for _ in range(len(self.running()), random.randint(2, 5)):
            self._join()
            self._settle()
        for node in random.choices(self.running(), k=8):
            world.after(random.randrange(BURST), node.run, node.work)
        self._advance(random.randrange(BURST))
        fail = random.choice((self._partition, self._expire, self._cut_one, *[self._many] * 3))
        spared = fail()
        self._advance(BURST)
        self._settle()
        if fail != self._many and not self.running():
            raise Violation("all nodes have shut down, although none has crashed")
        if dead := [node.members.node for node in spared if not node.running]:
            raise Violation(f"the healthy nodes {dead} were expelled")

    def _advance(self, span):
        over = []
        self.world.after(span, lambda _: over.append(True))
        while not over:
            self.world.step()

    # -- failures, which return the nodes that must survive if nothing else fails ----------------------------

    def _join(self):
        if coordinators := [node for node in self.running() if node.store]:
            self.nodes.append(MetadataNode(self, coordinators[-1]))

    def _victim(self):
        return self.world.random.choice([self.running()[0], self.world.random.choice(self.running())])

    def _crash(self):
        node = self._victim()
        for link in node.ends:
            if self.world.random.random() < 0.3:  # its last messages were never sent
                self._sever(link, 10 * MS)
        node.end("crash")

    def _pause(self):
        node, random = self._victim(), self.world.random
        self.note(node.members.node, "pause")
        self.world.stop(node, random.randrange(600 * MS))
        if random.random() < 0.7:
            for link in node.ends:
                self.world.after(random.randrange(BURST), link.other.owner.run, link.other.lose)

    def _sever(self, link, noticed):
        for end in (link, link.other):
            end.is_cut = True
            self.world.after(self.world.random.randrange(noticed), end.owner.run, end.lose)

    def _partition(self):
        small = {self._victim() for _ in range(max(1, len(self.running()) // 2))}
        large = [node for node in self.running() if node not in small]
        self.note(min(node.members.node for node in small), "partition")
        noticed = self.world.random.choice((BURST, 5000 * MS))
        for node, other in product(large, [node for node in self.running() if node in small]):
            if link := node.members.links.get(other.members.node):
                self._sever(link, noticed)
        return large if len(large) > len(small) else []

    def _cut_one(self):
        link = self.world.random.choice(list(self._victim().members.links.values()))
        self.note(link.node, "link cut")
        self._sever(link, BURST)
        return [node for node in self.running() if node not in (link.owner, link.other.owner)]

    def _expire(self):
        self.note(-1, "keys expired")
        self.etcd.keys.clear()
        return self.running()

    def _many(self):
        random = self.world.random
        for node in self.running():
            node.keys.loss = random.choice((0, 0, 0.4, 1))
            node.keys.delay = random.choice((5, 5, 100)) * MS
        for _ in range(random.randint(1, 3)):
            if len(self.running()) > 1:
                random.choice((self._crash, self._crash, self._pause, self._partition, self._join))()
            self._advance(random.randrange(BURST))
        self._advance(600 * MS)
        for node in self.running():
            node.keys.loss, node.keys.delay = 0, 5 * MS
        self._advance(200 * MS)
        return []

    # -- checks --------------------------------------------------------------------------------------------

    def decide(self, what, value):
        """A node has learned of a decision."""
        if self._decisions.setdefault(what, value) != value:
            raise Violation(f"{what} was decided twice: {self._decisions[what]}, then {value}")

    def add_view(self, viewer, region):
        """A worker has mapped a new region."""
        for node in self.running():
            are_peers = (
                node.members.node in viewer.members.nodes and viewer.members.node in node.members.nodes
            )
            if are_peers and region.address in node.views:
                raise Violation(f"{region} has the address of region {node.views[region.address]}")
        viewer.views[region.address] = region.region

    def adopted(self, members):
        self.world.note(What.STOPPED, members.node, members.epoch, more=f"members {members.nodes}")
        self.decide(("epoch", members.epoch), (members.coordinator, members.nodes))

    def _unsettled(self):
        """Return what the survivors have yet to achieve, or an empty string."""
        nodes = [node for node in self.nodes if node.running]
        numbers = sorted(node.members.node for node in nodes)
        for node in nodes:
            members = node.members
            linked = sorted([members.node, *(n for n, link in members.links.items() if not link.is_cut)])
            if node.early is not None or not members.nodes == linked == numbers:
                return f"node {members.node} has members {members.nodes}, but {numbers} are running"
            if node.unanswered:
                return f"requests of node {members.node} have no answer"
        if not nodes:
            return ""
        if list(journal.head_of(self.etcd.keys).members) != numbers:
            return "etcd has other members"
        (store,) = (node.store for node in nodes if node.store)
        unpacked = {each.region for each in store.regions.unpacked_regions()}
        if any(node.regions != unpacked for node in nodes):
            return f"the nodes disagree with the coordinator's regions {unpacked}"
        if retired := list(store.regions.retired_regions()):
            return f"{retired} have not been freed"
        regions = {each.region for each in store.regions.list_regions()}
        if empty := unpacked - {each.arena or each.region for each in store.regions.list_regions()}:
            return f"the arenas {empty} are empty"
        if lost := set(self.created) - regions | self.destroyed & regions:
            raise Violation(f"acknowledged changes of regions {lost} are lost")
        return ""

    def _settle(self):
        deadline = self.world.now + SETTLE
        while trouble := self._unsettled():
            if self.world.now > deadline:
                raise Violation(trouble)
            self._advance(BURST)
