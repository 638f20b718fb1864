"""The world of the update protocol: a small program on the nodes of `simulator.updates`.

C's state cannot be copied.  But a node is deterministic, so the sequence of its inputs stands for its state.
The result of each input is computed once, by replaying that sequence, and the search itself works on plain
tuples.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from simulator.updates.cluster import check_agreement, shown, warm_up
from simulator.updates.node import Node
from simulator.updates.program import Program, Step
from simulator.world import Violation

_CRASH, _CLOSE = ("crash",), ("close_barrier",)


class Case(NamedTuple):
    """A program, and what may happen to it.  It must release its last stores."""

    program: Program
    #: (node, step) for the nodes' first threads.  These run one by one, before the search begins.
    prologue: tuple[tuple[int, Step], ...] = ()
    #: This node may crash at any point.
    mortal: int | None = None
    #: One of these nodes may close the barrier during a counted round.
    closers: tuple[int, ...] = ()


class Action(NamedTuple):
    """A node's next input.  `sender` names the queue that has it, if there is one."""

    node: int
    what: tuple
    sender: int | None = None

    def __str__(self):
        return f"node {self.node}: {shown(self.what)}"


class _NodeState:
    """A node after the inputs that `path` lists."""

    def __init__(self, node, path):
        self.path, self.unfinished, self.copies = path, node.unfinished(), node.copies()
        self.actions = [Action(node.number, what) for what in node.inputs()]
        self.must_end = node.must_end
        self.steps_left = len(node.threads[0].steps)
        self.is_in_round = node.updates.status.is_in_round and node.barrier.branch is not None
        #: Input -> the next state, and the messages that it sends.
        self.next = {}


class _RealNodes:
    """Computes the states of nodes.  It keeps one real node of each number, at the end of its latest path."""

    def __init__(self, program):
        self._program = program
        self._nodes, self._paths = {}, {}

    def close(self):
        for node in self._nodes.values():
            node.close()

    def _replay(self, number, path):
        if self._paths.pop(number, None) != path:
            if number in self._nodes:
                self._nodes.pop(number).close()
            self._nodes[number] = Node(number, self._program, is_eager=True)
            for what in path:
                self._nodes[number].apply(what)
        return self._nodes[number]

    def first(self, number):
        return _NodeState(self._replay(number, ()), ())

    def after(self, number, state, what):
        """Return the state after an input, and the messages that it sends."""
        if what not in state.next:
            node = self._replay(number, state.path)
            sent = node.apply(what)
            self._paths[number] = (*state.path, what)
            state.next[what] = _NodeState(node, self._paths[number]), sent
        return state.next[what]


class UpdateWorld(NamedTuple):
    """One state of a `Case`, for `search.explore`.  Its nodes are numbered from 0."""

    real: _RealNodes
    mortal: int | None
    closers: tuple[int, ...]
    #: None for a dead one.
    nodes: tuple[_NodeState | None, ...]
    #: The inputs in flight, at receiver * nodes + sender.  A node's own queue has the news of a death.
    queues: tuple[tuple, ...]

    def _deliveries(self):
        count = len(self.nodes)
        return [Action(at // count, queue[0], at % count) for at, queue in enumerate(self.queues) if queue]

    def _certain(self):
        return self._deliveries() + [action for node in self.nodes if node for action in node.actions]

    def actions(self):
        closings = [
            Action(it, _CLOSE) for it in self.closers if self.nodes[it] and self.nodes[it].is_in_round
        ]
        return self._certain() + closings + [Action(self.mortal, _CRASH)] * (self.mortal is not None)

    def after(self, action):
        number, what, sender = action
        nodes, queues, count = list(self.nodes), list(self.queues), len(self.nodes)
        mortal, closers = None if what == _CRASH else self.mortal, () if what == _CLOSE else self.closers
        if sender is not None:
            queues[number * count + sender] = queues[number * count + sender][1:]
        if what != _CRASH:
            nodes[number], sent = self.real.after(number, nodes[number], what)
            for receiver, message in sent:
                if nodes[receiver]:
                    queues[receiver * count + number] += (message,)
        if what == _CRASH or nodes[number].must_end:
            nodes[number] = None
            for other in range(count):
                queues[other * (count + 1)] += (("learn_of_death", number),) * bool(nodes[other])
            queues[number * count : (number + 1) * count] = [()] * count
        return UpdateWorld(self.real, mortal, closers, tuple(nodes), tuple(queues))

    def key(self):
        return self.closers, self.nodes, self.queues

    def check(self):
        """Check the end of a run.  Each node checks its own loads."""
        if self._certain():
            return
        for number, node in enumerate(self.nodes):
            if node and node.unfinished:
                raise Violation(f"node {number} is stuck: {', '.join(node.unfinished)}")
        check_agreement({number: node.copies for number, node in enumerate(self.nodes) if node})

    def is_idle(self):
        return not self._certain()

    def settled(self):
        """Return the state after all messages and commands, without any step of a thread."""
        world = self
        while pending := [it for it in world._certain() if it.what[0] != "step"]:
            world = world.after(pending[0])
        return world


@contextmanager
def world_of(case: Case) -> Iterator[UpdateWorld]:
    """Provide the state after a case's prologue."""
    threads = {
        number: [[*(step for node, step in case.prologue if node == number), *first], *others]
        for number, (first, *others) in case.program.threads.items()
    }
    real = _RealNodes(case.program._replace(threads=threads))
    try:
        world = UpdateWorld(real, *case[2:], tuple(map(real.first, threads)), ((),) * len(threads) ** 2)
        for number, what in warm_up(case.program):
            world = world.after(Action(number, what))
        world = world.settled()
        for number, _ in case.prologue:
            steps_left = world.nodes[number].steps_left
            while world.nodes[number].steps_left == steps_left:  # a step that faults runs again
                world = world.after(Action(number, ("step", 0))).settled()
        yield world
    finally:
        real.close()
