"""Installs this node's pools of the shared heaps."""

from __future__ import annotations

from dsm.manager.arrays.regions import RegionRequests
from dsm.manager.core import Core
from dsm.manager.eviction.residency import ResidencyDriver
from dsm.manager.heaps.eager import Backing
from dsm.manager.heaps.requests import HeapRequests
from dsm.manager.pages.driver import PageDriver


def install_heaps(
    core: Core, pages: PageDriver, residency: ResidencyDriver, regions: RegionRequests
) -> HeapRequests:
    """Answer requests about heaps, and take back the cached blocks of departed workers."""
    sessions, frames, call_later = core.sessions, pages.frames, core.loop.call_later
    backing = Backing(frames, pages.claim, call_later, residency.may_lock)
    heaps = HeapRequests(
        sessions, core.members, call_later, core.coordinator, frames, pages.replicator, backing
    )
    regions.preparers["block"] = heaps.block_created
    sessions.on_leaving.subscribe(heaps.remove_worker)
    return heaps
