"""Mutants of the race check."""

from __future__ import annotations

from unittest import mock

from dsm.protocol.coherence.release.base import ReleaseBase
from dsm.protocol.coherence.release.fence import Fence
from dsm.protocol.coherence.remote_access import RemoteAccess
from simulator.mutants import Mutants
from simulator.release.frames import TwinningNode
from simulator.release.races import CheckedNode

mutant, remote_mutant = Mutants(), Mutants()

# -- rule 87: record each change in its own interval -------------------------------------------------------


@mutant(87, breaks=ReleaseBase.twins_all_pages)
def private_pages_unchecked(twins_all_pages, region):
    """A home writes to its untouched pages without twins."""
    return region.replica is not None


@mutant(87, breaks=CheckedNode.before_acquire)
def write_recorded_after_acquire(before_acquire, node, call):
    """A write gets the vector time of a later acquire."""


@mutant(87, breaks=CheckedNode.store_bytes)
def overwritten_write_forgotten(store_bytes, node, effect, changes):
    """Another node's diff erases an unflushed write."""
    TwinningNode.store_bytes(node, effect, changes)


@mutant(87, breaks=(CheckedNode, "awaits_unlocks"))
def write_joins_earlier_unlock(awaits_unlocks):
    """A thread continues after an unlock, so its next writes become part of that release."""
    return False


# -- rule 88: publish an interval after checkers get its changes -------------------------------------------


@mutant(88, breaks=Fence.await_checkers)
def checker_not_awaited(await_checkers, fence, is_waiting):
    """A release ends while its changes are in flight, so later writes can overtake them."""


@remote_mutant(88, breaks=Fence.note_changes)
def no_interval_without_notices(note_changes, fence):
    """A release without write notices does not advance the node's vector time."""


# -- remote access ---------------------------------------------------------------------------------------


@remote_mutant(84, breaks=RemoteAccess._owned)
def copies_ignored(owned, access, region, *arguments):
    """A home serves rows of a page that other nodes have copied."""
    with mock.patch.object(region.table.copysets, "words", region.table.copysets.words * 0):
        return owned(access, region, *arguments)


@remote_mutant(84, breaks=RemoteAccess._owned)
def stored_beside_twin(owned, access, region, offsets, size, is_store):
    """A home stores rows in a page that has a twin."""
    return owned(access, region, offsets, size, False)


@remote_mutant(87, breaks=RemoteAccess._note_served)
def remote_store_unrecorded(note_served, access, call, served):
    """A node does not record the rows that it has stored remotely."""
    call.served[served] = True
