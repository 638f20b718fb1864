"""One seed's cluster: workers run a random program, and some messages arrive after damaged copies of them.

A node may reject such a copy, act on it, or shut down because its state has become impossible.  But
its C code must stay within its memory.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from random import Random

from dsm._native import lib
from dsm.base.limits import MIN_STALENESS_NS
from dsm.errors import WireError
from dsm.protocol.wire.header import HEADER_BYTES, Family, check, unpack
from sanitizers.cluster import Cluster
from sanitizers.damage import damaged_copies
from sanitizers.workers import Worker

NODES = 3
_PAGES = ("read", "write", "write", "scan", "announce", "move")
_SYNC = ("lock", "semaphore", "atomic", "event", "notify")
#: The regions and actions of the workers, the families whose messages are damaged, and the nodes' settings.
STYLES = (
    ("abc", _PAGES, {Family.COHERENCE}, {}),
    ("acg", ("read", "write"), {Family.COHERENCE}, {}),
    ("def", (*_PAGES, "lock"), {Family.UPDATES}, {}),
    ("d", ("write", "write", "read", "move"), {Family.UPDATES}, {"DSM_CHECK_RACES": "on"}),
    ("f", ("rewrite", "read", "lock"), {Family.UPDATES}, {}),
    ("e", ("publish",), {Family.UPDATES}, {}),
    ("e", ("load",), {Family.UPDATES}, {}),
    ("d", ("write", "read"), {Family.SYNC}, {}),
    ("a", _SYNC, {Family.SYNC}, {}),
    ("abd", ("rows", "rows", "write"), {Family.METADATA}, {}),
    ("de", ("write", "write", "read", "rows"), {Family.UPDATES, Family.METADATA}, {"DSM_CHECK_RACES": "on"}),
    ("ade", (*_PAGES, *_SYNC), set(Family), {"DSM_REPLICAS": "1"}),
    ("bcefh", (*_PAGES, "rows"), set(Family), {"DSM_MEMORY": "16M"}),
    ("acdfg", (*_PAGES, *_SYNC), set(Family), {"DSM_FAST_PATH": "off"}),
)
#: The damaged copies of one message, and of all in an episode.
_BURST, _MOST_DAMAGED = 12, 600
#: Nodes that have believed a damaged message may refer each other to the other forever.
_MOST_MESSAGES = 1000
#: One in this many messages takes longer than a `bounded` copy lasts.
_LATE_EVERY = 7
#: The pauses in nanoseconds after which the workers stop waiting.
_PATIENCE = (100_000, 5_000_000, 100_000_000)


class Episode:
    def __init__(self, seed):
        random = self._random = Random(seed)
        self._regions, self._actions, self._families, settings = STYLES[seed % len(STYLES)]
        size = NODES + random.randrange(2)
        self.cluster = Cluster(NODES, size, {"DSM_TLS": "off", **settings})
        self._workers = [Worker(self.cluster.nodes[rank % NODES], rank, size, random) for rank in range(size)]
        #: (family, kind) -> how many such messages were delivered, and how many damaged copies.
        self._seen, self._damaged = Counter(), Counter()
        self._interest = defaultdict(lambda: random.choice((0, 0, 0.3, 1)))
        self._unharmed = float("inf")
        #: The number of messages after which a node loses its links.
        self._death = None

    def run(self):
        random = self._random
        self._run_programs(Worker.attach)
        self._unharmed = random.choice((0, 60, 100, 150, 300))
        self._death = random.choice((None, random.randrange(100, 400)))
        homes = ("first-touch",) if "load" in self._actions else ("first-touch", "block", "block", NODES - 1)
        home = random.choice(homes)
        self._run_programs(Worker.open, self._regions, home)
        self._run_programs(
            Worker.run, self._actions, 8, random.choice((1, 4)) if len(self._actions) < 3 else 4
        )
        for node in self.cluster.nodes:
            if isinstance(node.error, IndexError):  # Python has caught what a check should have
                raise node.error

    def _run_programs(self, function, *arguments):
        """Run a program in each worker.  When nothing else can happen, one of them stops waiting."""
        programs = {worker: function(worker, *arguments) for worker in self._workers}
        waits = dict.fromkeys(programs)
        while waits := {it: wait for it, wait in waits.items() if it.node.is_alive}:
            if self._seen.total() > _MOST_MESSAGES:
                return
            for pause in (0, *_PATIENCE):
                if pause:
                    self._run_commands()
                    self.cluster.pass_time(pause)
                routes = [it for it in self.cluster.routes if it.messages and it.is_open]
                ready = [it for it, wait in waits.items() if it.node.is_alive and (wait is None or wait())]
                if routes or ready:
                    break
            chosen = self._random.choice(routes + ready or list(waits))
            lib.test_time += 20_000
            if chosen in routes:
                self._deliver(chosen)
                continue
            try:
                waits[chosen] = programs[chosen].send(waits[chosen] and chosen in ready)
            except StopIteration, BrokenPipeError:
                del waits[chosen]
            self.cluster.step(chosen.node)
            if self._random.random() < 0.5:
                self._run_commands()

    def _run_commands(self):
        for worker in self._workers:
            if worker.node.is_alive and worker.run_commands():
                self.cluster.step(worker.node)

    def _deliver(self, route):
        message = route.messages.popleft()
        kind = family, _ = unpack(message)[2:4]
        self._seen[kind] += 1
        if "g" in self._regions and self._seen.total() % _LATE_EVERY == 0:
            lib.test_time += MIN_STALENESS_NS
        is_due = family in self._families and self._seen.total() > self._unharmed
        if is_due and self._damaged.total() < _MOST_DAMAGED and self._random.random() < self._chance(kind):
            self._damaged[kind] += _BURST
            for copy in filter(_has_valid_header, damaged_copies(self._random, message, _BURST)):
                route.deliver(copy)
        if self._seen.total() == self._death:
            self._kill(route, message)
        else:
            route.deliver(message)
        self.cluster.collect(route.receiver)

    def _chance(self, kind):
        """Kinds that are frequent, or that soon end a node, must not use up every episode."""
        return self._interest[kind] / (1 + self._damaged[kind] / _BURST / 4)

    def _kill(self, route, message):
        """End the last node.  Its links end with the start of a message, or with a bad header."""
        route.deliver(message)
        self.cluster.collect(route.receiver)
        victim = self.cluster.nodes[-1]
        for each in self.cluster.routes:
            if each.sender is victim:
                each.receiver.is_forgiving = False
                each.deliver(self._random.choice((message[:-1], self._random.randbytes(HEADER_BYTES))))
                self.cluster.collect(each.receiver)
                each.cut()
        victim.is_alive = False
        self.cluster.pass_time(0)
        for node in self.cluster.nodes:
            node.is_forgiving = True


def _has_valid_header(message):
    """A link cannot continue after any other header."""
    try:
        check(unpack(message))
    except WireError:
        return False
    return True


def run(seed):
    Episode(seed).run()
