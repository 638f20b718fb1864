"""Finds every change that this node's workers make to `release` pages, and passes it to the recorder."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

from dsm._native import ffi, lib, words
from dsm.manager.pages.driver import PageDriver
from dsm.manager.pages.release import ReleaseDriver
from dsm.manager.pages.waiters import SLOT_BITS
from dsm.manager.races.places import WritePlaces
from dsm.manager.storage.twins import Twins
from dsm.protocol.coherence.messages import Runs, SendDiff
from dsm.protocol.coherence.release.runs import count_of, pages_of, runs_of
from dsm.protocol.coherence.rows.base import Batch, Pieces
from dsm.protocol.races.recorder import BATCH_BLOCKS, BLOCK_BYTES, CHANGE, ChangeRecorder

#: No entry of a diff is shorter (``diff.c``).
_ENTRY_HEAD_BYTES = 8


class ChangeFinder:
    """The `ChangeObserver` of a manager."""

    def __init__(
        self, pages: PageDriver, release: ReleaseDriver, recorder: ChangeRecorder, places: WritePlaces
    ) -> None:
        self._pages = pages
        self._release = release
        self._recorder = recorder
        self._places = places
        #: Regions whose creator is writing their first contents.  That happens before all other accesses.
        self._filling: set[int] = set()
        #: Region -> its ``struct dsm_checked_region``.
        self._regions: dict[int, Any] = {}
        #: Room for the changes that C finds.
        self._room = ffi.new("struct dsm_change[]", BATCH_BLOCKS)
        self._taken_region, self._taken = ffi.new("uint32_t *"), ffi.new("struct dsm_change **")
        pages.events.on_dropped.subscribe(self._filling.discard)
        pages.events.on_dropped.subscribe(lambda region: self._regions.pop(region, None))

    def begin_filling(self, region: int) -> None:
        """Ignore the changes to a region that other workers cannot open yet."""
        if self._pages.engine.fence.orders(region):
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

    def diffed(self, effect: SendDiff, parts: list[tuple[Runs, memoryview]]) -> None:
        """Record the changes in the payloads of a diff."""
        region = self._update(effect.region)
        for runs, payload in parts:
            room = self._room_for(self._most_entries(effect.region, runs, payload))
            self._record(effect.region, room, lib.dsm_changes_in_diff(region, *_native(payload), room))

    def take_changes(self) -> None:
        """Record the changes that the update protocol has found so far."""
        pages, places, number, first = self._pages, self._places, self._taken_region, self._taken
        while count := lib.dsm_take_changes(pages.updates.native, number, first):
            if frames := pages.frames.get(number[0]):
                places.update()
                table = ffi.from_buffer("uint16_t[]", places.table(number[0]))
                lib.dsm_place_changes(first[0], count, table, frames.page_size.bit_length() - 1)
                self._record(number[0], first[0], count)

    def begin_release(self) -> int:
        """Return the number of a release that begins."""
        return self._places.begin_release()

    def end_release(self, number: int) -> None:
        """Forget the lines that cannot have made any later change."""
        self._places.end_release(number)

    def _twins(self, region: int) -> Twins:
        return self._pages.twins.of(self._pages.frames[region])

    def apply(self, region: int, runs: Runs, payload: memoryview) -> None:
        """Store another node's diff, and record the unflushed changes that it overwrites."""
        table = self._twins(region).table
        if not table.has(runs):
            pages = pages_of(runs)
            others = runs_of(pages[table.state_array[pages] != lib.DSM_TWIN_LIVE])
            self._pages.frames[region].apply(payload, others)
            if count_of(others) == len(pages):
                return
        room = self._room_for(self._most_entries(region, runs, payload))
        arguments = self._update(region), words(runs), len(runs), *_native(payload)
        self._record(region, room, lib.dsm_changes_overwritten(*arguments, room))

    def stored(self, batch: Batch, pieces: Pieces) -> None:
        """Record all bytes of pieces that were stored by remote access, which has no twins."""
        assert batch.waiter is not None
        places = self._places.of_remote_store(batch.waiter >> SLOT_BITS)
        room = self._room_for(len(batch.data) // BLOCK_BYTES + 2 * len(pieces))
        count = lib.dsm_changes_in_rows(
            ffi.from_buffer("struct dsm_piece[]", pieces), len(pieces), places, room
        )
        self._record(batch.region, room, count)

    def _update(self, region: int) -> Any:
        """Bring the places of all pages up to date, and return the region's structure."""
        self._places.update()
        if region not in self._regions:
            frames, table = self._pages.frames[region], self._twins(region).table
            places = ffi.from_buffer("uint16_t[]", self._places.table(region))
            fields = frames.address, table.twins, table.states, places, frames.page_size.bit_length() - 1
            self._regions[region] = ffi.new("struct dsm_checked_region *", fields)
        return self._regions[region]

    def _most_entries(self, region: int, runs: Runs, payload: memoryview) -> int:
        blocks = count_of(runs) * self._pages.frames[region].page_size // BLOCK_BYTES
        return min(blocks, len(payload) // _ENTRY_HEAD_BYTES)

    def _room_for(self, blocks: int) -> Any:
        if blocks <= BATCH_BLOCKS:
            return self._room
        return ffi.from_buffer("struct dsm_change[]", np.empty(blocks, CHANGE))

    def _record(self, region: int, room: Any, count: int) -> None:
        if count and region not in self._filling:
            changes = memoryview(ffi.buffer(room, count * CHANGE.itemsize))
            self._recorder.record(self._pages.frames[region].region, changes)


def _native(payload: memoryview) -> tuple[Any, int]:
    return ffi.from_buffer("uint8_t[]", payload), len(payload)
