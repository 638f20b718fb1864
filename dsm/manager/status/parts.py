"""The parts of a manager that its reports describe."""

from collections.abc import Callable
from typing import NamedTuple

from dsm.base.types import HeapRecord
from dsm.manager.arrays.pins import RangeCalls
from dsm.manager.coordinator.role import CoordinatorRole
from dsm.manager.core import Core
from dsm.manager.eviction.residency import ResidencyDriver
from dsm.manager.pages.driver import PageDriver
from dsm.manager.pages.incoming import IncomingPages
from dsm.manager.profile.profiler import NodeProfiler
from dsm.manager.sync.router import Sync
from dsm.protocol.coherence.rows.service import RowService
from dsm.protocol.wire.memory.heaps import PoolCount
from dsm.protocol.wire.monitoring.status import LeaseStatus, StoreStatus


class ServiceReports(NamedTuple):
    """The functions that describe this node's share of the services."""

    leases: Callable[[], list[LeaseStatus]]
    pools: Callable[[], list[tuple[HeapRecord, PoolCount]]]
    #: None if the store cannot run on this node.
    store: Callable[[], StoreStatus] | None


class Parts(NamedTuple):
    """Reports read these parts, and keep no copy of their state."""

    core: Core
    role: CoordinatorRole
    pages: PageDriver
    incoming: IncomingPages
    residency: ResidencyDriver
    pins: RangeCalls
    rows: RowService
    sync: Sync
    services: ServiceReports
    profiler: NodeProfiler
    #: Ranks of the job; 0 without a launcher.
    ranks: int
