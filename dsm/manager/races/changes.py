"""Finds every change that this node's workers make to `release` pages, and passes it to the recorder."""

from collections.abc import Callable
from typing import Any

import numpy as np

from dsm._native import ffi, lib
from dsm.manager.pages.driver import PageDriver
from dsm.manager.pages.release import ReleaseDriver
from dsm.manager.pages.waiters import SLOT_BITS
from dsm.manager.races.places import WritePlaces
from dsm.protocol.coherence.rows.base import Batch, Pieces
from dsm.protocol.races.recorder import BLOCK_BYTES, CHANGE, ChangeRecorder


class ChangeFinder:
    """The `ChangeObserver` of a manager."""

    def __init__(
        self, pages: PageDriver, release: ReleaseDriver, recorder: ChangeRecorder, places: WritePlaces
    ) -> None:
        self._pages = pages
        self._release = release
        self._recorder = recorder
        self._places = places
        self.begin_release, self.end_release = places.begin_release, places.end_release
        #: Regions whose creator is writing their first contents.  That happens before all other accesses.
        self._filling: set[int] = set()
        self._taken_region, self._taken = ffi.new("uint32_t *"), ffi.new("struct dsm_change **")
        pages.events.on_dropped.subscribe(self._filling.discard)

    def begin_filling(self, region: int) -> None:
        """Ignore the changes to a region that other workers cannot open yet."""
        if region in self._pages.engine.fence.checked:
            self._filling.add(region)

    def end_filling(self, region: int, then: Callable[[], None]) -> None:
        """Release a region's first contents, or other nodes would get the twins.  Then call `then`."""

        def released(_: object) -> None:
            self._filling.discard(region)
            then()

        if region in self._filling:
            self._release.release(released)
        else:
            then()

    def take_changes(self) -> None:
        """Record the changes that the update protocol has found so far."""
        pages, places, number, first = self._pages, self._places, self._taken_region, self._taken
        while count := lib.dsm_take_changes(pages.updates.native, number, first):
            if frames := pages.frames.get(number[0]):
                places.update()
                table = ffi.from_buffer("uint16_t[]", places.table(number[0]))
                lib.dsm_place_changes(first[0], count, table, frames.page_size.bit_length() - 1)
                self._record(number[0], first[0], count)

    def stored(self, batch: Batch, pieces: Pieces) -> None:
        """Record all bytes of pieces that were stored by remote access, which has no twins."""
        assert batch.waiter is not None
        places = self._places.of_remote_store(batch.waiter >> SLOT_BITS)
        blocks = len(batch.data) // BLOCK_BYTES + 2 * len(pieces)
        room = ffi.from_buffer("struct dsm_change[]", np.empty(blocks, CHANGE))
        count = lib.dsm_changes_in_rows(
            ffi.from_buffer("struct dsm_piece[]", pieces), len(pieces), places, room
        )
        self._record(batch.region, room, count)

    def _record(self, region: int, room: Any, count: int) -> None:
        if count and region not in self._filling:
            changes = memoryview(ffi.buffer(room, count * CHANGE.itemsize))
            self._recorder.record(self._pages.frames[region].region, changes)
