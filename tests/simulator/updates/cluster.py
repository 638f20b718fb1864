"""Runs a program on nodes of the update protocol, in a random order of their inputs.

Each seed makes some links, workers and managers far slower than the others, for a while or for good.  It may
also congest links, close the barrier, and crash a node.  Besides the checks of each node, no wait may remain,
and all copies must agree in the end.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from itertools import permutations

from dsm.protocol.wire.header import unpack
from dsm.protocol.wire.updates import UpdateKind
from simulator.failures import AlwaysFaults, NoFaults
from simulator.trace import What
from simulator.updates.node import Node
from simulator.updates.program import STYLES, UpdateStyle, random_program
from simulator.updates.truth import Truth
from simulator.world import TRACE_TAIL, Violation, World

_SLOW = (0.03, 0.001, 0.00001)


def shown(what):
    """Return an input as text."""
    if what[0] != "receive":
        return " ".join(map(str, what))
    _, sender, (round, _), method, *arguments = what
    if method == "on_update":
        _, _, _, kind, flags, node, _, length, region, count, request, page, time = unpack(arguments[0])
        method = UpdateKind(kind).name
        arguments = f"{region}:{page}+{count} {flags=} {node=} {request=} {time=} {length=}"
    return f"from {sender} in round {round}: {method} {arguments}"


def warm_up(program):
    """Return the inputs (node, input) that give a program its `is_warm`."""
    pairs = permutations(program.threads, 2) if program.is_warm else ()
    return [*((a, ("greet", b)) for a, b in pairs), *[(0, ("lend_barrier",))] * program.is_warm]


def check_agreement(copies):
    """Check that all nodes have the contents that a writable copy has, given `Node.copies` by node."""
    writable = {
        key: (node, contents)
        for node, pages in copies.items()
        for key, (contents, is_frozen) in pages.items()
        if not is_frozen
    }
    for node, pages in copies.items():
        for key, (contents, _) in pages.items():
            if key in writable and writable[key][1] != contents:
                raise Violation(f"nodes {writable[key][0]} and {node} disagree about page {key}")


class UpdateCluster:
    """The nodes of one seed, and their links."""

    def __init__(self, seed, *, parts, keep=TRACE_TAIL):
        self.world = World(seed, keep=keep)
        self.coverage, self.tally = {}, Counter()
        self._faults = parts.faults
        self._style = (
            parts.style if issubclass(parts.style, UpdateStyle) else self.world.random.choice(STYLES)
        )
        self._closing = self._congestion = 0
        self.nodes = {}
        #: (node, sender) -> its inputs from that sender.  None stands for the coordinator and the system.
        self._queues = defaultdict(deque)
        #: Node -> the messages that it has sent and received, by their other node.
        self.traffic = defaultdict(Counter)
        #: Kind of message of the update protocol -> the bytes that have been sent, with their headers.
        self.sent_bytes = Counter()

    def start(self, program):
        """Create the nodes."""
        random = self.world.random
        truth = Truth(self.nodes, program.has_races)
        self.nodes |= {it: Node(it, program, random.random() < 0.5, truth) for it in program.threads}
        slow_share = random.choice(self._style.slow_shares)
        self._speeds = defaultdict(lambda: random.choice(_SLOW) if random.random() < slow_share else 1)
        #: The chance that an input changes the speed of its source.
        self._restlessness = random.choice((0, 0.3, 1, 1))
        self._inputs = {number: node.inputs() for number, node in self.nodes.items()}
        for number, what in warm_up(program):
            self._apply(number, what)
        while self._queues:
            self._choose(may_step=False)

    def _apply(self, number, what):
        world, node = self.world, self.nodes[number]
        world.events += 1
        world.now += 1000
        world.note(What.STOPPED, number, len(what), more=_Shown(what))
        for receiver, message in node.apply(what):
            self.traffic[number][receiver] += 1
            self.traffic[receiver][number] += 1
            if message[3] == "on_update":
                self.sent_bytes[unpack(message[4])[3]] += len(message[4]) + len(message[5])
            if receiver in self.nodes:
                self._queues[receiver, number].append(message)
        self._inputs[number] = node.inputs()
        if node.must_end:
            self._crash(number)

    def _choose(self, may_step=True):
        """Apply one input; return False if no input is left."""
        own = [(node, it) for node, inputs in self._inputs.items() for it in inputs]
        choices = [*self._queues, *(it for it in own if may_step or it[1][0] != "step")]
        if not choices:
            return False
        (choice,) = self.world.random.choices(choices, [self._speeds[it] for it in choices])
        number, what = choice
        if choice in self._queues:
            what = self._queues[choice].popleft()
            if not self._queues[choice]:
                del self._queues[choice]
        self._disturb_before(number, what)
        if self.world.random.random() < self._restlessness:
            del self._speeds[choice]
        if number in self.nodes:
            self._apply(number, what)
        return True

    def _disturb(self):
        random = self.world.random
        if random.random() < self._closing / 30:
            self._apply(random.choice(list(self.nodes)), ("close_barrier",))
        if random.random() < self._congestion:
            self._congest(*random.choices(list(self.nodes), k=2))

    def _disturb_before(self, number, what):
        """Close the barrier just before its round ends, or congest a link just before a page is due on it."""
        random = self.world.random
        if "on_proceed" in what and random.random() < self._closing:
            self._apply(number, ("close_barrier",))
        elif "on_update" in what and random.random() < 10 * self._congestion:
            _, _, _, kind, _, joiner, *_ = unpack(what[4])
            if kind == UpdateKind.MARKER:
                self._congest(number, joiner)

    def _congest(self, number, other):
        self._apply(number, ("set_congested", other, True))
        self._queues[number, None].append(("set_congested", other, False))
        self._speeds[number, None] = self.world.random.choice((1, *_SLOW))

    def _crash(self, number):
        self.tally["a node"] += 1
        self.nodes.pop(number).close()
        del self._inputs[number]
        for key in [key for key in self._queues if key[0] == number]:
            del self._queues[key]
        for other in self.nodes:
            self._queues[other, None].append(("learn_of_death", number))

    def run(self, max_events, crashes=()):
        """Run the program to its end, crash a node at each event of `crashes`, and check the result."""
        try:
            while self._choose():
                if self.world.events > max_events:
                    raise Violation(f"the program has not ended after {max_events} events")
                self._disturb()
                if crashes and self.world.events >= crashes[0] and len(self.nodes) > 1:
                    crashes = crashes[1:]
                    self._crash(self.world.random.choice(list(self.nodes)[1:]))
            has_pins = any(thread.pins for node in self.nodes.values() for thread in node.threads)
            for number, node in self.nodes.items():
                # Pins on two nodes hold up a reset, and their threads may wait for the dead node forever.
                if (waits := node.unfinished()) and not (self.tally and has_pins):
                    raise Violation(f"node {number} is stuck: {', '.join(waits)}")
                self._queues[number, None].append(("release",))
            while self._choose():
                pass
            check_agreement({number: node.copies() for number, node in self.nodes.items()})
        finally:
            self.close()

    def run_steps(self, steps):
        """Give the first thread of each node further steps, by node, and apply inputs until none is left."""
        for number, node in self.nodes.items():
            node.threads[0].steps += steps[number]
            self._inputs[number] = node.inputs()
        while self._choose():
            pass

    def close(self):
        for node in self.nodes.values():
            node.close()

    def run_random(self, min_events, max_events):
        """Run a random program."""
        random = self.world.random
        self.start(random_program(random, min_events // 6, self._style))
        has_faults = self._faults is AlwaysFaults or (self._faults is not NoFaults and random.random() < 0.3)
        crashes = random.sample(range(min_events), random.choice((1, 1, 2))) if has_faults else ()
        self._closing, self._congestion = map(random.choice, (self._style.closings, self._style.congestions))
        self.run(max_events, sorted(crashes))


class _Shown:
    """Formats an input only if the trace is printed."""

    def __init__(self, what):
        self._what = what

    def __str__(self):
        return shown(self._what)
