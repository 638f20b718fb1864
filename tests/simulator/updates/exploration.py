"""All interleavings of a small program on the update protocol.

C's state cannot be copied.  But a node is deterministic, so the sequence of its inputs stands for its state.  The
result of each input is computed once, by replaying that sequence, and the search itself works on plain tuples.
"""

from __future__ import annotations

from typing import NamedTuple

from simulator.updates.cluster import check_agreement, shown, warm_up
from simulator.updates.node import Node
from simulator.world import Violation


class _Local:
    """A node after some inputs, which `path` lists."""

    def __init__(self, node, path):
        self.path, self.inputs, self.unfinished, self.copies = path, node.inputs(), node.unfinished(), node.copies()
        self.is_in_round = node.updates.status.is_in_round and node.barrier.plan is not None
        #: Input -> the next `_Local`, and the messages that it sends.
        self.next = {}


class _State(NamedTuple):
    #: By node; None for a dead one.
    nodes: tuple[_Local | None, ...]
    #: By `_Explorer.channels`.
    queues: tuple[tuple, ...]
    closings: int


class _Explorer:
    def __init__(self, program, victim):
        self._program, self._victim = program, victim
        self._numbers = list(program.threads)
        #: (receiver, sender) -> its position.  A node's channel to itself has the news of a death.
        self.channels = {(a, b): i for i, (a, b) in enumerate((a, b) for a in self._numbers for b in self._numbers)}
        #: The real nodes, at the ends of their latest paths.
        self._live = {}

    def close(self):
        for node, _ in self._live.values():
            node.close()

    def _replay(self, number, path):
        node, reached = self._live.pop(number, (None, None))
        if reached != path:
            if node:
                node.close()
            node = Node(number, self._program, is_eager=True)
            for what in path:
                node.apply(what)
        self._live[number] = node, None
        return node

    def _apply(self, state, number, what):
        index = self._numbers.index(number)
        local = state.nodes[index]
        if what not in local.next:
            node = self._replay(number, local.path)
            sent = node.apply(what)
            local.next[what] = _Local(node, (*local.path, what)), sent
            self._live[number] = node, local.next[what][0].path
        following, sent = local.next[what]
        queues = list(state.queues)
        for receiver, message in sent:
            if state.nodes[self._numbers.index(receiver)]:
                queues[self.channels[receiver, number]] += (message,)
        return state._replace(nodes=(*state.nodes[:index], following, *state.nodes[index + 1 :]), queues=tuple(queues))

    def _receive(self, state, receiver, position):
        what, *rest = state.queues[position]
        queues = (*state.queues[:position], tuple(rest), *state.queues[position + 1 :])
        return self._apply(state._replace(queues=queues), receiver, what)

    def _crash(self, state):
        nodes = tuple(None if number == self._victim else it for number, it in zip(self._numbers, state.nodes, strict=True))
        queues = tuple(
            () if receiver == self._victim else (("learn_of_death", self._victim),) if receiver == sender else queue
            for (receiver, sender), queue in zip(self.channels, state.queues, strict=True)
        )
        return state._replace(nodes=nodes, queues=queues)

    def start(self, closings):
        nodes = tuple(_Local(self._replay(number, ()), ()) for number in self._numbers)
        state = _State(nodes, ((),) * len(self.channels), closings)
        for number, what in warm_up(self._program):
            state = self._apply(state, number, what)
        while busy := [(receiver, at) for (receiver, _), at in self.channels.items() if state.queues[at]]:
            state = self._receive(state, *busy[0])
        return state

    def moves(self, state):
        """Return the steps that must happen eventually, and those that may, as (node, input, function)."""
        certain, possible = [], []
        for (receiver, _), at in self.channels.items():
            if state.queues[at]:
                certain.append((receiver, state.queues[at][0], lambda s=state, r=receiver, a=at: self._receive(s, r, a)))
        for number, local in zip(self._numbers, state.nodes, strict=True):
            for what in local.inputs if local else ():
                certain.append((number, what, lambda s=state, n=number, w=what: self._apply(s, n, w)))
            if local and local.is_in_round and state.closings:
                closed = state._replace(closings=state.closings - 1)
                what = ("close_barrier",)
                possible.append((number, what, lambda s=closed, n=number, w=what: self._apply(s, n, w)))
            if local and number == self._victim:
                possible.append((number, ("crash",), lambda s=state: self._crash(s)))
        return certain, possible

    def check_end(self, state):
        living = {number: local for number, local in zip(self._numbers, state.nodes, strict=True) if local}
        for number, local in living.items():
            if local.unfinished:
                raise Violation(f"node {number} is stuck: {', '.join(local.unfinished)}")
        if all(state.nodes):
            check_agreement({number: local.copies for number, local in living.items()})


def explore(program, victim=None, closings=0):
    """Visit every state of a program, and return their number.

    Node `victim` may crash at any point, and nodes may close the barrier `closings` times.  The program must release
    its last stores.  A `Violation` has the steps that lead to it as a note.
    """
    explorer = _Explorer(program, victim)
    seen, trace, stack = set(), [], []

    def enter(state):
        seen.add(state)
        certain, possible = explorer.moves(state)
        if not certain:
            explorer.check_end(state)
        stack.append(iter(certain + possible))

    try:
        enter(explorer.start(closings))
        while stack:
            if (move := next(stack[-1], None)) is None:
                stack.pop()
                continue
            trace[len(stack) - 1 :] = [move[:2]]
            if (state := move[2]()) not in seen:
                enter(state)
    except Violation as error:
        error.add_note("\n".join(f"node {number}: {shown(what)}" for number, what in trace))
        raise
    finally:
        explorer.close()
    return len(seen)
