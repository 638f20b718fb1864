"""The world of the sequential engine: one page, whose directory is node 0.

Each node has one thread that reads and one that writes.  They fault, read ahead and evict in every order,
until the case's operations are used up.  Each link delivers its messages in order, and workers keep their
access until they acknowledge a `Lower`.  One node may crash; every other node learns of it at its own time,
and loses the messages from it that have not arrived by then.

The world keeps no values.  It assumes that a node with write access writes all the time, which makes every
other frame and every payload in flight stale.  The invariants are:

* A node with write access is the only one with any access, and a node with access has a current frame.
* Only a crash loses the page, and only if no living node can read it or the directory has died.
* When nothing is in flight, no thread waits and no engine has an open request.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from dsm.errors import Status
from dsm.protocol.coherence.messages import (
    Discard,
    Evicted,
    Fill,
    Level,
    Lower,
    LowerRuns,
    Message,
    Raise,
    Send,
    SendPages,
    Wake,
)
from dsm.protocol.coherence.page_table.states import State
from simulator.exploration.engines import DIRECTORY, READER, WRITER, EngineState, EngineStates
from simulator.trace import message_text
from simulator.world import Violation

_NONE, _READ, _WRITE = int(Level.NONE), int(Level.READ), int(Level.WRITE)
#: The actions that count as operations.
_OPERATIONS = frozenset({"fault", "read_ahead", "evict"})


class Case(NamedTuple):
    """The bounds of a search."""

    nodes: int
    #: The number of faults, read-aheads and evictions of all nodes together.
    operations: int
    evictions: bool = False
    #: The node that may crash at any moment.
    mortal: int | None = None
    #: True if a revocation may arrive during a hold time.
    holds: bool = False

    def __str__(self) -> str:
        words = [f"{self.nodes}-nodes", f"{self.operations}-operations"]
        words += ["evictions"] * self.evictions + ["holds"] * self.holds
        return "-".join(words + [f"crash-of-{self.mortal}"] * (self.mortal is not None))


class Packet(msgspec.Struct, frozen=True, cache_hash=True):
    """A message in flight."""

    sender: int
    receiver: int
    message: Message
    #: True if it has a payload with the latest contents of the page.
    is_current: bool


class Action(NamedTuple):
    """One step of one node.  `name` is ``crash``, or else the name of an input of its engine."""

    node: int
    name: str
    argument: Any = None

    def __str__(self) -> str:
        if self.name == "receive":
            detail = f"{message_text(self.argument.message)} from node {self.argument.sender}"
        elif self.name == "fault":
            detail = "to write" if self.argument == WRITER else "to read"
        else:
            detail = "" if self.argument is None else str(self.argument)
        return f"node {self.node}: {self.name} {detail}".rstrip()


class NodeState(msgspec.Struct, frozen=True, cache_hash=True):
    """A living node: its engine, its frame and its workers."""

    engine: EngineState
    #: True if the frame has the latest contents of the page.
    is_current: bool = False
    #: The level in the wanted table, and the level that workers may still have.
    wanted: int = _NONE
    access: int = _NONE
    #: Tokens of the `Lower` effects that the workers have yet to acknowledge.
    tokens: frozenset[int] = frozenset()
    #: The threads that are waiting in a fault.
    waiters: frozenset[int] = frozenset()


class SequentialWorld:
    """A state of the whole cluster; see `simulator.exploration.search.ExplorableWorld`."""

    __slots__ = ("case", "is_written", "nodes", "operations", "packets")

    def __init__(self, case: Case) -> None:
        states = EngineStates(case.nodes, case.holds)
        self.case = case
        #: The living nodes.
        self.nodes = {number: NodeState(states.run(number, ()).state) for number in range(case.nodes)}
        #: Sorted by link, and oldest first within a link.
        self.packets: list[Packet] = []
        #: The number of operations that are left.
        self.operations = case.operations
        #: True once the page no longer has its initial contents.
        self.is_written = False

    def key(self) -> Hashable:
        return tuple(self.nodes.values()), tuple(self.packets), self.operations, self.is_written

    @property
    def _has_crashed(self) -> bool:
        return len(self.nodes) < self.case.nodes

    # -- what can happen ---------------------------------------------------------------------------------

    def actions(self) -> Iterator[Action]:
        yield from self._due_actions()
        for number, node in self.nodes.items():
            if node.engine.is_held and not node.engine.has_deadline:
                yield Action(number, "tick")
            if self.operations:
                yield from self._operations(number, node)
        if self.case.mortal in self.nodes:
            yield Action(self.case.mortal, "crash")

    def _due_actions(self) -> Iterator[Action]:
        """Yield the actions that must happen sooner or later."""
        link = None
        for packet in self.packets:
            if link != (link := _link_of(packet)):
                yield Action(packet.receiver, "receive", packet)
        for number, node in self.nodes.items():
            for token in sorted(node.tokens):
                yield Action(number, "acknowledge", token)
            if node.engine.has_deadline:
                yield Action(number, "tick")
            if self._has_crashed and not node.engine.known_dead:
                yield Action(number, "bury", self.case.mortal)

    def _operations(self, number: int, node: NodeState) -> Iterator[Action]:
        for waiter, level in (READER, _READ), (WRITER, _WRITE):
            if node.wanted < level and waiter not in node.waiters:
                yield Action(number, "fault", waiter)
        if node.engine.page == State.INVALID:
            yield Action(number, "read_ahead")
        if node.engine.page == State.SHARED and self.case.evictions:
            yield Action(number, "evict")

    # -- one step ----------------------------------------------------------------------------------------

    def after(self, action: Action) -> SequentialWorld:
        world = object.__new__(SequentialWorld)
        world.case, world.nodes, world.packets = self.case, self.nodes.copy(), self.packets.copy()
        world.operations, world.is_written = self.operations - (action.name in _OPERATIONS), self.is_written
        if action.name == "crash":
            del world.nodes[action.node]
            world.packets = [packet for packet in self.packets if packet.receiver != action.node]
        else:
            world._drive(*action)
        return world

    def _drive(self, number: int, name: str, argument: Any) -> None:
        """Give an input to an engine, and perform its effects."""
        node, packet = self.nodes[number], argument
        if name == "fault":
            node = replace(node, waiters=node.waiters | {argument})
        elif name == "acknowledge":
            node = replace(node, tokens=node.tokens - {argument}, access=node.wanted)
        elif name == "bury":
            self.packets = [each for each in self.packets if _link_of(each) != (argument, number)]
        elif name == "receive":
            self.packets.remove(packet)
            argument = packet.sender, packet.message
        outcome = node.engine.after((name,) if argument is None else (name, argument))
        is_current = packet.is_current if outcome.stores_payload else node.is_current
        self.nodes[number] = replace(node, engine=outcome.state, is_current=is_current)
        for effect in outcome.effects:
            self.nodes[number] = _EFFECTS[type(effect)](self, self.nodes[number], effect)
        self._write()

    def _write(self) -> None:
        """Let the nodes with write access write."""
        for writer in [number for number, node in self.nodes.items() if node.access == _WRITE]:
            self.is_written = True
            self.packets = [replace(it, is_current=False) if it.is_current else it for it in self.packets]
            for number, node in self.nodes.items():
                if number != writer and node.is_current:
                    self.nodes[number] = replace(node, is_current=False)

    # -- effects: each returns the node's next state -----------------------------------------------------

    def _send(self, node: NodeState, effect: Send | SendPages) -> NodeState:
        if effect.node in self.nodes:
            is_current = isinstance(effect, SendPages) and node.is_current
            self.packets.append(Packet(node.engine.node, effect.node, effect.message, is_current))
            self.packets.sort(key=_link_of)
        return node

    def _fill(self, node: NodeState, effect: Fill) -> NodeState:
        return replace(node, is_current=not self.is_written)

    def _discard(self, node: NodeState, effect: Discard) -> NodeState:
        return replace(node, is_current=False)

    def _raise(self, node: NodeState, effect: Raise) -> NodeState:
        return replace(node, wanted=max(node.wanted, effect.level), access=max(node.access, effect.level))

    def _lower(self, node: NodeState, effect: Lower | LowerRuns) -> NodeState:
        return replace(node, wanted=min(node.wanted, effect.level), tokens=node.tokens | {effect.token})

    def _wake(self, node: NodeState, effect: Wake) -> NodeState:
        name = f"node {node.engine.node}"
        if effect.waiter not in node.waiters:
            raise Violation(f"{name} wakes a thread that is not waiting")
        if effect.status == Status.OK:
            if node.wanted < (_WRITE if effect.waiter == WRITER else _READ):
                raise Violation(f"{name} wakes a thread that has no access")
        elif effect.status != Status.PAGE_LOST or not self._has_crashed:
            raise Violation(f"{name} ends a fault with {Status(effect.status).name}")
        elif DIRECTORY in self.nodes and any(other.wanted for other in self.nodes.values()):
            raise Violation(f"{name} reports the page as lost, but a living node can read it")
        return replace(node, waiters=node.waiters - {effect.waiter})

    # -- invariants --------------------------------------------------------------------------------------

    def check(self) -> None:
        users = {number: node for number, node in self.nodes.items() if node.access}
        if len(users) > 1 and any(node.access == _WRITE for node in users.values()):
            raise Violation(f"nodes {list(users)} have access, and one of them may write")
        for number, node in users.items():
            if not node.is_current:
                raise Violation(f"node {number} can read a stale frame")
        if any(self._due_actions()):
            return
        for number, node in self.nodes.items():
            if node.waiters or node.engine.is_busy:
                raise Violation(f"node {number} waits forever, because nothing is in flight")
        if self.is_written and not users and not self._has_crashed:
            raise Violation("no node has the page")

    def is_idle(self) -> bool:
        return not any(self._due_actions())


def _link_of(packet: Packet) -> tuple[int, int]:
    return packet.sender, packet.receiver


_EFFECTS = {
    Send: SequentialWorld._send,
    SendPages: SequentialWorld._send,
    Fill: SequentialWorld._fill,
    Discard: SequentialWorld._discard,
    Raise: SequentialWorld._raise,
    Lower: SequentialWorld._lower,
    LowerRuns: SequentialWorld._lower,
    Wake: SequentialWorld._wake,
    Evicted: lambda world, node, effect: node,
}
