"""Deliberate bugs in `take`, `add_at` and remote access."""

from __future__ import annotations

from unittest import mock

from dsm.base.limits import ADDRESS_LOW
from dsm.base.types import RegionInfo, RegionOptions
from dsm.protocol.coherence.bounded import BoundedRegion
from dsm.protocol.coherence.rows.base import LOAD
from dsm.protocol.coherence.rows.requester import RowRequester
from dsm.protocol.coherence.rows.service import RowService
from dsm.protocol.coherence.rows.serving import RowServer
from dsm.protocol.coherence.sequential.waits import SequentialWaits
from simulator.bounded import BoundedShape
from simulator.bounded import bounded as bounded_region
from simulator.failures import AlwaysFaults
from simulator.mutants import Mutants

#: By the model to which the callers are added.
BY_MODEL = {name: Mutants() for name in ("sequential", "backup_batches", "release", "bounded")}
sequential, backup_batches, release, bounded = BY_MODEL.values()


class HotPages(BoundedShape):
    """Four nodes that share two pages."""

    @classmethod
    def draw(cls, random):
        """Draw a shape."""
        region = RegionInfo(1, RegionOptions(nbytes=8192), ADDRESS_LOW, (0, 1, 2, 3))
        return cls(4, 2, 1, [bounded_region(random, region)])


@release(52, breaks=RowServer._permitted)
def added_to_a_copy(permitted, server, region, batch, pages):
    """A writer that is not the owner adds to its copy."""
    return region.writable(pages) | permitted(server, region, batch, pages)


@backup_batches(52, breaks=RowRequester.node_lost, faults=AlwaysFaults)
def unanswered_addition_repeated(node_lost, requester, node):
    """A node sends an addition again if it does not know whether a dead owner has done it."""
    for asked in requester.asked.values():
        asked.may_write = False
    node_lost(requester, node)


@bounded(52, breaks=SequentialWaits._skip, shape=HotPages)
def expired_copy_counts_as_writable(skip, waits, pages):
    """A prefetch for writing ends when an expired copy of its page arrives."""
    for wait in waits.active:
        if not wait.pin and pages.page <= wait.cursor < pages.page + pages.count:
            wait.cursor = min(pages.page + pages.count, wait.end)


@release(74, breaks=RowServer._release)
def sum_not_released(release, server, batch, then):
    """An owner answers before its subscribers have the sums."""


@bounded(74, breaks=BoundedRegion.expire_now)
def copy_outlives_call(expire_now, region, pages, then):
    """A caller keeps its copies until they expire."""
    then()


@bounded(74, breaks=BoundedRegion.reads_of, shape=HotPages)
def copy_in_flight_ignored(reads_of, region, pages):
    """A copy from before a call arrives after it."""
    return set()


# -- remote access -----------------------------------------------------------------------------------------


@sequential(72, breaks=RowServer._permitted)
def copy_served(permitted, server, region, batch, pages):
    """A node stores rows in a read-only copy."""
    with mock.patch.object(batch, "operation", LOAD if batch.operation.may_decline else batch.operation):
        return permitted(server, region, batch, pages)


@sequential(72, breaks=RowServer._blocked)
def pinned_row_served(blocked, server, region, batch, pages):
    """A node serves remote access from a pinned page."""
    return not batch.operation.may_decline and blocked(server, region, batch, pages)


@sequential(73, breaks=RowRequester._deadline)
def store_never_expires(deadline, requester, batch, node):
    """A store has no deadline."""
    deadline(requester, batch, node)
    return 1 << 62


@sequential(73, breaks=RowRequester._deadline)
def cancelled_store_repeated(deadline, requester, batch, node):
    """A store gets a new deadline after its thread has stopped waiting."""
    with mock.patch.object(requester._backend, "is_cancelled", return_value=False):
        return deadline(requester, batch, node)


@sequential(73, breaks=RowService.abandon)
def death_reported_early(abandon, service, batch):
    """A node reports the death of a worker whose store is still in flight."""
    batch.expires = 0
    abandon(service, batch)


@sequential(73, breaks=RowService.age, faults=AlwaysFaults)
def timeout_before_expiry(age, service):
    """A thread times out while its store can still take effect."""
    with mock.patch.object(service, "_has_expired", return_value=True):
        age(service)


@sequential(73, breaks=RowRequester.node_lost, faults=AlwaysFaults)
def unanswered_store_repeated(node_lost, requester, node):
    """A node stores rows again if it does not know whether a dead owner has done so."""
    for asked in requester.asked.values():
        asked.may_write &= asked.round.batch.operation.adds
    node_lost(requester, node)
