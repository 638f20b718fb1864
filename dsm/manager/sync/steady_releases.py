"""Lets C run the rounds of tree barriers while memory releases are *steady*.

A steady release only exchanges the same pages as the last one, or has nothing to do.  It closes no interval,
so the barrier needs no vector times and no acquire.  Before each wait, this module tells C whether releases
are steady.  When the wait returns, the engine adopts any unfinished release
(``dsm/_native/release/exchange.c``).
"""

from __future__ import annotations

from functools import partial
from typing import Any

import numpy as np

from dsm._native import ffi, lib, words
from dsm.manager.pages.driver import PageDriver
from dsm.manager.sync.local_barriers import LocalBarriers
from dsm.manager.sync.tree_barriers import TreeBarriers
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.release.carried.carrier import Group
from dsm.protocol.coherence.release.region import ReleaseRegion
from dsm.protocol.coherence.release.runs import NO_PAGES

#: The diff of a page of this size fits into one of C's messages.
_MAX_STEADY_PAGE_BYTES = 32 * 1024
#: An adopted release costs more than one in Python.  After this many in a row, C pauses.
_MAX_ADOPTIONS = 3
#: A pause ends at the next multiple of this many barrier rounds, so partners resume together.  Otherwise
#: they would keep each other paused, because Python's exchanges are too long for C and cause adoptions.
_PERIOD_ROUNDS = 64


class _CarriedRegion:
    """A `struct dsm_carried_region` with its log."""

    def __init__(self, region: ReleaseRegion, pages: PageDriver) -> None:
        self.region = region
        self._sent, self._received = (sparse.zeros(region.table.pages, np.uint8) for _ in range(2))
        self._changed = sparse.zeros(region.table.pages, np.int64)
        twins = pages.twins[region.number].table
        arrays = {
            "sent": self._sent,
            "received": self._received,
            "streaks": region.writer.carrier.sole.streaks,
        }
        fields = {
            **{name: ffi.from_buffer("uint8_t[]", array) for name, array in arrays.items()},
            "twins": twins.twins,
            "twin_states": twins.states,
            "sources": ffi.from_buffer("uint16_t[]", region.sources),
            "changed": words(self._changed),
            "max_idle_rounds": region.sharing.recent_rounds,
        }
        self.native = ffi.new("struct dsm_carried_region *", fields)

    def read_log(self) -> None:
        """Do the bookkeeping for the rounds and exchanges that C has handled."""
        region, native = self.region, self.native
        if not (native.rounds or native.changed_count):
            return
        own = others = NO_PAGES
        if native.changed_count:
            pages = self._changed[: native.changed_count]
            sent, received = self._sent[pages], self._received[pages]
            region.table.versions.add(pages, sent.astype(np.int64) + received)
            own, others = pages[sent > 0], pages[received > 0]
            self._sent[pages] = self._received[pages] = 0
        region.sharing.catch_up(native.rounds, native.idle_rounds, own, others)
        region.writer.carrier.note_rounds(native.rounds)
        native.rounds = native.changed_count = 0


class SteadyRounds:
    """Passes the steady releases of one node to C and back."""

    def __init__(self, pages: PageDriver, barriers: TreeBarriers, local_barriers: LocalBarriers) -> None:
        self._pages = pages
        self._fence = pages.engine.fence
        self._barriers = barriers
        self._native = lib.dsm_barriers_exchanges(local_barriers.path)
        self._native.fast_path = pages.fast.native
        self._regions: dict[int, _CarriedRegion] = {}
        #: The regions that C was last given.
        self._active: list[_CarriedRegion] = []
        #: The carriers' lists of groups that C was last given, and the same groups as a C array.
        self._lists: list[list[Group]] = []
        self._groups: Any = ()
        self._is_on = False
        #: The barrier whose release has just been adopted.
        self._adopted: int | None = None
        self._adoptions = 0
        self._paused_period: int | None = None
        pages.events.on_dropped.subscribe(self._drop_region)

    @property
    def _period(self) -> int:
        return self._barriers.rounds // _PERIOD_ROUNDS

    # -- from the engine to C ----------------------------------------------------------------------------

    def hand_over(self) -> None:
        """Tell C which barriers it may serve during the next wait, and which pages they exchange."""
        if not (self._is_on or (self._fence.regions and self._fence.is_idle)):
            return
        active = self._fence.active()
        self._is_on = self._barriers.serve_steady(partial(self._is_steady, active))
        if self._is_on:
            # Small regions come first, because the race check compares pages only until it finds a change.
            self._set_groups(sorted(active, key=lambda region: len(region.writer.carrier.pages)))
        else:
            self._native.group_count = 0

    def _drop_region(self, number: int) -> None:
        self._regions.pop(number, None)
        self._active = [each for each in self._active if each.region.number != number]

    def _is_steady(self, active: list[ReleaseRegion]) -> bool:
        fence = self._fence
        if self._paused_period is not None and self._paused_period == self._period:
            return False
        self._paused_period = None
        is_busy = not fence.is_idle or fence.has_changes
        if is_busy or fence.backup_batch or fence.replicated or fence.evictions:
            return False
        return all(region.is_steady and self._has_plain_frames(region.number) for region in active)

    def _has_plain_frames(self, number: int) -> bool:
        frames = self._pages.frames[number]
        if self._pages.gate or frames.on_disk or frames.sheddings or frames.failed:
            return False
        return number in self._pages.fast.regions and frames.page_size <= _MAX_STEADY_PAGE_BYTES

    def _set_groups(self, active: list[ReleaseRegion]) -> None:
        for region in active:
            if region.number not in self._regions:
                self._regions[region.number] = _CarriedRegion(region, self._pages)
            carried = self._regions[region.number].native
            carried.table = self._pages.fast.regions[region.number].native
            carried.idle_rounds = region.sharing.idle_rounds
        self._active = [self._regions[region.number] for region in active]
        lists = [region.writer.carrier.groups for region in active]
        if list(map(id, lists)) != list(map(id, self._lists)):
            groups = [
                (self._regions[region.number].native, group.receiver, words(group.pages), len(group.pages))
                for region in active
                for group in region.writer.carrier.groups
            ]
            self._lists = lists
            self._native.groups = self._groups = ffi.new("struct dsm_exchange_group[]", groups)
        self._native.group_count = len(self._groups)
        self._native.is_checked = self._pages.engine.checks_races
        self._native.review_period = min((it.writer.carrier.sole.period for it in active), default=0)

    # -- from C to the engine ----------------------------------------------------------------------------

    def take_back(self) -> None:
        """Bring the engine up to date.  Call `resume` once it has also adopted the work on pages."""
        if not self._is_on:
            return
        tree = self._native.tree
        for carried in self._active:
            if carried.native.rounds > bool(tree):  # C has completed a release
                self._adoptions = 0
            carried.read_log()
        if tree:
            self._adopt_release(tree.object)

    def resume(self) -> None:
        """Repeat an adopted release."""
        barrier, self._adopted = self._adopted, None
        if barrier is not None:
            self._barriers.release(barrier)

    def _adopt_release(self, barrier: int) -> None:
        """Let the engine wait for the answers to C's exchanges (ordering rule 89)."""
        native = self._native
        for slot, sent in enumerate(native.window):
            if native.in_flight >> slot & 1:
                number = sent.region.table.number
                payload = memoryview(ffi.buffer(native.payloads[slot], sent.length)[:])
                part = self._pages.frames[number].named(payload), payload
                self._fence.regions[number].writer.flushes.adopt(sent.request, sent.partner, part)
        native.tree, native.in_flight = ffi.NULL, 0
        self._adoptions += 1
        if self._adoptions >= _MAX_ADOPTIONS:
            self._paused_period = self._period
        self._fence.adopt_round()
        self._adopted = barrier
