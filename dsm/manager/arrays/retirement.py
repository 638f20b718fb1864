"""Tells workers about destroyed regions, and tells the coordinator when their last views are gone.

Two kinds of process have views without being workers.  A forked child that has yet to attach delays all
reports.  A process that has closed its node remains a viewer until it exits or attaches again.
"""

import os
from collections import defaultdict
from collections.abc import Callable

import numpy as np

from dsm._native import lib
from dsm.base.limits import STALE_VIEW_CHECK_S
from dsm.base.types import RetiredRegion
from dsm.errors import WireError
from dsm.manager.core import Core
from dsm.manager.pages.driver import PageDriver
from dsm.manager.workers.session import WorkerSession, relay
from dsm.protocol.memory.viewers import RegionViewers, Viewer
from dsm.protocol.wire import control
from dsm.protocol.wire.membership import MetaKind
from dsm.system.processes import fork_lock


class RetirementDriver:
    """One node's side of freeing addresses."""

    def __init__(self, core: Core, pages: PageDriver) -> None:
        self._pages = pages
        self._call_later = core.loop.call_later
        self._has_timer = False
        self._coordinator = core.coordinator
        #: This node vacates nothing while one of these returns True.
        self.delays: list[Callable[[], bool]] = [lambda: fork_lock.may_be_held(core.node_fd)]
        self._viewers = RegionViewers()
        self._attached: defaultdict[WorkerSession, Viewer] = defaultdict(Viewer)
        #: The processes that have closed their node, with their ids; 0 in an unrelated PID namespace.
        self._detached: dict[Viewer, int] = {}
        #: The pending `AwaitRetired` requests.
        self._waiting: dict[Viewer, tuple[WorkerSession, int]] = {}
        #: Region -> the callback that acknowledges its VACATE.
        self._vacating: dict[int, Callable[[], None]] = {}
        pages.events.on_ending.subscribe(self._retire)
        core.members.on_announcement(MetaKind.PACKED_DROP, self._drop_packed)
        core.members.on_announcement(MetaKind.VACATE, self._vacate)
        core.sessions.on(control.AwaitRetired, self._await)
        core.sessions.on(control.InheritViews, self._inherit)
        core.sessions.on(control.FindUnguarded, self._find_unguarded)
        core.sessions.on(control.KeepViews, self._keep)
        core.sessions.on_gone.subscribe(self._worker_gone)

    def add_viewer(self, session: WorkerSession, region: int) -> None:
        """Record that a worker is about to map a region."""
        self._viewers.add(self._attached[session], region)

    # -- announcements -----------------------------------------------------------------------------------

    def _retire(self, region: int, arena: int = 0) -> None:
        for viewer in self._viewers.retire(region, arena):
            self._report(viewer)

    def _drop_packed(self, region: RetiredRegion, done: Callable[[], None]) -> None:
        self._retire(region.region, region.arena)
        frames = self._pages.frames.get(region.arena)
        if frames is None:
            done()
            return
        offset = region.address - frames.region.address
        if not 0 <= offset <= frames.region.size - region.size:
            raise WireError(f"region {region.region} is outside its arena, {region.arena}")
        run = offset // frames.page_size, region.size // frames.page_size
        lib.dsm_set_retired(self._pages.access.tables[region.arena].native, *run, True)
        self._pages.unmap(region.arena, np.array([run], np.int64), done)

    def _vacate(self, region: int, done: Callable[[], None]) -> None:
        self._retire(region)  # this node may have joined after the drop
        self._vacating[region] = done
        self._acknowledge()

    def _acknowledge(self) -> None:
        due = [region for region in self._viewers.unreachable if region in self._vacating]
        if due and not any(delay() for delay in self.delays):
            for region in due:
                self._viewers.vacate(region)
                self._vacating.pop(region)()
            due = []
        if (due or any(self._detached.values())) and not self._has_timer:
            self._has_timer = True
            self._call_later(STALE_VIEW_CHECK_S, self._poll)

    def _poll(self) -> None:
        """Check the delays, and the processes that have no connection to this node."""
        self._has_timer = False
        self._remove_detached(lambda pid: not os.path.exists(f"/proc/{pid}"))

    # -- workers -----------------------------------------------------------------------------------------

    def _await(self, session: WorkerSession, number: int, body: control.AwaitRetired) -> None:
        viewer = self._attached[session]
        if earlier := self._waiting.get(viewer):
            session.answer(earlier[1], control.RegionsRetired([]))
        self._waiting[viewer] = session, number
        self._report(viewer)
        self._viewers.remove(viewer, body.unreachable)
        self._acknowledge()

    def _report(self, viewer: Viewer) -> None:
        if viewer.unreported and viewer in self._waiting:
            session, number = self._waiting.pop(viewer)
            session.answer(number, control.RegionsRetired(viewer.unreported[: control.MAX_LISTED_NUMBERS]))
            del viewer.unreported[: control.MAX_LISTED_NUMBERS]

    def _inherit(self, session: WorkerSession, number: int, body: control.InheritViews) -> None:
        if body.regions:
            self._viewers.inherit(self._attached[session], set(body.regions), self._pages.frames)
        else:
            self._remove_detached(lambda pid: pid == session.pid)
        session.answer(number, control.Done())

    def _find_unguarded(self, session: WorkerSession, number: int, body: control.FindUnguarded) -> None:
        guarded = self._attached[session].regions

        def answer(destroyed: control.RegionsRetired) -> None:
            session.answer(
                number, control.RegionsRetired([it for it in destroyed.regions if it not in guarded])
            )

        relay(self._coordinator, control.RegionsRetired, session, number, body, answer)

    def _keep(self, session: WorkerSession, number: int, _body: control.KeepViews) -> None:
        if viewer := self._attached.pop(session, None):
            self._waiting.pop(viewer, None)
            if viewer.regions:
                self._detached[viewer] = session.pid
            self._acknowledge()
        session.answer(number, control.Done())

    def _worker_gone(self, session: WorkerSession) -> None:
        if viewer := self._attached.pop(session, None):
            self._waiting.pop(viewer, None)
            self._viewers.remove(viewer, viewer.regions)
            self._acknowledge()

    def _remove_detached(self, is_over: Callable[[int], bool]) -> None:
        for viewer, pid in list(self._detached.items()):
            if pid and is_over(pid):
                del self._detached[viewer]
                self._viewers.remove(viewer, viewer.regions)
        self._acknowledge()
