"""Keeps the frames of a region in place while workers have it registered with a device.

A device writes to physical pages, whatever the page tables say.  So the node must not free, spill or collapse
such frames, even if their pages have moved to another node or the region has been destroyed.
"""

from __future__ import annotations

from collections import defaultdict

from dsm.errors import Status
from dsm.manager.core import Core
from dsm.manager.eviction.evictor import Evictor
from dsm.manager.pages.driver import PageDriver
from dsm.manager.storage.frames import Frames
from dsm.manager.workers.session import WorkerSession
from dsm.protocol.wire import control


class FixedFrames:
    """Answers `FixFrames` and `UnfixFrames`."""

    def __init__(self, core: Core, pages: PageDriver, evictor: Evictor) -> None:
        self._pages = pages
        self._evictor = evictor
        #: The frames that each worker has fixed, by region.
        self._fixed: defaultdict[WorkerSession, dict[int, Frames]] = defaultdict(dict)
        core.sessions.on(control.FixFrames, self._fix)
        core.sessions.on(control.UnfixFrames, self._unfix)
        core.sessions.on_leaving.subscribe(self._leave)

    def _fix(self, session: WorkerSession, number: int, request: control.FixFrames) -> None:
        frames = self._pages.frames.get(request.region)
        if frames is None:
            session.fail(number, Status.CLOSED, "cannot register the memory: it was freed")
        elif frames.on_disk:
            why = "cannot register the memory: some of it is on disk. Use an eager pool, or raise --memory"
            session.fail(number, Status.LIMIT, why)
        else:
            if request.region not in self._fixed[session]:
                self._fixed[session][request.region] = frames
                self._count(frames, 1)
                self._evictor.locking.add(request.region)
            session.answer(number, control.Done())

    def _unfix(self, session: WorkerSession, number: int, request: control.UnfixFrames) -> None:
        if frames := self._fixed[session].pop(request.region, None):
            self._count(frames, -1)
        session.answer(number, control.Done())

    def _leave(self, session: WorkerSession) -> None:
        for frames in self._fixed.pop(session, {}).values():
            self._count(frames, -1)

    def _count(self, frames: Frames, change: int) -> None:
        frames.registrations += change
        if frames.region.region in self._pages.frames:
            self._pages.set_obstacle(frames.region.region, "registered", frames.registrations > 0)
