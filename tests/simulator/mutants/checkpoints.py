"""Deliberate bugs in checkpoints and in the recovery from them."""

from dsm.checkpoints.archive import Archives
from dsm.checkpoints.bounded import CheckpointedBoundedHolder
from dsm.checkpoints.region import CheckpointedRegion
from dsm.checkpoints.roles import CheckpointedHolder, CheckpointedRequester
from dsm.checkpoints.rounds import Checkpointer
from dsm.checkpoints.service import CheckpointService
from dsm.coherence.bounded import BoundedHolder
from dsm.coherence.release.fence import Fence
from dsm.coherence.serving import Holder
from dsm.wire.checkpoints import EndCheckpoint
from simulator.checkpoints import CrashesInCheckpoints, FaultsAndReleases, OnlyNodeZeroSurvives
from simulator.mutants import Mutants

mutant = Mutants()
bounded_mutant = Mutants()


@mutant(36, breaks=CheckpointedHolder.lowered, faults=FaultsAndReleases)
def sent_before_saved(lowered, holder, token):
    """A dirty page leaves its owner without a checkpoint."""
    Holder.lowered(holder, token)


@bounded_mutant(36, breaks=CheckpointedBoundedHolder._send_copy, faults=OnlyNodeZeroSurvives)
def copied_before_saved(send_copy, holder, data):
    """A reader gets a copy of a dirty page without a checkpoint."""
    BoundedHolder._send_copy(holder, data)


@mutant(36, breaks=Fence.release, faults=FaultsAndReleases)
def released_before_saved(release, fence, ticket, now):
    """A release makes no checkpoint."""
    fence.checkpoint = None
    release(fence, ticket, now)


@mutant(37, breaks=Archives.take_over, faults=CrashesInCheckpoints)
def half_a_checkpoint(take_over, archives, company):
    """A new leader keeps the parts of an unfinished checkpoint."""
    archives.change(company, EndCheckpoint(1 << 40))


@mutant(37, breaks=Checkpointer._protect, faults=FaultsAndReleases)
def pinned_page_counts_as_clean(protect, checkpointer, region, pages):
    """Later checkpoints omit a page that a pin has kept writable."""
    protect(checkpointer, region, pages)
    checkpointer.dirty.pop(region, None)


@mutant(38, breaks=CheckpointedRequester._advance_clock, faults=FaultsAndReleases)
def clock_stays_behind(advance_clock, requester, message):
    """A node ignores the stamps of the pages that it receives."""


@mutant(38, breaks=CheckpointedRegion._lose, faults=OnlyNodeZeroSurvives)
def older_checkpoint_is_served(lose, region, company):
    """After the loss of a company, its pages are restored from other companies."""


@mutant(39, breaks=CheckpointService.is_stale, faults=FaultsAndReleases)
def stale_message_is_handled(is_stale, service, sender, region):
    """Messages from before a recovery are handled after it."""
    return False
