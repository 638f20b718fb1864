"""Installs the workers' requests about regions, leases, files and ranges of pages."""

from __future__ import annotations

import time

from dsm.manager.arrays.files import FileRequests
from dsm.manager.arrays.leases import LeaseRequests
from dsm.manager.arrays.pins import RangeCalls
from dsm.manager.arrays.regions import RegionRequests
from dsm.manager.arrays.remote_access import RemoteDriver
from dsm.manager.core import Core
from dsm.manager.eviction.residency import ResidencyDriver
from dsm.manager.pages.driver import PageDriver
from dsm.manager.workers.job import Job
from dsm.protocol.coherence.remote_access import RemoteAccess


def install_arrays(
    core: Core, job: Job, pages: PageDriver, residency: ResidencyDriver
) -> tuple[RegionRequests, RangeCalls, RemoteAccess]:
    """Answer the requests, and return the parts that other features use."""
    sessions, members = core.sessions, core.members
    regions = RegionRequests(core, pages)
    FileRequests(core, pages)

    leases = LeaseRequests(core, pages, regions)
    pages.events.on_ending.subscribe(leases.region_ends)
    sessions.on_gone.subscribe(lambda session: leases.remove_worker(session.worker))

    pins = RangeCalls(pages, residency)
    for event in (job.on_finished, sessions.on_gone):
        event.subscribe(lambda session: pins.remove_worker(session.worker))

    remote = RemoteDriver(core, pages, residency.memory_limit)
    pages.events.on_ending.subscribe(remote.access.drop_region)
    members.on_node_lost.subscribe(remote.access.node_lost)
    sessions.removal_delays.append(remote.abandon)
    core.on_tick.subscribe(lambda: remote.access.age(time.monotonic_ns()))
    return regions, pins, remote.access
