"""Nodes that take turns at the slightest sign of thrashing, also in the manager's wait.

Besides the usual checks, no two nodes may run at the same time unless a node has died, no node may wait for
its turn beyond the deadline, and no arbiter may have a queue once all programs have ended.
"""

from __future__ import annotations

from collections.abc import Iterator
from random import Random
from typing import Any

from dsm.base.limits import TURN_WAIT_MAX_NS
from dsm.protocol.coherence.sequential.turns import TurnPhase
from simulator.cluster import Parts, SimulatedCluster
from simulator.fast_path import CalmShape, FastNode
from simulator.node import SimulatedNode
from simulator.world import Violation


class TurnsNode(FastNode):
    """A node whose workers seem to spend all their time in faults, and which sometimes synchronize."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        turns, random = self.engine.turns, Random(f"turns {self.world.seed}")
        turns.check_ns = random.choice((50_000, 300_000, 2_000_000))
        turns.detector.repeats, turns.detector.sample_ns = random.choice((1, 1, 2)), 0
        self.engine.fault_ns = lambda worker: self.world.now
        self._synchronization_chance = random.choice((0, 0, 0.02))
        self._phase, self._since = TurnPhase.OFF, 0

    def collect(self) -> None:
        """Take the effects of the engine, and check its turn."""
        engine, now = self.engine, self.world.now
        engine.nodes = tuple(node.number for node in self.network.nodes)
        if self.random.random() < self._synchronization_chance:
            engine.sync_count[0] += 1
        if engine.turns.phase is not self._phase:
            self.losses.tally[f"turns: {self._phase.name} to {engine.turns.phase.name}"] += 1
            self._phase, self._since = engine.turns.phase, now
        if self._phase is TurnPhase.WAITING and now > self._since + 2 * TURN_WAIT_MAX_NS:
            raise Violation(f"node {self.number} has waited for its turn since {self._since}")
        running = [node.number for node in self.network.nodes if node.engine.turns.phase is TurnPhase.RUNNING]
        if len(running) > 1 and not self.losses.gone:
            raise Violation(f"nodes {running} have the turn at the same time")
        super().collect()


class TurnsCluster(SimulatedCluster):
    """A cluster of `TurnsNode`."""

    def unfinished(self, node: SimulatedNode) -> Iterator[tuple[int, str]]:
        """Yield everything that is still in progress on a node."""
        yield from super().unfinished(node)
        turns = node.engine.turns
        if turns.arbiter.queue or turns.phase is not TurnPhase.OFF:
            yield 0, f"turns: {turns.phase.name}, queue {turns.arbiter.queue}"


TURNS_PARTS = Parts(node=TurnsNode, shape=CalmShape)
