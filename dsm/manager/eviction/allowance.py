"""Lets C use the budget's free memory during a wait (``dsm/_native/manager/allowance.c``)."""

from collections.abc import Callable
from typing import Any

from dsm._native import ffi, lib
from dsm._native.paths import FastPaths
from dsm.protocol.memory.eviction_policy import SectionKey


class Allowance:
    """The memory in which the fast paths may open sections and make twins.

    Parameters
    ----------
    paths
        The node's fast paths.
    counts
        The update protocol's `struct dsm_update_counts`.
    charge
        Gets the sections that C has opened, before Python handles any event.
    """

    def __init__(self, paths: FastPaths, counts: Any, charge: Callable[[list[SectionKey]], None]) -> None:
        path = lib.dsm_allowance_new(ffi.addressof(counts, "twin_bytes"))
        if not path:
            raise MemoryError("cannot allocate the allowance of the fast paths")
        self._path = ffi.gc(path, lib.dsm_allowance_free)
        paths.add(self._path, is_essential=True)
        self._control_block = paths.control_block
        self._charge = charge
        #: The `struct dsm_allowance`.
        self.native = lib.dsm_allowance_of(self._path)

    def renew(self, room: int, margin: int) -> None:
        """Let C use `room` bytes until the next wait ends.  It ends early once less than `margin` is left."""
        lib.dsm_allowance_renew(self._path, room, margin)
        self._control_block.call_after_wait(self._settle)

    def _settle(self) -> None:
        native = self.native
        native.is_valid = False
        if count := native.count:
            native.count = 0
            self._charge([(region, index) for region, index in native.opened[0:count]])
