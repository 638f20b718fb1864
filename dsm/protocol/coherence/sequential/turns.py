"""Turns: nodes that are thrashing run one at a time, instead of taking single pages from each other.

A thrashing node *pauses* the affected regions, so their faults wait without requesting a page.  It asks the
*arbiter* for the turn, fetches its working set in bulk when the turn begins, and pauses again when it ends.
A turn lasts several times as long as its transfers, which therefore take a bounded share of the time.

Turns only delay a node's own requests.  A paused node still answers all other nodes, so a lost or duplicate
turn costs time but cannot change a result.  Every pause ends by a deadline (ordering rule 67).
"""

from collections.abc import Mapping
from enum import Enum, auto

from dsm._native import lib
from dsm.base.limits import TURN_MAX_NS, TURN_WAIT_MAX_NS
from dsm.protocol.coherence.base import EngineBase, RegionBase
from dsm.protocol.coherence.messages import NO_REGION, Kind, Message, Send
from dsm.protocol.coherence.sequential.region import SequentialRegion
from dsm.protocol.coherence.sequential.thrashing import DenseBlock, ThrashingDetector

#: A turn lasts this many times as long as the node has spent fetching pages in it.
_TURN_FACTOR = 5
#: After this many turns, the node measures again whether it is thrashing, and on which pages.
_MAX_TURNS = 32
#: A wait for the turn ends after this many calls of `Engine.age`, long before its faults time out.
_MAX_AGES = 2


class TurnPhase(Enum):
    """A node's part in the turns."""

    #: The node is not thrashing.
    OFF = auto()
    #: Its regions are paused, but no thread has faulted on them since.
    PAUSED = auto()
    #: Its regions are paused, and it has asked for the turn.
    WAITING = auto()
    #: It has the turn.
    RUNNING = auto()


def _send(engine: EngineBase, node: int, kind: Kind, request: int) -> None:
    message = Message(kind, NO_REGION, 0, 0, request, engine.node)
    if node == engine.node:
        engine.steps.post(message)
    elif node not in engine.dead:
        engine.effects.append(Send(node, message))


class TurnArbiter:
    """Grants the turn to one node at a time, in the order of their requests."""

    def __init__(self, engine: EngineBase) -> None:
        self._engine = engine
        #: Node -> the number of its request, oldest first.  The first node has the turn.
        self.queue: dict[int, int] = {}

    def add(self, node: int, request: int) -> None:
        """Queue a node, and grant it the turn if no other node has it."""
        self.queue[node] = request
        if len(self.queue) == 1:
            self._grant()

    def remove(self, node: int) -> None:
        """End the turn of a node, or withdraw its request."""
        had_turn = node == next(iter(self.queue), None)
        self.queue.pop(node, None)
        if had_turn and self.queue:
            self._grant()

    def _grant(self) -> None:
        node, request = next(iter(self.queue.items()))
        _send(self._engine, node, Kind.TURN, request)


class Turns:
    """The turns of one node.  One turn covers all its regions, because a program may alternate between them.

    Parameters
    ----------
    engine, regions
        The node's engine, and its regions by number.
    """

    #: Time between two checks of a turn.
    check_ns = 5_000_000

    def __init__(self, engine: EngineBase, regions: Mapping[int, RegionBase]) -> None:
        self._engine = engine
        self._all_regions = regions
        self.detector = ThrashingDetector(engine)
        self.arbiter = TurnArbiter(engine)
        self.phase = TurnPhase.OFF
        #: When to call `tick`; None if the phase is OFF.
        self.deadline: int | None = None
        #: Number of turns that this node has had.
        self.count = 0
        #: The `sync_count` at which the thrashing began.
        self._sync_count = 0
        #: The regions to pause, and their working set.
        self._numbers: set[int] = set()
        self._blocks: list[DenseBlock] = []
        #: The value of `count` at which the node stops taking turns.
        self._final_count = 0
        #: The latest request for the turn: its receiver, its number, and `EngineBase.ages` when it was sent.
        self._arbiter_node = self._request = self._age = 0
        #: When the current turn began, and for how long it has fetched pages.
        self._began = self._fetch_ns = 0
        #: The node's last request number at the last check of the turn.
        self._last_request = 0

    # -- inputs ------------------------------------------------------------------------------------------

    def observe(self, number: int, page: int, write: bool, worker: int) -> None:
        """Record a fault that has requested its page, and pause if the node is thrashing."""
        region, now = self._all_regions.get(number), self._engine.now
        if self.phase is not TurnPhase.OFF or type(region) is not SequentialRegion:
            return
        if self.detector.fault(region, page, write, worker, now):
            self._begin(now)

    def before_fault(self, number: int) -> None:
        """Ask for the turn if a fault is about to wait for it."""
        engine = self._engine
        if engine.sync_count[0] != self._sync_count:
            self.stop()
        elif self.phase is TurnPhase.PAUSED and number in self._numbers:
            self.phase, self.deadline = TurnPhase.WAITING, engine.now + TURN_WAIT_MAX_NS
            self._arbiter_node = min({engine.node, *engine.nodes} - engine.dead)
            self._request, self._age = engine.next_request(), engine.ages
            _send(engine, self._arbiter_node, Kind.WANT_TURN, self._request)

    def receive(self, message: Message) -> None:
        """Handle a message about turns.  A turn whose request was withdrawn is ignored."""
        if message.kind == Kind.WANT_TURN:
            self.arbiter.add(message.node, message.request)
        elif message.kind == Kind.END_TURN:
            self.arbiter.remove(message.node)
        elif self.phase is TurnPhase.WAITING and message.request == self._request:
            self._run()

    def tick(self) -> None:
        """End the turn, the wait for it, or a pause without faults, if that is due."""
        engine = self._engine
        if self.deadline is None or engine.now < self.deadline:
            return
        if self.phase is not TurnPhase.RUNNING or engine.sync_count[0] != self._sync_count:
            self.stop()
            return
        if self._last_request != engine.steps.native.last_request or any(
            it.requests() for it in self._regions()
        ):
            self._fetch_ns += engine.now - self.deadline + self.check_ns
        self._last_request = engine.steps.native.last_request
        if engine.now < self._began + min(_TURN_FACTOR * self._fetch_ns, TURN_MAX_NS):
            self.deadline = engine.now + self.check_ns
        elif self.count == self._final_count:
            self.stop()
        else:
            # A node that is still thrashing faults as soon as the next one has taken its pages.
            self._enter(TurnPhase.PAUSED, engine.now + min(self._fetch_ns + self.check_ns, TURN_MAX_NS))

    def age(self) -> None:
        """Stop waiting for the turn before a fault times out."""
        if self.phase is TurnPhase.WAITING and self._engine.ages >= self._age + _MAX_AGES:
            self.stop()

    def node_lost(self, node: int) -> None:
        """Recover from the death of a node, which may have been the arbiter or may have had the turn."""
        self.arbiter.remove(node)
        self.stop()

    def stop(self) -> None:
        """Stop taking turns, and request the pages of all waiting faults."""
        if self.phase is not TurnPhase.OFF:
            self._enter(TurnPhase.OFF, None)

    # -- phases ------------------------------------------------------------------------------------------

    def _regions(self) -> list[SequentialRegion]:
        found = (self._all_regions.get(number) for number in sorted(self._numbers))
        return [region for region in found if isinstance(region, SequentialRegion)]

    def _begin(self, now: int) -> None:
        engine = self._engine
        # Evicted pages fault again without any other node's help.
        evicting = {number for number, it in self._all_regions.items() if "evicting" in it.obstacles}
        self._numbers = set(self.detector.regions()) - evicting
        self._blocks = [
            block for it in self._regions() for block in self.detector.working_set(it.number, it.page_size)
        ]
        self.detector.reset()
        if self._numbers:
            self._sync_count, self._final_count = engine.sync_count[0], self.count + _MAX_TURNS
            self._enter(TurnPhase.PAUSED, now + TURN_MAX_NS)

    def _run(self) -> None:
        engine = self._engine
        self.count += 1
        self._began, self._fetch_ns, self._last_request = engine.now, 0, engine.steps.native.last_request
        self.phase, self.deadline = TurnPhase.RUNNING, engine.now + self.check_ns
        regions = {region.number: region for region in self._regions()}
        for number, page, pages, write in self._blocks:
            if region := regions.get(number):
                region.ask(page, min(page + pages, region.table.pages), write, lib.FOR_TURN)
        self._set_paused(False)

    def _enter(self, phase: TurnPhase, deadline: int | None) -> None:
        """Enter a phase in which the node neither has nor wants the turn."""
        if self.phase in (TurnPhase.WAITING, TurnPhase.RUNNING):
            _send(self._engine, self._arbiter_node, Kind.END_TURN, self._request)
        self.phase, self.deadline = phase, deadline
        self._set_paused(phase is TurnPhase.PAUSED)

    def _set_paused(self, is_paused: bool) -> None:
        for region in self._regions():
            region.set_paused(is_paused)
