"""Installs page coherence.  The loop and the links call the driver directly."""

from collections.abc import Callable

from dsm._native import table_memory
from dsm.base.types import RegionInfo
from dsm.manager.core import Core
from dsm.manager.pages.backups import connect_backup_batches
from dsm.manager.pages.blockers import Blockers
from dsm.manager.pages.driver import PageDriver
from dsm.manager.pages.incoming import IncomingPages
from dsm.manager.pages.release import ReleaseDriver
from dsm.manager.pages.tracing import TracedIncomingPages, TracedPageDriver
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.replication.replicator import Replicator
from dsm.protocol.wire.header import Family
from dsm.protocol.wire.membership import MetaKind


def install_pages(core: Core, replicator: Replicator) -> tuple[PageDriver, IncomingPages, ReleaseDriver]:
    """Serve faults and coherence messages, and keep the regions that the coordinator announces."""
    members, inbox = core.members, core.inbox
    sparse.use_memory(table_memory.allocate, table_memory.accessed)
    pages = (TracedPageDriver if core.is_tracing else PageDriver)(core, replicator)
    incoming = (TracedIncomingPages if core.is_tracing else IncomingPages)(pages)
    release = ReleaseDriver(pages)
    connect_backup_batches(pages)

    def add_region(region: RegionInfo, done: Callable[[], None]) -> None:
        pages.add_region(region)
        pages.events.on_fence_changed()
        done()

    def drop_region(number: int, done: Callable[[], None]) -> None:
        pages.events.on_ending(number)
        pages.drop_region(number, done)
        pages.events.on_fence_changed()

    core.loop.drive(pages.posted, pages.tick)
    inbox.families[Family.COHERENCE] = incoming.message
    inbox.families[Family.BACKUP_BATCHES] = lambda link, _, it: pages.backup_batches.receive(link.node, it)
    inbox.families[Family.UPDATES] = incoming.update_message
    inbox.pages, inbox.adopt, inbox.received = incoming.pages, incoming.adopt, incoming.received
    members.on_announcement(MetaKind.REGION_ADD, add_region)
    members.on_announcement(MetaKind.REGION_DROP, drop_region)
    members.on_epoch.subscribe(pages.set_epoch)
    members.on_epoch.subscribe(core.paths.set_epoch)
    members.on_epoch.subscribe(lambda _: pages.engine.set_nodes(members.nodes))
    members.on_link_lost.subscribe(incoming.link_lost)
    members.on_node_lost.subscribe(pages.node_lost)
    core.sessions.on_gone.subscribe(lambda session: pages.remove_worker(session.worker))
    core.on_tick.subscribe(pages.age)
    core.on_tick.subscribe(Blockers(core, pages.engine).ask)
    return pages, incoming, release
