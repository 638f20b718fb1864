"""Keeps the frames of a region in place while workers have it registered with a device.

A device writes to physical pages, whatever the page tables say.  So the node must not free, spill or collapse
such frames, even if their pages have moved to another node or the region has been destroyed.
"""

from collections import defaultdict

from dsm.errors import Status
from dsm.manager.core import Core
from dsm.manager.eviction.evictor import Evictor
from dsm.manager.pages.driver import PageDriver
from dsm.manager.storage.frames import Frames
from dsm.manager.workers.session import WorkerSession
from dsm.protocol.wire import control

_ON_DISK = (
    "cannot register the memory: part of it is on disk. Raise --memory, or try again a few seconds after the "
    "node has stopped evicting"
)


class RegisteredFrames:
    """Answers `RegisterFrames` and `DeregisterFrames`."""

    def __init__(self, core: Core, pages: PageDriver, evictor: Evictor) -> None:
        self._pages = pages
        self._evictor = evictor
        #: The frames that each worker has registered, by region.
        self._registered: defaultdict[WorkerSession, dict[int, Frames]] = defaultdict(dict)
        core.sessions.on(control.RegisterFrames, self._register)
        core.sessions.on(control.DeregisterFrames, self._deregister)
        core.sessions.on_leaving.subscribe(self._leave)

    def _register(self, session: WorkerSession, number: int, request: control.RegisterFrames) -> None:
        frames = self._pages.frames.get(request.region)
        if frames is None:
            session.fail(number, Status.CLOSED, "cannot register the memory: it was freed")
        elif frames.on_disk:
            session.fail(number, Status.LIMIT, _ON_DISK)
        else:
            if request.region not in self._registered[session]:
                self._registered[session][request.region] = frames
                self._count(frames, 1)
                self._evictor.locking.add(request.region)
            session.answer(number, control.Done())

    def _deregister(self, session: WorkerSession, number: int, request: control.DeregisterFrames) -> None:
        if frames := self._registered[session].pop(request.region, None):
            self._count(frames, -1)
        session.answer(number, control.Done())

    def _leave(self, session: WorkerSession) -> None:
        for frames in self._registered.pop(session, {}).values():
            self._count(frames, -1)

    def _count(self, frames: Frames, change: int) -> None:
        frames.registering_workers += change
        if frames.region.region in self._pages.frames:
            self._pages.set_obstacle(frames.region.region, "registered", frames.registering_workers > 0)
