"""Tracks the dirty pages of a node, and saves them in backup batches.

An EXCLUSIVE page is mapped read-only until a worker writes to it.  For each batch, the node revokes write
access to all dirty pages, copies them to its company's backup stores, and commits them together.  No page
becomes writable in between, so the batch shows the node's memory at one instant (ordering rule 28).  Only
pages that are pinned for writing stay writable; they are part of every batch.

Batches run one at a time.  Requests that arrive during one share the next.
"""

import re
from collections import deque
from collections.abc import Callable
from functools import partial

import numpy as np

from dsm.protocol.coherence.base import EngineBase, RegionBase
from dsm.protocol.coherence.messages import Level, LowerRuns, Raise, ReadFrames, WhenSafe
from dsm.protocol.coherence.page_table.states import State
from dsm.protocol.coherence.runs import Pages, runs_of
from dsm.protocol.replication.pages.backup_store import BackupStores
from dsm.protocol.wire.page_backups import EndBackupBatch, StagePages

_READ, _WRITE = int(Level.READ), int(Level.WRITE)
_EXCLUSIVE_RUN = re.compile(b"%c+" % State.EXCLUSIVE)


class Batcher:
    """Makes the backup batches of one node.

    Parameters
    ----------
    engine
        The node's engine.
    backup_stores
        Stores and replicates the batches.
    supersede
        ``supersede(region, pages)`` is called once this node's backups of these pages are safe.
    """

    def __init__(
        self, engine: EngineBase, backup_stores: BackupStores, supersede: Callable[[int, list[int]], None]
    ) -> None:
        self._engine = engine
        self._backup_stores = backup_stores
        self._supersede = supersede
        #: Pages that have been writable since the last batch began.  No set is empty.
        self.dirty: dict[RegionBase, set[int]] = {}
        #: The size of the pages that have become dirty since a batch was last requested.
        self.unrequested_bytes = 0
        #: Pages that came from another node and have not been saved here yet.
        self.arrived: dict[RegionBase, set[int]] = {}
        #: True from the start of a batch until its pages are copied.
        self.is_frozen = False
        self._after_thaw: dict[RegionBase, Callable[[], None]] = {}
        #: The current batch: its pages, the tokens of its revocations, and the parts left to copy.
        self._saving: dict[RegionBase, set[int]] = {}
        self._lowering: dict[RegionBase, int] = {}
        self._parts: deque[tuple[RegionBase, Pages]] = deque()
        #: Callbacks that wait for the current batch (empty between batches), and for the next.
        self._current: list[Callable[[], None]] = []
        self._next: list[Callable[[], None]] = []

    # -- dirty pages -------------------------------------------------------------------------------------

    def allow_writes(self, region: RegionBase, page: int, end: int) -> None:
        """Make the EXCLUSIVE pages in [page, end) writable, unless a batch is being copied."""
        if self.is_frozen:
            return
        for run in _EXCLUSIVE_RUN.finditer(region.table.state, page, end):
            low, high = run.span()
            dirty = self.dirty.setdefault(region, set())
            before = len(dirty)
            dirty.update(range(low, high))
            self.unrequested_bytes += (len(dirty) - before) * region.page_size
            region.effects.append(Raise(region.number, low, high - low, _WRITE))

    def note_arrival(self, region: RegionBase, page: int, count: int) -> None:
        """Remember that the next backup of these pages supersedes another company's."""
        self.arrived.setdefault(region, set()).update(range(page, page + count))

    def postpones(self, region: RegionBase, retry: Callable[[], None]) -> bool:
        """Return whether writers must wait.  If so, call the region's `retry` once they may continue."""
        if self.is_frozen:
            self._after_thaw[region] = retry
        return self.is_frozen

    def is_safe(self, region: RegionBase, page: int, count: int) -> bool:
        """Return whether the contents of these pages would survive this node."""
        pages = range(page, page + count)
        return all(
            region not in each or each[region].isdisjoint(pages) for each in (self.dirty, self._saving)
        )

    def drop_region(self, region: RegionBase) -> None:
        """Forget a destroyed region."""
        for each in (self.dirty, self.arrived, self._saving, self._after_thaw):
            each.pop(region, None)
        self._parts = deque(part for part in self._parts if part[0] is not region)
        if region in self._lowering:
            self.lowered(region, self._lowering[region])

    # -- a backup batch ------------------------------------------------------------------------------------

    def save(self, then: Callable[[], None]) -> None:
        """Call `then` once all writes so far are safe, possibly before this returns."""
        self.unrequested_bytes = 0
        if self._current:
            (self._next if self.dirty else self._current).append(then)
        else:
            self._next.append(then)
            self._begin()

    def _begin(self) -> None:
        self._current, self._next = self._next, []
        if not self.dirty:
            self._finish()
            return
        self.is_frozen = True
        self._saving, self.dirty = self.dirty, {}
        for region, dirty in self._saving.items():
            pages = np.array(sorted(dirty), np.int64)
            step = region.placement.chunk_pages
            self._parts.extend((region, pages[at : at + step]) for at in range(0, len(pages), step))
            self._protect(region, pages)
        if not self._lowering:
            self._copy_next()

    def _protect(self, region: RegionBase, pages: Pages) -> None:
        for low, high, write in region.pins:
            if write:
                self.dirty.setdefault(region, set()).update(range(low, high))
                pages = pages[(pages < low) | (pages >= high)]
        if len(pages):
            token = self._lowering[region] = self._engine.next_token(region)
            region.effects.append(LowerRuns(region.number, runs_of(pages), _READ, token))

    def lowered(self, region: RegionBase, token: int) -> bool:
        """Continue after a revocation; return False if it does not belong to the batch."""
        if self._lowering.get(region) != token:
            return False
        del self._lowering[region]
        if not self._lowering:
            self._copy_next()
        return True

    def _copy_next(self) -> None:
        engine = self._engine
        if self._parts and self._backup_stores.replicator.is_congested(engine.node):
            engine.effects.append(WhenSafe(engine.node, self._copy_part))
        else:
            self._copy_part()

    def _copy_part(self) -> None:
        if not self._parts:  # all are copied, or their region was destroyed
            self._commit()
            return
        region, pages = self._parts.popleft()
        region.effects.append(ReadFrames(region.number, runs_of(pages), partial(self._stage, region, pages)))

    def _stage(self, region: RegionBase, pages: Pages, contents: list[bytes]) -> None:
        self._backup_stores.change(region.node, StagePages(region.number, pages.tolist(), contents))
        self._copy_next()

    def _commit(self) -> None:
        engine = self._engine
        engine.steps.native.clock += 1
        self._backup_stores.change(engine.node, EndBackupBatch(engine.steps.native.clock))
        self.is_frozen = False
        retries, self._after_thaw = self._after_thaw, {}
        for retry in retries.values():
            retry()
        engine.effects.append(WhenSafe(engine.node, self._finish))

    def _finish(self) -> None:
        saved, self._saving = self._saving, {}
        for region, pages in saved.items():
            if moved := pages & self.arrived.get(region, set()):
                self.arrived[region] -= moved
                self._supersede(region.number, list(moved))
        waiting, self._current = self._current, []
        for then in waiting:
            then()
        if self._next and not self._current:
            self._begin()
