"""Installs the workers' requests about regions, files, rows and ranges of pages."""

from dsm.manager.arrays.files import FileRequests
from dsm.manager.arrays.pins import RangeCalls
from dsm.manager.arrays.regions import RegionRequests
from dsm.manager.arrays.retirement import RetirementDriver
from dsm.manager.arrays.rows import RowDriver
from dsm.manager.core import Core
from dsm.manager.eviction.residency import ResidencyDriver
from dsm.manager.pages.driver import PageDriver
from dsm.manager.pages.release import ReleaseDriver
from dsm.manager.workers.job import Job
from dsm.protocol.coherence.rows.service import RowService

#: How often to check whether the last batch of a dead worker has ended.
_RECHECK_S = 0.005


def install_arrays(
    core: Core, job: Job, pages: PageDriver, release: ReleaseDriver, residency: ResidencyDriver
) -> tuple[RegionRequests, RangeCalls, RowService]:
    """Answer the requests, and return the parts that other features use."""
    sessions, members = core.sessions, core.members
    retirement = RetirementDriver(core, pages)
    regions = RegionRequests(core, pages, retirement)
    FileRequests(core, pages)

    pins = RangeCalls(pages, residency)
    for event in (job.on_finished, sessions.on_gone):
        event.subscribe(lambda session: pins.remove_worker(session.worker))

    rows = RowDriver(core, pages, release, residency)

    def finish_rows(worker: int) -> float:
        """Delay the report of a worker's death until its batch has ended (ordering rules 73 and 74)."""
        if rows.abandon(worker):
            return 0
        pages.remove_worker(worker)  # the batch must not wait for the worker's acknowledgements or pins
        pins.remove_worker(worker)
        return _RECHECK_S

    pages.events.on_ending.subscribe(rows.service.requester.forget_guesses)
    members.on_node_lost.subscribe(rows.service.requester.node_lost)
    sessions.removal_delays.append(finish_rows)
    retirement.delays.append(rows.service.requester.has_late_additions)  # they could reach a reused bin
    core.on_tick.subscribe(rows.service.age)
    return regions, pins, rows.service
