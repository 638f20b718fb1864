"""`release` regions with replicas: saves the pages of each release, and pauses the protocol after a death.

``dsm/_native/manager/updates/backups.c`` has the steps for single pages, and explains why they suffice.
"""

from collections.abc import Callable, Iterable

import numpy as np
import numpy.typing as npt

from dsm._native import ffi, lib
from dsm.base.limits import DIRECTORY_BLOCK_BYTES, MIN_PAGE_BYTES
from dsm.base.types import RegionInfo
from dsm.protocol.coherence.engine import AnyRegion, Engine
from dsm.protocol.coherence.messages import WhenSafe
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.page_table.copysets import node_set
from dsm.protocol.coherence.page_table.states import State
from dsm.protocol.coherence.page_table.table import LOST
from dsm.protocol.coherence.runs import Pages
from dsm.protocol.coherence.updates.region import UpdateRegion
from dsm.protocol.replication.pages.backup_store import BackupStores
from dsm.protocol.replication.pages.directories import RecoverableRegion
from dsm.protocol.wire.page_backups import StorePages

_VALID = [State.SHARED, State.EXCLUSIVE, State.DORMANT]
#: A step saves this many parts of a release, each with at most one chunk of pages.  Small steps let
#: `hold` stop a large release before it fills the memory of the backups.
_STEP_PARTS = 2
_uninitialized = ffi.new_allocator(should_clear_after_alloc=False)


class BackedUpUpdateRegion(RecoverableRegion, UpdateRegion):
    """One `release` region with replicas."""

    def __init__(self, engine: Engine, info: RegionInfo, backup_stores: BackupStores) -> None:
        super().__init__(engine, info, engine.require_updates())
        self.use_backups(info, backup_stores)
        #: Keeps the memory alive that C points to.
        self._shared = (
            ffi.from_buffer("uint64_t[]", self.savers),
            ffi.new("uint16_t[]", len(self.placement.members)),
        )
        self.native.savers, self.native.losses = self._shared
        self.follow_leaders()

    @property
    def withholds_requests(self) -> bool:
        """True while the protocol is paused."""
        return bool(self._updates.status.is_paused)

    def follow_leaders(self) -> None:
        """Tell C which nodes have taken over from dead ones."""
        involved = self._involved(self.backup_stores.replicator.group_config)
        self.native.has_recovered = any(it.leader != it.number for it in involved)
        super().follow_leaders()

    def pause(self) -> None:
        """Abandon all requests, and begin to leave all shared pages."""
        super().pause()
        updates, living = self._updates.native, node_set(self.backup_stores.replicator.group_config.nodes)
        lib.dsm_pause_region(updates, self.native)
        for part in sparse.parts(self.table.states, self.table.owners):
            lib.dsm_abandon_pages(updates, self.native, part.start, part.stop, living)
        self._updates.interrupt()

    def is_valid(self, pages: Pages) -> npt.NDArray[np.bool_]:
        """Return which pages have a valid copy."""
        return np.isin(self.table.states[pages], _VALID) & (self.table.owners[pages] < LOST)

    def resume_after_rebuild(self) -> sparse.Work:
        """Hand the new directory to C."""
        for index, company in enumerate(self.placement.members):
            if company in self._incomplete:
                self.native.losses[index] = LOST + self._incomplete[company]
        holders = self.table.copysets.words
        words = ffi.from_buffer("uint64_t[]", holders)
        for part in sparse.parts(holders):
            lib.dsm_rebuild_entries(self._updates.native, self.native, part.start, part.stop, words)
            yield part.stop - part.start


class UpdateBackups:
    """One node's part in the replication of all `release` regions.

    Parameters
    ----------
    engine
        The node's engine.
    backup_stores
        Stores and replicates the pages.
    supersede
        ``supersede(region, pages)`` is called once this node's backups of these pages are safe.
    soon
        Runs a step in the engine, after the driver has handled other events.
    """

    def __init__(
        self, engine: Engine, backup_stores: BackupStores, supersede: Callable[[int, list[int]], None],
        soon: Callable[[Callable[[], None]], None],
    ) -> None:  # fmt: skip
        self._soon = soon
        self._engine = engine
        self._updates = engine.require_updates()
        self._backup_stores = backup_stores
        self._supersede = supersede
        self._number = ffi.new("uint32_t *")
        self._pages = ffi.new("int64_t[]", DIRECTORY_BLOCK_BYTES // MIN_PAGE_BYTES)
        #: The saved pages of the current release that other companies may have too, as (region, pages).
        self._superseding: list[tuple[int, list[int]]] = []
        #: True from the first step of saving a release until its backups are safe.
        self._is_busy = False
        #: True while another node is making room; see `hold`.
        self._is_held = False
        #: True if a step is due, but `hold` has postponed it.
        self._is_waiting = False
        self._updates.save = self._begin

    # -- releases ----------------------------------------------------------------------------------------

    def hold(self, is_held: bool) -> None:
        """Hold back or resume the rest of a large release, so that the backups can make room."""
        self._is_held = is_held
        if self._is_waiting:
            self._next_step()

    def _begin(self) -> None:
        if not self._is_busy:
            self._is_busy = True
            self._continue()

    def _continue(self) -> None:
        """Save the next parts of the release.  Each is stored on arrival; there is no common commit."""
        for _ in range(_STEP_PARTS):
            count = lib.dsm_take_unsaved(self._updates.native, self._number, self._pages, len(self._pages))
            if not count:
                self._when_safe(self._finish)
                return
            self._save(self._engine.regions[self._number[0]], count)
        if self._backup_stores.replicator.is_congested(self._engine.node):
            self._when_safe(self._next_step)
        else:
            self._soon(self._next_step)

    def _next_step(self) -> None:
        self._is_waiting = self._is_held
        if not self._is_held:
            self._continue()

    def _when_safe(self, step: Callable[[], None]) -> None:
        self._engine.effects.append(WhenSafe(self._engine.node, step))

    def _save(self, region: AnyRegion, count: int) -> None:
        assert isinstance(region, UpdateRegion)
        size, pages = region.page_size, np.frombuffer(ffi.buffer(self._pages), np.int64, count)
        copy = _uninitialized("uint8_t[]", count * size)
        timestamp = lib.dsm_copy_for_backup(self._updates.native, region.native, self._pages, count, copy)
        if not timestamp:
            return
        whole = ffi.buffer(copy)
        contents = [whole[at : at + size] for at in range(0, count * size, size)]
        change = StorePages(region.number, pages.tolist(), contents, [timestamp] * count)
        self._backup_stores.change(region.node, change)
        if len(received := pages[region.has_flag(pages, lib.DSM_HAS_RECEIVED)]):
            region.table.flags[received] &= ~np.uint16(lib.DSM_HAS_RECEIVED)
            self._superseding.append((region.number, received.tolist()))

    def _finish(self) -> None:
        self._is_busy = self._updates.status.is_saving = False
        self._updates.interrupt()
        while self._superseding:
            self._supersede(*self._superseding.pop())

    # -- deaths ------------------------------------------------------------------------------------------

    def pause(self, nodes: Iterable[int]) -> None:
        """Hold back all messages and releases.  Ignore each of `nodes` until it has reported."""
        self._updates.status.is_paused = True
        self._updates.status.unreported = node_set(nodes)[0]

    @property
    def time(self) -> int:
        """The highest Lamport time that this node knows of, also from the backups of dead nodes."""
        return max(int(lib.dsm_updates_time(self._updates.native)), self._backup_stores.latest)

    def note_report(self, node: int, time: int) -> None:
        """Accept a node's messages again.  Later backups get timestamps above `time` (ordering rule 29)."""
        lib.dsm_note_report(self._updates.native, node, time)

    def resume(self) -> None:
        """Continue, because all directories of this node are rebuilt."""
        self._updates.status.is_paused = False
        self._updates.interrupt()
