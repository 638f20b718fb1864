"""Installs the requests with which users inspect and administer a node."""

from dsm.manager.eviction.memory_limit import MemoryWatch
from dsm.manager.status.administration import AdminRequests
from dsm.manager.status.ending import EndRequests
from dsm.manager.status.observation import ObservationRequests
from dsm.manager.status.page_table import PageTableRequests
from dsm.manager.status.parts import Parts
from dsm.manager.status.sharing_hints import SharingHints
from dsm.manager.status.snapshot import StatusRequests
from dsm.manager.status.statistics import StatisticsRequests


def install_status(parts: Parts, memory: MemoryWatch) -> AdminRequests:
    """Answer the requests.  The search for false sharing uses the timer of `memory`."""
    core, pages = parts.core, parts.pages
    statistics = StatisticsRequests(parts)
    core.sessions.on_leaving.subscribe(lambda session: statistics.remove_worker(session.worker))
    ObservationRequests(parts, StatusRequests(parts), statistics)
    EndRequests(core.sessions)
    PageTableRequests(core, pages.engine, pages.frames)
    memory.on_sample.subscribe(SharingHints(core, pages.engine, pages.frames).check)
    return AdminRequests(core, pages, parts.sync.ordering.release_now)
