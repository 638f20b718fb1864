"""Finds every change that this node's workers make to `release` pages, and passes it to the recorder."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

from dsm._native import ffi, lib, words
from dsm.manager.pages.driver import PageDriver
from dsm.manager.pages.release import ReleaseDriver
from dsm.manager.races.places import WritePlaces
from dsm.protocol.coherence.messages import Runs, SendDiff
from dsm.protocol.coherence.release.runs import Pages, count_of, pages_of, runs_of, union
from dsm.protocol.races.recorder import BATCH_BLOCKS, BLOCK_BYTES, CHANGE, ChangeRecorder, changed_pages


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
        pages.events.on_dropped.subscribe(self._filling.discard)

    def begin_filling(self, region: int) -> None:
        """Ignore the changes to a region that other workers cannot open yet."""
        if region in self._pages.engine.fence.regions:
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
        for runs, payload in parts:
            self._record(effect.region, count_of(runs), lib.dsm_changes_in_diff, *_native(payload))
        if effect.keep:
            self._places.age(effect.region, pages_of(effect.runs))
        else:
            self._places.forget(effect.region, pages_of(effect.runs))

    def compare(self, effect: SendDiff) -> Runs:
        """Like `Twins.compare`, and record the changes."""
        changed = self._scan(effect.region, pages_of(effect.runs), effect.keep)
        if not effect.keep:
            self._pages.twins[effect.region].drop(effect.runs)
        return changed

    def before_acquire(self) -> None:
        """Record the unflushed changes, which the acquire does not order."""
        runs = 0
        for region in self._pages.engine.fence.active():
            if twins := self._pages.twins.get(region.number):
                runs += len(self._scan(region.number, twins.live_pages(), False))
        if runs:  # or each acquire would record them again; only a releasing call publishes the interval
            self._release.release(lambda _: None)

    def apply(self, region: int, runs: Runs, payload: memoryview) -> None:
        """Store another node's diff, and record the unflushed changes that it overwrites."""
        pages = pages_of(runs)
        has_twin = self._pages.twins[region].table.state_array[pages] == lib.DSM_TWIN_LIVE
        if len(twinned := pages[has_twin]):
            arguments = *self._locate(region, twinned), *_native(payload)
            self._record(region, len(twinned), lib.dsm_changes_overwritten, *arguments)
        if len(twinned) < len(pages):
            self._pages.frames[region].apply(payload, runs_of(pages[~has_twin]))

    def _scan(self, region: int, pages: Pages, keep: bool) -> Runs:
        size, changed = self._pages.frames[region].page_size, []
        step = BATCH_BLOCKS * BLOCK_BYTES // size
        for low in range(0, len(pages), step):
            part = pages[low : low + step]
            found = self._record(
                region, len(part), lib.dsm_changes_in_frames, *self._locate(region, part), keep
            )
            changed.append(runs_of(found if size == BLOCK_BYTES else found[np.diff(found, prepend=-1) > 0]))
        return union(changed)

    def _locate(self, region: int, pages: Pages) -> tuple[Any, ...]:
        frames, twins = self._pages.frames[region], self._pages.twins[region].table.twins
        return frames.address, twins, frames.page_size.bit_length() - 1, words(pages), len(pages)

    def _record(self, region: int, most_pages: int, find: Callable[..., int], *arguments: Any) -> Pages:
        """Record the changes that a function of ``changes.c`` finds, and return the page of each."""
        frames = self._pages.frames[region]
        room = np.empty(most_pages * frames.page_size // BLOCK_BYTES, CHANGE)
        changes = room[: find(*arguments, ffi.from_buffer("struct dsm_change[]", room))]
        pages = changed_pages(changes, frames.page_size)
        if len(changes) and region not in self._filling:
            changes["author"] = self._places.of(region, pages)
            self._recorder.record(frames.region, changes)
        return pages


def _native(payload: memoryview) -> tuple[Any, int]:
    return ffi.from_buffer("uint8_t[]", payload), len(payload)
