"""Runs the fast path for pages in a manager: connects `Handover` to the loop, frames and access tables."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import Any

from dsm._native import ffi, lib
from dsm._native.paths import FastPaths
from dsm.manager.pages.handover import Handover
from dsm.manager.peers.link import Link
from dsm.manager.storage.access import WorkerAccess
from dsm.manager.storage.frames import RECLAIM_BYTES, Frames
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.messages import Discard
from dsm.system.loop import Loop


class FastPages(Handover):
    """The fast path for the pages of one node.

    Parameters
    ----------
    engine, access, links
        The node's engine, access tables and open links.
    perform
        Carries out the engine's effects.
    paths
        The fast paths of the node.
    """

    def __init__(
        self,
        engine: Engine,
        access: WorkerAccess,
        links: Mapping[int, Link],
        perform: Callable[[], None],
        paths: FastPaths,
    ) -> None:
        super().__init__(engine)
        self._access = access
        self._links = links
        self._perform = perform
        self._discards = ffi.new("struct dsm_discards *", {"reclaim_bytes": RECLAIM_BYTES})
        self._hooks: Any = None
        self._paths = paths
        #: False if fast paths are turned off.
        self.is_on = paths.enabled

    def start(self, loop: Loop) -> None:
        """Let C serve pages while the loop waits, unless fast paths are turned off."""
        paths = self._paths
        if self.is_on:
            hooks = lib.dsm_fast_io_new(self.predictor.native, self._discards)
            if not hooks:
                raise MemoryError("cannot allocate the fast path for pages")
            self._hooks = ffi.gc(hooks, lib.dsm_fast_io_free)
            paths.add(self._hooks)
            paths.control_block.register_handover(
                self._take_pages_back, lambda: self.advise(time.monotonic_ns())
            )
            loop.before_wait.append(self._before_wait)

    def add_frames(self, frames: Frames) -> None:
        """Let C serve a new region if it can."""
        if added := self.add_region(frames.region):
            added.native.tables = self._access.tables[frames.region.region].native
            added.native.frames = frames.address

    def _before_wait(self) -> None:
        self.native.engine_lowers = self._access.is_revoking
        if self.has_news:
            self.hand_over(time.monotonic_ns())

    def _take_pages_back(self) -> None:
        has_payloads = lib.dsm_fast_io_stop(self._hooks)
        discards = self._discards
        self.engine.effects += [Discard(*entry) for entry in discards.entries[0 : discards.count]]
        discards.count = 0
        self.take_back(time.monotonic_ns(), self._adopt_payloads if has_payloads else None)
        self._perform()

    def _adopt_payloads(self) -> None:
        for link in self._links.values():
            link.adopt_payload()
