"""Mutants of eviction under release consistency."""

from __future__ import annotations

import numpy as np

from dsm.protocol.coherence.page_table.states import State
from dsm.protocol.coherence.release.acquirer import Acquirer
from dsm.protocol.coherence.release.base import ReleaseBase
from dsm.protocol.coherence.release.eviction import ReleaseEvictor
from dsm.protocol.coherence.release.flushes import Flushes
from dsm.protocol.coherence.release.region import ReleaseRegion
from dsm.protocol.coherence.release.runs import NO_PAGES
from dsm.protocol.coherence.release.writer import Writer
from simulator.mutants import Mutants
from simulator.mutants.release import Crowded, HomeCrashes, Locking, Pinned, Rehoming
from simulator.release.cluster import SlowSteps

mutant = Mutants()

# -- rule 65: a release covers the evictions that it overlaps ----------------------------------------------


@mutant(65, breaks=Writer.end_round, style=Crowded, timing=SlowSteps)
def notice_one_interval_late(end_round, writer):
    """Pages that are evicted during a round are named only in the next interval."""
    late, writer._changed = writer._changed, []
    runs = end_round(writer)
    writer._changed = late
    return runs


@mutant(65, breaks=ReleaseRegion.is_busy, style=Locking)
def eviction_overtaken(is_busy, region):
    """A release or acquire does not wait for pages that are being evicted."""
    return region.writer.is_busy if region.acquirer._evicting.any() else is_busy(region)


# -- rule 66: evict only idle pages ------------------------------------------------------------------------


@mutant(66, breaks=Flushes.unstored, style=Rehoming)
def evicted_before_stored(unstored, flushes):
    """A copy is evicted while its diff is in flight, so the next fetch can overtake the diff."""
    return []


@mutant(66, breaks=ReleaseEvictor._needed, style=Pinned)
def pinned_page_evicted(needed, evictor):
    """Eviction ignores pins."""
    return []


# -- rule 67: never evict the last copy of a write ---------------------------------------------------------


@mutant(67, breaks=Acquirer.evict)
def evicted_unflushed(evict, acquirer, pages):
    """A dirty copy is evicted without a diff."""
    evict(acquirer, pages)
    if len(pages):
        acquirer.lowering[max(acquirer.lowering)] = pages, NO_PAGES


@mutant(67, breaks=ReleaseEvictor.revoke)
def master_copy_evicted(revoke, evictor, pages):
    """A home evicts its clean pages like any other copy."""
    evictor._acquirer.evict(pages[evictor.region.table.states[pages] == State.SHARED])
    return revoke(evictor, evictor.dirty(pages))


@mutant(67, breaks=ReleaseBase.orphaned, faults=HomeCrashes)
def orphan_evicted(orphaned, region, pages):
    """A copy is evicted although its home is dead."""
    return np.zeros(len(pages), np.bool_)
