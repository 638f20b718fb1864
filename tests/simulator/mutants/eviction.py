"""Deliberate bugs in the eviction of `sequential` and `bounded` copies."""

import numpy as np
from msgspec.structs import replace

from dsm.protocol.coherence.bounded import BoundedEvictor
from dsm.protocol.coherence.messages import Discard, Kind
from dsm.protocol.coherence.sequential.eviction import CopyEvictor, CopyRemovals
from simulator.eviction import AlwaysEvictions, CrashesOfKeepers
from simulator.mutants import backup_batches, bounded
from simulator.mutants.sequential import mutant


@mutant(53, breaks=CopyEvictor.keeper_named, evictions=AlwaysEvictions)
def last_copy_evicted(keeper_named, evictor, message):
    """A node drops its copies although the directory has named it as their keeper."""
    if message.node == evictor.region.node and evictor._are_still_idle(message, [(message.page, 1)]):
        evictor._lower(evictor.requests[message.request].ticket, [(message.page, 1)], None)
    keeper_named(evictor, message)


@mutant(53, breaks=CopyEvictor._is_irreplaceable, evictions=CrashesOfKeepers)
def dead_keeper_trusted(is_irreplaceable, evictor, keeper):
    """A node drops its copies after it has learned of their keeper's death."""
    return False


@backup_batches.mutant(53, breaks=CopyEvictor._has_directory, evictions=CrashesOfKeepers)
def evicted_during_recovery(has_directory, evictor, page):
    """An eviction continues while the directory is being rebuilt."""
    return evictor.region.placement.directory(page) not in evictor.region.engine.dead


@mutant(54, breaks=CopyRemovals.answered, evictions=AlwaysEvictions)
def copyset_trusted(answered, removals, message):
    """A copy that is still in flight counts as present."""
    if message.page in removals.busy and message.node != removals.busy[message.page].probe.node:
        message = replace(message, kind=int(Kind.PRESENT))
    answered(removals, message)


@mutant(55, breaks=CopyEvictor.idle, evictions=AlwaysEvictions)
def pinned_copy_evicted(idle, evictor, page, count):
    """An eviction ignores pins and hold times."""
    return np.ones(count, np.bool_)


@mutant(55, breaks=CopyEvictor._are_still_idle, evictions=AlwaysEvictions)
def idle_checked_once(are_still_idle, evictor, message, runs):
    """A node drops copies that it has needed since it proposed them."""
    return True


@bounded.mutant(55, breaks=BoundedEvictor._begin, evictions=AlwaysEvictions)
def freed_while_mapped(begin, evictor, page, count, ticket):
    """A copy is freed without waiting for the workers to unmap it."""
    begin(evictor, page, count, ticket)
    for _, runs, _ in evictor.lowering.values():
        evictor.region.effects.extend(Discard(evictor.region.number, *run) for run in runs)
