"""Runs the short path and the Python path side by side, on the same schedule.

Each node has two engines.  The *reference* drives the simulation, so all the usual checks apply to it.  The
*follower* gets the same events, but they are offered to the real C code first, as in a manager.  After every
event, both must have produced the same effects.  Whenever the follower takes its pages back from C, the whole
state of both engines must be equal.

The reference imitates the two intended differences: for a fault that C takes, read-ahead runs later, and a
leftover read-ahead mark on the page is dropped.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from dataclasses import replace
from functools import cache, partial
from random import Random
from typing import Any

import msgspec
import numpy as np

from dsm._native import ffi, lib
from dsm.coherence.engine import Engine
from dsm.coherence.messages import Discard, Effect, Fill, Kind, Lower, Message, Raise, Send, SendPages, Wake
from dsm.coherence.release.intervals import Log
from dsm.manager.handover import Handover, message_of
from dsm.types import RegionInfo
from simulator.cluster import Parts, Shape, SimulatedCluster, draw_region
from simulator.node import SimulatedNode
from simulator.release.cluster import RELEASE_PARTS, ReleaseCluster, ReleaseShape
from simulator.world import Violation

#: The methods through which a simulated node changes its engine.
_EVENTS = (
    "add_region", "age", "applied", "cancel", "diff_arrived", "diffed", "drop_region", "fault", "lowered",
    "message", "node_lost", "pin", "prefetch", "received", "rehome", "tick", "touched", "unpin",
    "worker_gone", "evict", "take_over",
)  # fmt: skip
#: Attributes that are not protocol state.  `_until` is compared without its expired entries.
_IGNORED = frozenset({"_recent", "_until", "changed", "effects", "handlers", "taken"})
_PLAIN = frozenset({int, bool, str, bytes, bytearray, type(None), Message, RegionInfo})


class Comparison:
    """Intercepts the events of a reference engine and repeats them on a follower with a short path."""

    def __init__(self, node: SimulatedNode, tally: Counter[str]) -> None:
        reference = self.reference = node.engine
        follower = self.follower = Engine(reference.node, reference.patience)
        self.handover = Handover(follower)
        self.native = self.handover.native
        self.world = node.world
        self.tally = tally
        #: The node whose message is being handled.
        self.sender = -1
        self._is_inside = False
        #: Since the last hand-over: the faults that C took, and the effects that it leaves to `take_back`.
        self._faults: list[tuple[int, int, int, bool]] = []
        self._lowers: dict[int, Lower] = {}
        self._discards: list[Discard] = []
        self._intercept(reference, follower, _EVENTS)
        self._intercept(reference.fence, follower.fence, ("release", "acquire"))
        node._message = partial(self._from, node._message, lambda what: what[0])
        node.end = partial(self._from, node.end, lambda transfer: transfer.sender.number)

    def _intercept(self, reference: object, follower: object, names: tuple[str, ...]) -> None:
        for name in names:
            both = getattr(reference, name), getattr(follower, name)
            setattr(reference, name, partial(self._event, name, *both))

    def follow_log(self, log: Log) -> None:
        """Give the follower its own log of write notices."""
        self.follower.fence.log = log
        self._intercept(self.reference.fence.log, log, ("learn",))

    def _from(self, handler: Callable[[Any], None], sender_of: Callable[[Any], int], what: Any) -> None:
        self.sender = sender_of(what)
        handler(what)

    # -- one event ---------------------------------------------------------------------------------------

    def _event(
        self, name: str, lead: Callable[..., Any], follow: Callable[..., Any], *arguments: Any, **options: Any
    ) -> Any:
        if self._is_inside:
            return lead(*arguments, **options)
        self._is_inside = True
        try:
            if self._offer(name, arguments):
                return self._compare_with_c(name, lead, arguments)
            self.take_back()
            start = len(self.reference.effects)
            result = lead(*arguments)
            self.follower.nodes = self.reference.nodes
            follow(*arguments)
            self._expect(f"effects of {name}", self.reference.effects[start:], self.follower.take())
            if name == "add_region":
                self.handover.add_region(*arguments)
            elif name == "drop_region":
                self.handover.drop_region(*arguments)
            self.handover.hand_over()
            return result
        finally:
            self._is_inside = False

    def _offer(self, name: str, arguments: tuple[Any, ...]) -> bool:
        if name == "fault":
            return lib.dsm_short_fault(self.native, *arguments)
        if name == "lowered":
            return lib.dsm_short_lowered(self.native, arguments[0])
        if name in ("message", "received"):
            message = ffi.new("struct dsm_short_message *", msgspec.structs.astuple(arguments[0]))
            return lib.dsm_short_receive(self.native, self.sender, message, arguments[1])
        return False

    def _compare_with_c(self, name: str, lead: Callable[..., Any], arguments: tuple[Any, ...]) -> None:
        native, reference = self.native, self.reference
        effects = [self._effect(each) for each in native.effects[0 : native.effect_count]]
        native.effect_count, native.has_acted = 0, True
        for effect in effects:
            if type(effect) is Raise:
                reference.regions[effect.region].marks.discard(effect.page)
            elif type(effect) is Lower:
                self._lowers[effect.token] = effect
        if name == "fault":
            region, page, write, _, worker, *_ = arguments
            self._faults.append((region, page, worker, write))
            lead = reference.adopt_fault
        elif name == "lowered":
            del self._lowers[arguments[0]]
        else:
            name = Kind(arguments[0].kind).name
        self.tally[f"C took {name}"] += 1
        start = len(reference.effects)
        lead(*arguments)
        expected = []
        for effect in reference.effects[start:]:
            if type(effect) is Discard:
                self._discards.append(effect)
            elif type(effect) is not Fill or self.handover.regions[effect.region].native.has_fill:
                expected.append(effect)
        self._expect(f"effects of {name} in C", expected, effects)

    def _effect(self, native: Any) -> Effect:
        message, argument = message_of(native.message), native.argument
        return {
            lib.DSM_DO_SEND: Send(argument, message),
            lib.DSM_DO_SEND_LATER: Send(argument, message),
            lib.DSM_DO_SEND_PAGE: SendPages(argument, message),
            lib.DSM_DO_RAISE: Raise(message.region, message.page, 1, argument),
            lib.DSM_DO_LOWER: Lower(message.region, message.page, 1, argument, self.native.last_token),
            lib.DSM_DO_WAKE: Wake(argument, 0),
        }[native.kind]

    def take_back(self) -> None:
        """Let the follower read what C has done, and compare the two engines."""
        if not self.native.has_acted:
            return
        reference, follower, now = self.reference, self.follower, self.world.now
        self.tally["operations adopted"] += self.native.operation_count
        start = len(reference.effects)
        reference.look_ahead(self._faults, now)
        self.handover.take_back(now)
        expected = [*self._lowers.values(), *self._discards, *reference.effects[start:]]
        self._expect("effects of take_back", expected, follower.take())
        self._faults, self._lowers, self._discards = [], {}, []
        follower.nodes = reference.nodes
        self._expect("engine", reference, follower)
        holds = ({p: t for p, t in each.hold._until.items() if t > now} for each in (reference, follower))
        self._expect("hold times", *holds)

    def _expect(self, what: str, expected: object, found: object) -> None:
        if wrong := difference(expected, found, set()):
            raise Violation(f"node {self.reference.node}: the two paths differ in {what}{wrong}")


@cache
def _slots(kind: type) -> list[str]:
    return [name for each in kind.__mro__ for name in vars(each).get("__slots__", ())]


def _parts(thing: Any) -> dict[Any, Any]:
    if isinstance(thing, list | tuple | deque):
        return dict(enumerate(thing))
    names = (*_slots(type(thing)), *getattr(thing, "__dict__", ()))
    parts = {name: getattr(thing, name, None) for name in names if name not in _IGNORED}
    parts = {name: part for name, part in parts.items() if not callable(part)}
    return parts | thing if isinstance(thing, dict) else parts


def difference(one: Any, other: Any, seen: set[int]) -> str:
    """Describe the first difference between two objects, including everything that they refer to."""
    if type(one) is not type(other) or type(one) in _PLAIN or isinstance(one, set | frozenset | int | float):
        is_equal = one == other
    elif isinstance(one, np.ndarray | memoryview):
        is_equal = one.tobytes() == other.tobytes()
    elif id(one) in seen or _are_plainly_equal(one, other):
        is_equal = True
    else:
        seen.add(id(one))
        ours, theirs = _parts(one), _parts(other)
        is_equal = ours.keys() == theirs.keys()
        for name in ours if is_equal else ():
            if wrong := difference(ours[name], theirs[name], seen):
                return f".{name}{wrong}"
    return "" if is_equal else f": Python has {one!r}, the short path has {other!r}"


def _are_plainly_equal(one: Any, other: Any) -> bool:
    try:
        return type(one) in (list, dict, tuple, deque) and one == other
    except ValueError:  # they contain arrays
        return False


class ShortCluster(SimulatedCluster):
    """A cluster with sequential consistency in which every node compares the two paths."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self.comparisons: list[Comparison] = []
        super().__init__(*arguments, **options)

    def _add_node(self, position: int) -> None:
        super()._add_node(position)
        self.comparisons.append(Comparison(self.nodes[position], self.losses.tally))


class ShortReleaseCluster(ShortCluster, ReleaseCluster):
    """The same with release consistency."""

    def _add_node(self, position: int) -> None:
        super()._add_node(position)
        self.comparisons[position].follow_log(Log(*self.log_bounds))

    def _map(self, region: RegionInfo, node: SimulatedNode) -> None:
        super()._map(region, node)
        for number, each in self.comparisons[self.nodes.index(node)].follower.fence.regions.items():
            each.writer.__class__ = type(node.engine.fence.regions[number].writer)


class CalmShape(Shape):
    """Few threads on each node, so that C often finishes several operations before the engine runs again."""

    @classmethod
    def draw(cls, random: Random) -> Shape:
        """Draw a shape."""
        shape = cls(random.choice((2, 3, 3, 4)), random.choice((1, 1, 2, 3)), 1)
        for number in range(1, random.choice((1, 1, 2)) + 1):
            shape.regions.append(draw_region(random, number, shape.nodes))
        shape.steps = 120 // (shape.nodes * shape.workers)
        return shape


class UnreplicatedShape(ReleaseShape):
    """The shapes of `ReleaseShape` without its special cases, which include replicas."""


SHORT_PARTS = Parts(shape=CalmShape)
SHORT_RELEASE_PARTS = replace(RELEASE_PARTS, shape=UnreplicatedShape)
