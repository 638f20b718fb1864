"""Simulates companies: the real planner, chains and ledger, on nodes that join, stop, crash and are cut off.

Leaders overwrite a few keys with ever higher values.  At every step, each node that could take over a company
must have all values that were reported as safe.  In the end, every company must have its full number of
backups, all equal to the leader.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque

from msgspec.structs import replace

from dsm.base.limits import FILL_STEP_BYTES
from dsm.errors import WireError
from dsm.protocol.replication.ledger import Ledger
from dsm.protocol.replication.planning import plan, survives
from dsm.protocol.replication.replicator import Replicator
from dsm.protocol.wire.companies import NO_LEADER, ChainMessage, GroupConfig, Topic
from simulator.trace import What
from simulator.world import TRACE_TAIL, Violation, World

COORDINATOR = -1
KEYS = [(key,) for key in range(5)]


class CompanyNode:
    """A node with one replicated service."""

    def __init__(self, cluster, number):
        self.cluster, self.number = cluster, number
        self.running = True
        self.epoch, self.nodes = 0, set()
        #: Company that this node leads -> its records.
        self.state = {number: {}}
        self.unanswered = 0
        self.inboxes = defaultdict(deque)
        self.replicator = Replicator(number, self._send, cluster.report_filled)
        self.ledger = Ledger(self.replicator, Topic.SYNC, self._records, self.state.__setitem__)

    def _send(self, node, message):
        self.cluster.send(self.number, node, message)

    def _records(self, company):
        for key in KEYS:
            yield key, self.state[company].get(key)
            if self.cluster.world.random.random() < 0.1:  # ends a step of the fill
                yield ("padding",), bytes(FILL_STEP_BYTES)

    def values(self, company):
        records = self.state.get(company, self.ledger._copies.get(company, {}))
        return [int(records.get(key, 0)) for key in KEYS]

    def write(self, _):
        world = self.cluster.world
        if not self.running or not self.epoch:
            return
        company, key = world.random.choice(list(self.state)), world.random.choice(KEYS)
        value = world.fresh_value()
        self.state[company][key] = b"%d" % value
        self.ledger.write(company, [(key, b"%d" % value)])
        self.unanswered += 1

        def answer():
            self.unanswered -= 1
            self.cluster.acknowledge(self, company, key[0], value)

        self.replicator.when_safe(company, answer)

    def read(self, sender):
        message = self.inboxes[sender].popleft()
        if not self.running:
            return
        if isinstance(message, ChainMessage):
            if sender in self.nodes:
                self.cluster.note(self.number, f"from {sender}: {message[:4]}", message.position)
                self.replicator.receive(sender, message)
        elif message[0] > self.epoch:
            self.epoch, self.nodes, group_config = message
            self.forward(message)
            self.replicator.update(group_config)

    def forward(self, announcement):
        for node in sorted(self.nodes - {self.number}):
            self._send(node, announcement)


class CompaniesCluster:
    """The nodes, and a coordinator that decides slowly but never dies."""

    def __init__(self, seed, *, parts, keep=TRACE_TAIL):
        self.world = World(seed, timing=parts.timing, keep=keep)
        self.coverage, self.tally = {}, Counter()
        self.nodes = []
        self.group_config = GroupConfig(self.world.random.choice((1, 1, 2, 3)))
        self._epoch = 0
        self._hosts = {}
        #: Nodes that have failed or are about to be declared dead.
        self._doomed = set()
        self._cut = set()
        self._safe = defaultdict(lambda: [0] * len(KEYS))
        self._leaders = {}

    def note(self, node, text, number=0):
        self.world.note(What.STOPPED, node, number, more=text)

    def send(self, sender, node, message):
        if frozenset((sender, node)) not in self._cut:
            self.nodes[node].inboxes[sender].append(message)
            self.world.after(self.world.flight(), self.nodes[node].read, sender)

    # -- the coordinator -----------------------------------------------------------------------------------

    def report_filled(self, company, term):
        def arrived(_):
            if self.group_config.companies[company].term == term:
                self._decide(filled=company)

        self.world.after(3 * self.world.flight(), arrived)

    def plan(self, filled):
        return plan(self.group_config, self._hosts, filled)

    def _decide(self, filled=None):
        before, self.group_config = self.group_config, self.plan(filled)
        self._epoch += 1
        self.note(COORDINATOR, f"epoch {self._epoch}: {[each.chain for each in self.group_config.companies]}")
        for old, new in zip(before.companies, self.group_config.companies, strict=False):
            living = len({old.leader, *old.backups} & self._hosts.keys())
            if living and (new.leader == NO_LEADER or len(new.backups) < min(living - 1, len(new.wanted))):
                raise Violation(f"complete backups were dropped: {old} became {new}")
            self.tally["company lost" if new.leader == NO_LEADER else "takeover"] += old.leader != new.leader
            self._check_safe(new.number)
        for node in self._hosts:
            self.send(COORDINATOR, node, (self._epoch, set(self._hosts), self.group_config))

    def _join(self):
        self._hosts[len(self.nodes)] = self.world.random.choice("abc")
        self.nodes.append(CompanyNode(self, len(self.nodes)))
        self._decide()
        if self.group_config.companies[-1].filling:
            raise Violation(
                f"{self.group_config.companies[-1]} would be lost with the node that has just joined"
            )

    def _declare_dead(self, node):
        del self._hosts[node]
        self._decide()

    # -- events --------------------------------------------------------------------------------------------

    def _change(self, _):
        world, random = self.world, self.world.random
        healthy = sorted(self._hosts.keys() - self._doomed)
        kind = random.choice(("join", "crash", "stop", "stop too long", "partition", "drain"))
        if len(healthy) < 3 or (kind == "join" and len(healthy) < 5):
            self._join()
            return
        node, other = random.sample(healthy, 2)
        if kind == "join" or not (
            survives(self.group_config, set(healthy) - {node}) or random.random() < 0.2
        ):
            return
        self.note(node, kind)
        self.tally[kind] += 1
        if kind == "crash":
            self.nodes[node].running = False
        elif kind == "partition":
            self._cut.add(frozenset((node, other)))
        elif kind == "drain":
            self.group_config = replace(self.group_config, draining=(node,))
            self._decide()
        else:
            world.stop(self.nodes[node], 20 * world.flight())
        if kind != "stop":
            self._doomed.add(node)
            world.after(random.choice((1, 10)) * world.flight(), self._declare_dead, node)

    def run_random(self, min_events, max_events):
        """Run rounds of writes and failures until there have been `min_events` events."""
        world, random = self.world, self.world.random
        for _ in range(3):
            self._join()
        while world.events < min_events:
            span = 20 * world.timing.link_high
            for node in random.choices(list(self._hosts), k=60):
                world.after(random.randrange(span), self.nodes[node].write)
            for _ in range(random.randrange(1, 4)):
                world.after(random.randrange(span), self._change)
            try:
                world.run(max_events)
            except WireError as error:
                raise Violation(str(error)) from None
            self._check_settled()

    # -- checks --------------------------------------------------------------------------------------------

    def acknowledge(self, node, company, key, value):
        """A leader tells a program that a value is safe."""
        if self._leaders.setdefault((company, node.epoch), node) is not node:
            raise Violation(f"company {company} has two leaders in epoch {node.epoch}")
        self._safe[company][key] = max(self._safe[company][key], value)
        self._check_safe(company)

    def _check_safe(self, number):
        company, safe = self.group_config.companies[number], self._safe[number]
        for node in {company.leader, *company.backups} - {NO_LEADER}:
            values = self.nodes[node].values(number)
            if any(value < least for value, least in zip(values, safe, strict=True)):
                raise Violation(f"node {node} has {values} of company {number}, but {safe} were acknowledged")

    def _check_settled(self):
        if stuck := [node for node in self._hosts if self.nodes[node].unanswered]:
            raise Violation(f"writes on nodes {stuck} wait forever")
        for company in self.group_config.companies:
            if company.chain and len(company.backups) != min(
                self.group_config.replicas, len(self._hosts) - 1
            ):
                raise Violation(f"{company} does not have all its backups")
            if len({tuple(self.nodes[node].values(company.number)) for node in company.chain}) > 1:
                raise Violation(f"the members of {company} differ")
            for node in self._hosts.keys() - company.chain:
                if any(self.nodes[node].values(company.number)):
                    raise Violation(f"node {node} keeps a copy although it has left {company}")
