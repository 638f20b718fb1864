"""Runs the short path for pages in a manager: connects `Handover` to the loop, frames and access tables."""

from __future__ import annotations

import time
from collections.abc import Callable

from dsm._native import ffi, lib
from dsm._native.paths import ShortPaths
from dsm.coherence.engine import Engine
from dsm.loop import Loop
from dsm.manager.access import WorkerAccess
from dsm.manager.frames import Frames
from dsm.manager.handover import Handover


class ShortPages(Handover):
    """The short path for the pages of one node.

    Parameters
    ----------
    engine, access
        The node's engine and access tables.
    perform
        Carries out the engine's effects.
    """

    def __init__(self, engine: Engine, access: WorkerAccess, perform: Callable[[], None]) -> None:
        super().__init__(engine)
        self._access = access
        self._perform = perform

    def start(self, paths: ShortPaths, loop: Loop) -> None:
        """Let C serve pages while the loop waits, unless short paths are turned off."""
        if paths.enabled:
            hooks = lib.dsm_short_io_new(self.native)
            if not hooks:
                raise MemoryError("cannot allocate the short path for pages")
            paths.add(ffi.gc(hooks, lib.dsm_short_io_free))
            paths.board.replay = self._replay
            loop.before_wait.append(self._before_wait)

    def add_frames(self, frames: Frames) -> None:
        """Let C serve a new region if it can."""
        if frames.page_size < lib.dsm_short_page_limit() and (added := self.add_region(frames.region)):
            added.native.tables = self._access.tables[frames.region.region].native
            added.native.frames = frames.address
            added.native.frames_fd = frames.direct_fd

    def _before_wait(self) -> None:
        self.native.engine_lowers = self._access.is_revoking
        self.hand_over()

    def _replay(self) -> None:
        self.take_back(time.monotonic_ns())
        self._perform()
