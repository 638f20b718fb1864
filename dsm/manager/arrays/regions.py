"""Answers requests from workers to create, open, list and destroy regions.

This node forwards each request to the coordinator.  When a worker opens a region, the node then passes the
descriptors of the region's memory to the worker.
"""

import os
from collections.abc import Callable
from functools import partial

from dsm._native import lib
from dsm.base.types import RegionInfo
from dsm.errors import Status
from dsm.manager.arrays.retirement import RetirementDriver
from dsm.manager.core import Core
from dsm.manager.events import Event
from dsm.manager.pages.driver import PageDriver
from dsm.manager.storage.resources import shortage
from dsm.manager.workers.session import WorkerSession, relay
from dsm.protocol.wire import control
from dsm.protocol.wire import membership as meta


class RegionRequests:
    """Answers requests about regions."""

    def __init__(self, core: Core, pages: PageDriver, retirement: RetirementDriver) -> None:
        self._coordinator = core.coordinator
        self._pages = pages
        self._retirement = retirement
        #: Use of a region -> ``prepare(region, then)``, which runs before its creator gets a new region.
        self.preparers: dict[str, Callable[[RegionInfo, Callable[[], None]], None]] = {}
        #: A worker of this node is about to fill a new region.
        self.on_filling: Event[int] = Event()
        #: Each ``finish(region, then)`` runs before other workers can open such a region.
        self.finishers: list[Callable[[int, Callable[[], None]], None]] = []
        #: Each ``prepare(then)`` runs before a worker's request destroys a region.
        self.before_destroying: list[Callable[[Callable[[], None]], None]] = []
        core.sessions.on(control.CreateRegion, self._open)
        core.sessions.on(control.OpenRegion, self._open)
        core.sessions.on(control.RegionReady, self._change)
        core.sessions.on(control.DestroyRegion, self._change)
        core.sessions.on(control.CloseRegion, self._close)
        core.sessions.on(control.ListRegions, partial(relay, core.coordinator, control.RegionList))
        core.sessions.on(control.AwaitAddresses, partial(relay, core.coordinator, meta.Finished))
        core.sessions.on(control.ListInventory, partial(relay, core.coordinator, control.Inventory))

    def _open(
        self, session: WorkerSession, number: int, body: control.CreateRegion | control.OpenRegion
    ) -> None:
        def opened(reply: meta.KnownRegion) -> None:
            region, created = reply.region, reply.created
            if created and isinstance(body, control.CreateRegion) and not body.ready:
                self.on_filling(region.region)

            def send() -> None:
                arena = self._open_bin(region)
                answer = control.Opened(region, created, arena, reply.is_unfilled)
                if not self.send_region(session, number, arena or region, answer):
                    why = f"region {region.region} was destroyed while it was being opened; try again"
                    session.fail(number, Status.CLOSED, why)

            if created and region.options.use in self.preparers:
                self.preparers[region.options.use](region, send)
            else:
                send()

        relay(self._coordinator, meta.KnownRegion, session, number, body, opened)

    def _open_bin(self, region: RegionInfo) -> RegionInfo | None:
        """If a region is packed, let workers access its pages, and return its arena."""
        frames = self._pages.frames.get(region.arena)
        if frames is None:
            return None
        page = (region.address - frames.region.address) // frames.page_size
        lib.dsm_set_retired(self._pages.access.tables[region.arena].native, page, region.pages, False)
        return frames.region

    def send_region(
        self, session: WorkerSession, number: int, region: RegionInfo, body: control.Reply
    ) -> bool:
        """Answer with `body` and the region's descriptors; return False if the region was destroyed."""
        frames = self._pages.frames.get(region.region)
        access = self._pages.access
        if session.closed:
            return True
        if frames is None:
            return False
        if frames.source and not frames.source.is_open:
            why = (
                f"cannot open {region.options.name or region.region!r}: it was loaded from "
                f"{os.fsdecode(frames.source.file.path)!r}, which this node cannot read "
                f"({frames.source.problem}). Destroy the array, and load it again after all nodes have joined"
            )
            session.fail(number, Status.USAGE, why)
            return True
        self._retirement.add_viewer(session, region.region)
        if access.is_mapped(region.region, session.worker):
            # The worker already has the descriptors, and the manager keeps reading its applied table.
            session.answer(number, body)
            return True
        try:
            applied_fd = os.memfd_create(f"dsm-applied-{region.region}-{session.worker}", os.MFD_CLOEXEC)
            try:
                os.ftruncate(applied_fd, region.pages)
                access.map_region(region.region, session.worker, applied_fd)
                spill = (frames.spill_fd,) if frames.can_spill else ()
                session.answer(number, body, (frames.memory_fd, frames.wanted_fd, applied_fd, *spill))
            finally:
                os.close(applied_fd)
        except (OSError, MemoryError) as error:
            session.fail(number, Status.LIMIT, shortage(error))
        return True

    def _change(
        self, session: WorkerSession, number: int, body: control.RegionReady | control.DestroyRegion
    ) -> None:
        ask = partial(relay, self._coordinator, meta.Finished, session, number, body)
        frames = None
        if isinstance(body, control.RegionReady):
            frames = self._pages.frames.get(body.arena or body.region)
            for finish in self.finishers:
                ask = partial(finish, body.region, ask)
        else:
            for prepare in self.before_destroying:
                ask = partial(prepare, ask)
        if frames and frames.region.options.replicas and frames.region.options.use != "block":
            # The initial contents must survive their creator.  A heap's block has none.
            self._pages.when_saved(ask)
        else:
            ask()

    def _close(self, session: WorkerSession, number: int, body: control.CloseRegion) -> None:
        self._pages.access.unmap_region(body.region, session.worker)
        session.answer(number, control.Done())
