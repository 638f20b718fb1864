"""Installs the mapped leases: this node's requests, and their table if the node becomes the coordinator."""

from collections.abc import Callable

from dsm.manager.arrays.regions import RegionRequests
from dsm.manager.coordinator.coordinator import Coordinator
from dsm.manager.coordinator.role import CoordinatorRole
from dsm.manager.core import Core
from dsm.manager.metadata.embedded import MetadataStore
from dsm.manager.pages.driver import PageDriver
from dsm.manager.peers.membership import Membership
from dsm.protocol.wire.monitoring.status import LeaseStatus
from dsm.services.manager.leases.coordinator import MappedLeases
from dsm.services.manager.leases.requests import LeaseRequests
from dsm.services.protocol.leases.lease_token import show_id


def install_leases(
    core: Core, role: CoordinatorRole, pages: PageDriver, regions: RegionRequests
) -> Callable[[], list[LeaseStatus]]:
    """Answer requests about leases.  The result lists them if this node is the coordinator."""
    requests = LeaseRequests(core, pages, regions)
    pages.events.on_ending.subscribe(requests.region_ends)
    core.sessions.on_gone.subscribe(lambda session: requests.remove_worker(session.worker))
    leases: MappedLeases | None = None

    def coordinate(coordinator: Coordinator, store: MetadataStore) -> None:
        nonlocal leases
        leases = coordinate_leases(coordinator, store, core.members, core.settings.lease_bytes)

    def describe() -> list[LeaseStatus]:
        rows = sorted(leases.rows() if leases else (), key=lambda row: row.remaining_ns)
        return [
            LeaseStatus(show_id(row.id), row.region, row.nbytes, row.remaining_ns / 1e9, row.node, row.heap)
            for row in rows
        ]

    role.on_taken.subscribe(coordinate)
    return describe


def coordinate_leases(
    coordinator: Coordinator, store: MetadataStore, members: Membership, max_bytes: int | None
) -> MappedLeases:
    """Let a new coordinator answer questions about leases.  A successor keeps the founder's `max_bytes`."""
    [max_bytes] = store.records("lease-limit", dict[int, tuple[int | None]]).setdefault(0, (max_bytes,))
    leases = MappedLeases(coordinator.regions, max_bytes, coordinator.largest_region, members.clock_ns)
    if members.etcd:
        leases.keep_in(store)
    coordinator.add_questions(leases.handlers)
    coordinator.on_region_destroyed.subscribe(leases.region_gone)
    coordinator.on_workers_gone.subscribe(leases.remove_workers)
    return leases
