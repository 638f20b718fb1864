"""Installs the memory limit, and the eviction that enforces it."""

from dsm.manager.core import Core
from dsm.manager.eviction.memory_limit import MemoryWatch
from dsm.manager.eviction.registered_frames import RegisteredFrames
from dsm.manager.eviction.residency import ResidencyDriver
from dsm.manager.pages.driver import PageDriver
from dsm.manager.pages.waiters import SLOT_BITS
from dsm.protocol.wire.header import Family


def install_eviction(core: Core, pages: PageDriver) -> tuple[ResidencyDriver, MemoryWatch]:
    """Keep the node within its share of the memory."""
    sessions, call_later = core.sessions, core.loop.call_later
    residency = ResidencyDriver(pages, core.settings, core.paths, call_later)
    core.loop.before_wait.insert(0, residency.renew_allowance)
    memory = MemoryWatch(residency.memory_limit, core.members, sessions.workers, call_later)
    memory.on_sample.subscribe(residency.evictor.sample)
    RegisteredFrames(core, pages, residency.evictor)
    offers = residency.evictor.offers
    core.inbox.families[Family.ROOM] = offers.receive
    core.peering.on_connected.subscribe(offers.link_opened)
    core.members.on_node_lost.subscribe(offers.node_lost)
    sessions.on_leaving.subscribe(lambda it: residency.withdraw(lambda w: w >> SLOT_BITS == it.worker))
    sessions.on_workers_changed.subscribe(memory.recount)
    return residency, memory
