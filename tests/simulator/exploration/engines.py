"""Presents the real sequential engine as a state machine whose states are immutable.

An engine cannot be copied, because its tables are mapped memory.  An `EngineState` therefore keeps the
shortest known list of inputs that leads to it, and a new engine replays them to try one more.  Each result is
cached.  A search with 100,000 states needs only a few thousand runs, because most of its states are
combinations of the same engine states.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any, NamedTuple

from dsm.base.limits import ADDRESS_LOW, HOLD_WAIT_MAX_NS
from dsm.base.types import RegionInfo, RegionOptions
from dsm.errors import Status
from dsm.protocol.coherence.base import RegionBase
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.messages import Effect, Kind, Message, Wake
from dsm.protocol.coherence.page_table.states import State
from dsm.protocol.coherence.prefetch.read_ahead import Guess
from dsm.protocol.coherence.sequential.requester import Requester
from dsm.protocol.coherence.sequential.serving import Directory, Holder
from simulator.world import Violation

REGION, PAGE, DIRECTORY = 1, 0, 0
#: The waiters of a node's two threads.
READER, WRITER = 1, 2
#: The name of one of `_Driver`'s methods, and its arguments.
Input = tuple[Any, ...]

#: Attributes that contain the time.  `_Driver.key` keeps only whether a timer is running.
_TIMES = frozenset({"deadline", "first_sent", "last_sent", "since"})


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
                self.engine.hold.applied(effect.waiter, self._now)
        if not self._has_holds:
            self._now += 2 * HOLD_WAIT_MAX_NS
        return stores_payload, effects

    def fault(self, waiter: int) -> None:
        self.engine.fault(REGION, PAGE, waiter == WRITER, waiter, 0, waiter, self._now)

    def read_ahead(self) -> None:
        self.engine.run(lambda: self.region.requester.ask_ahead(Guess(PAGE, 1), False), self._now)

    def evict(self) -> None:
        self.engine.evict(REGION, PAGE, 1, 1, self._now)

    def receive(self, message: Message) -> bool:
        if reason := self.region.check(message):
            raise Violation(f"node {self.engine.node} refuses a message: {reason}")
        if message.kind != Kind.DATA:
            self.engine.message(message, self._now)
            return False
        is_wanted = bool(self.engine.wanted_runs(message))
        self.engine.received(message, self._now)
        return is_wanted

    def acknowledge(self, token: int) -> None:
        self.engine.lowered(token, self._now)

    def tick(self) -> None:
        self._now += 2 * HOLD_WAIT_MAX_NS
        self.engine.tick(self._now)

    def bury(self, node: int) -> None:
        self.engine.node_lost(node, self._now)

    def is_held(self) -> bool:
        return bool(self.engine.hold.until(self.region.base + PAGE, 1, self._now))

    def key(self) -> Hashable:
        """Return all that determines the engine's future.

        Read-ahead and the detector of thrashing are left out: they never act on so few faults of one page.
        """
        engine, region, table = self.engine, self.region, self.region.table
        roles = region.requester, region.directory, region.holder, region.evictor, region.removals
        return (
            (table.state[PAGE], table.owner[PAGE], table.copysets.of(PAGE)),
            (engine.node, engine.last_request, engine.last_token, frozenset(engine.dead)),
            (self.is_held(), engine.deadline is None),
            *map(_attributes, roles),
        )


def _attributes(owner: Any) -> Hashable:
    """Return all attributes except times, so that a new attribute cannot be forgotten."""
    names = [name for cls in type(owner).__mro__ for name in vars(cls).get("__slots__", ())]
    names += getattr(owner, "__dict__", ())
    return type(owner), *(_frozen(getattr(owner, name)) for name in names if name not in _TIMES)


def _frozen(value: Any) -> Hashable:
    match value:
        case None | int() | str() | Message():
            return value
        case RegionBase() | Requester() | Directory() | Holder():  # a reference to another part of the key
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
        self.is_busy = bool(region.requester.requests or region.busy_ranges() or region.evictor.steps)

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
