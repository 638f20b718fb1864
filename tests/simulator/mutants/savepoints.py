"""Deliberate bugs in savepoints and in the recovery from them."""

from dsm.protocol.coherence.bounded import BoundedHolder
from dsm.protocol.coherence.release.fence import Fence
from dsm.protocol.coherence.sequential.serving import Holder
from dsm.protocol.replication.pages.backup_store import Archives
from dsm.protocol.replication.pages.batches import Savepointer
from dsm.protocol.replication.pages.bounded import SavepointedBoundedHolder
from dsm.protocol.replication.pages.region import SavepointedRegion
from dsm.protocol.replication.pages.roles import SavepointedHolder, SavepointedRequester
from dsm.protocol.replication.pages.service import SavepointService
from dsm.protocol.wire.page_backups import EndSavepoint
from simulator.mutants import Mutants
from simulator.savepoints import CrashesInSavepoints, FaultsAndReleases, OnlyNodeZeroSurvives

mutant = Mutants()
bounded_mutant = Mutants()


@mutant(36, breaks=SavepointedHolder.lowered, faults=FaultsAndReleases)
def sent_before_saved(lowered, holder, token):
    """A dirty page leaves its owner without a savepoint."""
    Holder.lowered(holder, token)


@bounded_mutant(36, breaks=SavepointedBoundedHolder._send_copy, faults=OnlyNodeZeroSurvives)
def copied_before_saved(send_copy, holder, data):
    """A reader gets a copy of a dirty page without a savepoint."""
    BoundedHolder._send_copy(holder, data)


@mutant(36, breaks=Fence.release, faults=FaultsAndReleases)
def released_before_saved(release, fence, ticket, now):
    """A release makes no savepoint."""
    fence.savepoint = None
    release(fence, ticket, now)


@mutant(37, breaks=Archives.take_over, faults=CrashesInSavepoints)
def half_a_savepoint(take_over, archives, company):
    """A new leader keeps the parts of an unfinished savepoint."""
    archives.change(company, EndSavepoint(1 << 40))


@mutant(37, breaks=Savepointer._protect, faults=FaultsAndReleases)
def pinned_page_counts_as_clean(protect, savepointer, region, pages):
    """Later savepoints omit a page that a pin has kept writable."""
    protect(savepointer, region, pages)
    savepointer.dirty.pop(region, None)


@mutant(38, breaks=SavepointedRequester._advance_clock, faults=FaultsAndReleases)
def clock_stays_behind(advance_clock, requester, message):
    """A node ignores the stamps of the pages that it receives."""


@mutant(38, breaks=SavepointedRegion._lose, faults=OnlyNodeZeroSurvives)
def older_savepoint_is_served(lose, region, company):
    """After the loss of a company, its pages are restored from other companies."""


@mutant(39, breaks=SavepointService.is_stale, faults=FaultsAndReleases)
def stale_message_is_handled(is_stale, service, sender, region):
    """Messages from before a recovery are handled after it."""
    return False
