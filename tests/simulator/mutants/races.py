"""Mutants of the race check."""

from __future__ import annotations

from unittest import mock

from dsm.protocol.coherence.release.fence import Fence
from dsm.protocol.coherence.rows.base import LOAD
from dsm.protocol.coherence.rows.service import RowService
from dsm.protocol.coherence.rows.serving import RowServer
from simulator.mutants import Mutants
from simulator.release.frames import TwinningNode
from simulator.release.races import CheckedNode

mutant, remote_mutant = Mutants(), Mutants()

# -- rule 87: record each change in its own interval -------------------------------------------------------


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


# -- rule 77: publish an interval after checkers get its changes -------------------------------------------


@mutant(77, breaks=Fence.await_checkers)
def checker_not_awaited(await_checkers, fence, is_waiting):
    """A release ends while its changes are in flight, so later writes can overtake them."""


@remote_mutant(77, breaks=Fence.note_changes)
def no_interval_without_notices(note_changes, fence):
    """A release without write notices does not advance the node's vector time."""


# -- remote access ---------------------------------------------------------------------------------------


@remote_mutant(84, breaks=RowServer._permitted)
def copies_ignored(permitted, server, region, batch, pages):
    """A home serves rows of a page that other nodes have copied."""
    with mock.patch.object(region.table.copysets, "words", region.table.copysets.words * 0):
        return permitted(server, region, batch, pages)


@remote_mutant(84, breaks=RowServer._permitted)
def stored_beside_twin(permitted, server, region, batch, pages):
    """A home stores rows in a page that has a twin."""
    with mock.patch.object(batch, "operation", LOAD):
        return permitted(server, region, batch, pages)


@remote_mutant(87, breaks=RowService._record)
def remote_store_unrecorded(record, service, batch):
    """A node does not record the rows that it has stored remotely."""
