"""Presents the real sequential engine as a state machine whose states are immutable.

An engine cannot be copied, because its tables are mapped memory.  An `EngineState` therefore keeps the
shortest known list of inputs that leads to it, and a new engine replays them to try one more.  Each result is
cached.  A search with 100,000 states needs only a few thousand runs, because most of its states are
combinations of the same engine states.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any, NamedTuple

from dsm._native import lib
from dsm.base.limits import ADDRESS_LOW, HOLD_WAIT_MAX_NS
from dsm.base.types import RegionInfo, RegionOptions
from dsm.errors import Status
from dsm.protocol.coherence.base import RegionBase
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.messages import Effect, Kind, Message, Wake
from dsm.protocol.coherence.page_table.states import State
from dsm.protocol.coherence.sequential.recovery import Recovery
from dsm.protocol.coherence.steps import elements, message_of
from dsm.protocol.coherence.waits import Waits
from simulator.world import Violation

REGION, PAGE, DIRECTORY = 1, 0, 0
#: The waiters of a node's two threads.
READER, WRITER = 1, 2
#: The name of one of `_Driver`'s methods, and its arguments.
Input = tuple[Any, ...]


class Outcome(NamedTuple):
    """An engine's response to an input."""

    state: EngineState
    #: True if the engine wanted the payload of a DATA message in its frame.  That precedes the effects.
    stores_payload: bool
    effects: list[Effect]


class _Driver:
    """Feeds inputs to a new engine."""

    def __init__(self, node: int, nodes: int, has_holds: bool) -> None:
        self.engine = Engine(node)
        self.engine.nodes = members = tuple(range(nodes))
        options = RegionOptions(nbytes=4096, home=DIRECTORY)
        self.engine.add_region(RegionInfo(REGION, options, ADDRESS_LOW, members))
        self.region = self.engine.sequential[REGION]
        self._has_holds = has_holds
        self._now = 0

    def feed(self, given: Input) -> tuple[bool, list[Effect]]:
        """Return whether the engine wants the input's payload, and its effects."""
        stores_payload = bool(getattr(self, given[0])(*given[1:]))
        effects = self.engine.take()
        for effect in effects:
            if isinstance(effect, Wake) and effect.status == Status.OK:
                self.engine.steps.mapped(effect.waiter, self._now)
        if not self._has_holds:
            self._now += 2 * HOLD_WAIT_MAX_NS
        return stores_payload, effects

    def fault(self, waiter: int) -> None:
        self.engine.fault(REGION, PAGE, waiter == WRITER, waiter, 0, waiter, self._now)

    def read_ahead(self) -> None:
        self.engine.run(lambda: self.region.ask(PAGE, PAGE + 1, False, lib.FOR_READ_AHEAD), self._now)

    def evict(self) -> None:
        self.engine.evict(REGION, PAGE, 1, 1, self._now)

    def receive(self, packet: tuple[int, Message]) -> bool:
        sender, message = packet
        if reason := self.region.check(message, sender):
            raise Violation(f"node {self.engine.node} refuses a message: {reason}")
        is_wanted = message.kind == Kind.DATA and bool(self.engine.wanted_runs(message))
        self.engine.message(message, self._now)
        return is_wanted

    def acknowledge(self, token: int) -> None:
        self.engine.lowered(token, self._now)

    def tick(self) -> None:
        self._now += 2 * HOLD_WAIT_MAX_NS
        self.engine.tick(self._now)

    def bury(self, node: int) -> None:
        self.engine.node_lost(node, self._now)

    def is_held(self) -> bool:
        return any(it.until > self._now for it in elements(self.engine.steps.native.holds))

    def key(self) -> Hashable:
        """Return all that determines the engine's future.

        Read-ahead and the detector of thrashing are left out: they never act on so few faults of one page.
        """
        engine, region, table = self.engine, self.region, self.region.table
        native = engine.steps.native
        return (
            (table.state[PAGE], table.owner[PAGE], table.copysets.of(PAGE), region.is_busy(PAGE)),
            (engine.node, native.last_request, native.last_token, frozenset(engine.dead)),
            (self.is_held(), engine.deadline is None),
            tuple((message_of(it.asked), it.purpose) for it in elements(native.requests)),
            tuple(it.waiter for it in elements(native.faults)),
            _frozen((region.transactions(), region.revocations(), engine.steps.inbox())),
            *map(_attributes, (region.recovery, region.evictor, region.removals)),
        )


def _attributes(owner: Any) -> Hashable:
    """Return all attributes, so that a new attribute cannot be forgotten."""
    names = [name for cls in type(owner).__mro__ for name in vars(cls).get("__slots__", ())]
    names += getattr(owner, "__dict__", ())
    return type(owner), *(_frozen(getattr(owner, name)) for name in names)


def _frozen(value: Any) -> Hashable:
    match value:
        case None | int() | str() | range() | Message():
            return value
        case RegionBase() | Waits() | Recovery():  # a reference to another part of the key
            return None
        case dict():
            return _frozen(list(value.items()))
        case list() | tuple():
            return tuple(_frozen(item) for item in value)
        case set():
            return frozenset(value)
    return None if callable(value) else _attributes(value)


class EngineState:
    """One state of one node's engine.  Equal states are the same object."""

    def __init__(self, states: EngineStates, inputs: tuple[Input, ...], driver: _Driver) -> None:
        self._states = states
        self._inputs = inputs
        #: The responses to the inputs that have been tried.
        self.outcomes: dict[Input, Outcome] = {}
        region = driver.region
        self.node = driver.engine.node
        self.page = State(region.table.state[PAGE])
        self.known_dead = frozenset(driver.engine.dead)
        self.has_deadline = driver.engine.deadline is not None
        self.is_held = driver.is_held()
        #: True while a request, transaction, revocation or eviction is open.
        self.is_busy = bool(
            region.requests() or region.is_busy(PAGE) or region.revocations() or region.evictor.unfinished
        )

    def after(self, given: Input) -> Outcome:
        """Return the engine's response to an input."""
        if given not in self.outcomes:
            self.outcomes[given] = self._states.run(self.node, (*self._inputs, given))
        return self.outcomes[given]


class EngineStates:
    """The engine states of one search.  A mutant must be active for as long as they are in use.

    With `has_holds`, time passes only with the input ``tick``.  Otherwise, it passes after every input.
    """

    def __init__(self, nodes: int, has_holds: bool) -> None:
        self._nodes = nodes
        self._has_holds = has_holds
        self._by_key: dict[Hashable, EngineState] = {}

    def run(self, node: int, inputs: tuple[Input, ...]) -> Outcome:
        """Feed inputs to a new engine, and return its response to the last one."""
        driver = _Driver(node, self._nodes, self._has_holds)
        responses = [(False, []), *map(driver.feed, inputs)]
        if (key := driver.key()) not in self._by_key:
            self._by_key[key] = EngineState(self, inputs, driver)
        return Outcome(self._by_key[key], *responses[-1])
