"""Lets C serve the pages of regions with one writer while the loop waits (``sequential/page_driver.c``)."""

import time
from collections.abc import Callable, Mapping
from typing import Any

from dsm._native import ffi, lib
from dsm._native.paths import FastPaths
from dsm.manager.peers.link import Link
from dsm.manager.storage.access import WorkerAccess
from dsm.manager.storage.frames import RECLAIM_BYTES
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.messages import Discard


class FastPages:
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
        self._engine = engine
        self._links = links
        self._perform = perform
        self._paths = paths
        self._driver: Any = None
        #: The `struct dsm_page_records`.
        self.records = ffi.new("struct dsm_page_records *", (access.commands, RECLAIM_BYTES))
        #: False if fast paths are turned off.
        self.is_on = paths.enabled
        #: How often Python has given advice.
        self.advice_count = 0

    def start(self) -> None:
        """Let C serve pages while the loop waits, unless fast paths are turned off."""
        if self.is_on:
            driver = lib.dsm_page_driver_new(self._engine.predictor.native, self.records)
            if not driver:
                raise MemoryError("cannot allocate the fast path for pages")
            self._driver = ffi.gc(driver, lib.dsm_page_driver_free)
            self._paths.add(self._driver)
            self._paths.control_block.register_handover(self._take_back, self._advise)

    def _advise(self) -> bool:
        """Let the predictor read what C has collected; return True if the wait may continue."""
        self.advice_count += 1
        engine, phase = self._engine, self._engine.turns.phase
        engine.read_logs()
        return engine.turns.phase is phase  # a new phase has a deadline

    def _take_back(self) -> None:
        """Continue the I/O that C has begun (ordering rule 40), and make the decisions that it has left."""
        records = self.records
        lib.dsm_page_driver_stop(self._driver)
        for link in self._links.values() if records.payloads else ():
            link.adopt_payload()
        self._engine.effects += [Discard(*entry) for entry in records.discards[0 : records.discard_count]]
        records.payloads = records.discard_count = 0
        self._engine.run(self._engine.predictor.stop, time.monotonic_ns())
        self._perform()
