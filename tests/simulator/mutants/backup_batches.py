"""Deliberate bugs in backup batches and in the recovery from them."""

from dsm.protocol.coherence.bounded import BoundedRegion
from dsm.protocol.coherence.fence import Fence
from dsm.protocol.coherence.sequential.region import SequentialRegion
from dsm.protocol.replication.pages.backup_store import BackupStores
from dsm.protocol.replication.pages.batches import Batcher
from dsm.protocol.replication.pages.region import BackedUpBoundedRegion, BackedUpRegion
from dsm.protocol.replication.pages.service import BackupBatchService
from dsm.protocol.wire.page_backups import EndBackupBatch
from simulator.backup_batches import CrashesInBackupBatches, FaultsAndReleases, OnlyNodeZeroSurvives
from simulator.mutants import Mutants

mutant = Mutants()
bounded_mutant = Mutants()


@mutant(27, breaks=BackedUpRegion.revoked, faults=FaultsAndReleases)
def sent_before_saved(revoked, region, revocation):
    """A dirty page leaves its owner without a backup batch."""
    SequentialRegion.revoked(region, revocation)
    region._on_lowered()


@bounded_mutant(27, breaks=BackedUpBoundedRegion._send_copy, faults=OnlyNodeZeroSurvives)
def copied_before_saved(send_copy, region, data, node):
    """A reader gets a copy of a dirty page without a backup batch."""
    BoundedRegion._send_copy(region, data, node)


@mutant(27, breaks=Fence.release, faults=FaultsAndReleases)
def released_before_saved(release, fence, ticket, now):
    """A release makes no backup batch."""
    fence.backup_batch = None
    release(fence, ticket, now)


@mutant(28, breaks=BackupStores.take_over, faults=CrashesInBackupBatches)
def half_a_backup_batch(take_over, backup_stores, company):
    """A new leader keeps the parts of an unfinished backup batch."""
    backup_stores.change(company, EndBackupBatch(1 << 40))


@mutant(28, breaks=Batcher._protect, faults=FaultsAndReleases)
def pinned_page_counts_as_clean(protect, batcher, region, pages):
    """Later backup batches omit a page that a pin has kept writable."""
    protect(batcher, region, pages)
    batcher.dirty.pop(region, None)


mutant.in_c(
    "clock-stays-behind", "A node ignores the timestamps of the pages that it receives", (29,),
    "protocol->clock = dsm_max(protocol->clock, pages->value);", ";",
    faults=FaultsAndReleases,
)  # fmt: skip


@mutant(29, breaks=BackedUpRegion._lose, faults=OnlyNodeZeroSurvives)
def older_backup_batch_is_served(lose, region, company):
    """After the loss of a company, its pages are restored from other companies."""


@mutant(30, breaks=BackupBatchService.is_stale, faults=FaultsAndReleases)
def stale_message_is_handled(is_stale, service, sender, region):
    """Messages from before a recovery are handled after it."""
    return False
