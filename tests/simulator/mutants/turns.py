"""Deliberate bugs in the turns of thrashing nodes."""

from __future__ import annotations

from dsm.protocol.coherence.sequential.region import SequentialRegion
from dsm.protocol.coherence.sequential.turns import TurnArbiter, TurnPhase, Turns
from simulator.failures import AlwaysFaults
from simulator.mutants import Mutants

mutant = Mutants()


@mutant(67, breaks=SequentialRegion.set_paused)
def paused_faults_forgotten(set_paused, region, is_paused):
    """The faults that have waited for the turn never request their pages."""
    region.native.is_paused = is_paused


@mutant(67, breaks=Turns.stop)
def pause_never_ends(stop, turns):
    """A node stays paused after its deadline."""
    if turns.phase is TurnPhase.PAUSED:
        turns.deadline = None
    else:
        stop(turns)


@mutant(67, breaks=Turns.node_lost, faults=AlwaysFaults)
def dead_node_keeps_turn(node_lost, turns, node):
    """The arbiter keeps a dead node in its queue."""
    turns.stop()


@mutant(67, breaks=TurnArbiter.add)
def turn_granted_twice(add, arbiter, node, request):
    """The arbiter grants the turn although another node has it."""
    arbiter.queue.clear()
    add(arbiter, node, request)
