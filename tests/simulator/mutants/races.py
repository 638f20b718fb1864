"""Mutants of the race check."""

from __future__ import annotations

from dsm.protocol.coherence.release.base import ReleaseBase
from dsm.protocol.coherence.release.fence import Fence
from simulator.mutants import Mutants
from simulator.release.exchanges import EXCHANGING
from simulator.release.frames import TwinningNode
from simulator.release.races import CheckedNode

mutant = Mutants()

# -- rule 93: record each change in its own interval -------------------------------------------------------


@mutant(93, breaks=ReleaseBase.twins_all_pages)
def private_pages_unchecked(twins_all_pages, region):
    """A home writes to its untouched pages without twins."""
    return region.replica is not None


@mutant(93, breaks=CheckedNode.before_acquire)
def write_recorded_after_acquire(before_acquire, node, call):
    """A write gets the vector time of a later acquire."""


@mutant(93, breaks=CheckedNode.store_bytes)
def overwritten_write_forgotten(store_bytes, node, effect, changes):
    """Another node's diff erases an unflushed write."""
    TwinningNode.store_bytes(node, effect, changes)


@mutant(93, breaks=(CheckedNode, "awaits_unlocks"))
def write_joins_earlier_unlock(awaits_unlocks):
    """A thread continues after an unlock, so its next writes become part of that release."""
    return False


# -- rule 94: publish an interval after checkers get its changes -------------------------------------------


@mutant(94, breaks=Fence.await_checkers)
def checker_not_awaited(await_checkers, fence, is_waiting):
    """A release ends while its changes are in flight, so later writes can overtake them."""


@mutant(94, breaks=Fence.note_changes, **EXCHANGING)
def exchange_closes_no_interval(note_changes, fence):
    """A release without write notices does not advance the node's vector time."""
