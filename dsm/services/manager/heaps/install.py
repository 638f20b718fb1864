"""Installs this node's pools of the shared heaps."""

from dsm.manager.arrays.regions import RegionRequests
from dsm.manager.core import Core
from dsm.manager.eviction.residency import ResidencyDriver
from dsm.manager.pages.driver import PageDriver
from dsm.services.manager.heaps.eager import Backing
from dsm.services.manager.heaps.requests import HeapRequests


def install_heaps(
    core: Core, pages: PageDriver, residency: ResidencyDriver, regions: RegionRequests
) -> HeapRequests:
    """Answer requests about heaps, and take back the cached blocks of departed workers."""
    backing = Backing(pages.frames, pages.claim, core.loop.call_later, residency.may_lock)
    heaps = HeapRequests(core, pages, backing)
    regions.preparers["block"] = heaps.block_created
    core.sessions.on_leaving.subscribe(heaps.remove_worker)
    return heaps
