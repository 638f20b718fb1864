"""The parts of a manager that its reports describe."""

from __future__ import annotations

from typing import NamedTuple

from dsm.manager.arrays.pins import RangeCalls
from dsm.manager.coordinator.role import CoordinatorRole
from dsm.manager.core import Core
from dsm.manager.eviction.residency import ResidencyDriver
from dsm.manager.heaps.requests import HeapRequests
from dsm.manager.pages.driver import PageDriver
from dsm.manager.pages.incoming import IncomingPages
from dsm.manager.profile.profiler import NodeProfiler
from dsm.manager.store.driver import StoreDriver
from dsm.manager.sync.router import Sync
from dsm.protocol.coherence.rows.service import RowService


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
    heaps: HeapRequests
    #: None if the store cannot run on this node.
    store: StoreDriver | None
    profiler: NodeProfiler
    #: Ranks of the job; 0 without a launcher.
    ranks: int
