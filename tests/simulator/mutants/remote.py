"""Deliberate bugs in remote access."""

from __future__ import annotations

from unittest import mock

from dsm.errors import Status
from dsm.protocol.coherence.remote_access import RemoteAccess
from simulator.failures import AlwaysFaults
from simulator.mutants import Mutants

mutant = Mutants()


@mutant(84, breaks=RemoteAccess._owned)
def copy_served(owned, access, region, offsets, size, is_store):
    """A node stores rows in a read-only copy."""
    return owned(access, region, offsets, size, False)


@mutant(84, breaks=RemoteAccess._owned)
def second_page_ignored(owned, access, region, offsets, size, is_store):
    """A node checks only the first page of a row."""
    return owned(access, region, offsets, 1, is_store)


@mutant(84, breaks=RemoteAccess._owned)
def pinned_row_served(owned, access, region, offsets, size, is_store):
    """A node serves rows from a pinned page."""
    with mock.patch.object(region, "pins", []):
        return owned(access, region, offsets, size, is_store)


@mutant(85, breaks=RemoteAccess._deadline)
def store_never_expires(deadline, access, node, now):
    """A store has no deadline."""
    return 1 << 62


@mutant(85, breaks=RemoteAccess.abandon)
def death_reported_early(abandon, access, owns):
    """A node reports the death of a worker whose store is still in flight."""
    abandon(access, owns)
    return 0


@mutant(85, breaks=RemoteAccess.age, faults=AlwaysFaults)
def timeout_before_expiry(age, access, now):
    """A thread times out while its store can still take effect."""
    age(access, 1 << 62)


@mutant(85, breaks=RemoteAccess._end, faults=AlwaysFaults)
def unanswered_store_repeated(end, access, call, status, node):
    """A thread stores its rows again if it does not know whether their owner has done so."""
    end(access, call, Status.OK, node)
