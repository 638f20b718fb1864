"""A `sequential` or `bounded` region with replicas.

It reports writes to the batcher, and lets no page leave before its contents are safe (ordering rule 27).
After a death, it pauses until the directory is rebuilt, and then restores pages from backup stores.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import numpy.typing as npt
from msgspec.structs import replace

from dsm._native import ffi, lib
from dsm.base.types import RegionInfo
from dsm.protocol.coherence.base import EngineBase
from dsm.protocol.coherence.bounded import BoundedRegion
from dsm.protocol.coherence.messages import Flag, Kind, Message, ReadFrames, SendContents, WriteFrames
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.runs import Pages
from dsm.protocol.coherence.sequential.region import SequentialRegion
from dsm.protocol.replication.pages.backup_store import BackupStores
from dsm.protocol.replication.pages.batches import Batcher
from dsm.protocol.replication.pages.directories import RecoverableRegion


class BackedUpRegion(RecoverableRegion, SequentialRegion):
    """One `sequential` region with replicas.  It calls `on_lowered` after each step of a revocation."""

    def __init__(
        self,
        engine: EngineBase,
        info: RegionInfo,
        batcher: Batcher,
        backup_stores: BackupStores,
        on_lowered: Callable[[], None],
    ) -> None:
        super().__init__(engine, info)
        self.use_backups(info, backup_stores)
        self.batcher = batcher
        self._on_lowered = on_lowered
        self.native.savers = ffi.from_buffer("uint64_t[]", self.savers)
        self.follow_leaders()
        self.handlers[Kind.FETCH] = self._restore
        self.performers |= {
            lib.DSM_DO_ALLOW_WRITES: self._try_to_allow_writes,
            lib.DSM_DO_NOTE_ARRIVAL: lambda it, _: batcher.note_arrival(self, it.page, it.count),
            lib.DSM_DO_MARK_LOST: lambda it, _: self.mark_lost(it.page, it.count),
        }

    # -- writes ------------------------------------------------------------------------------------------

    def writable(self, pages: npt.NDArray[np.int64]) -> npt.NDArray[np.bool_]:
        """Return whether workers may write to each of `pages`, which must be dirty for that."""
        dirty = () if self.batcher.is_frozen else self.batcher.dirty.get(self, ())
        return super().writable(pages) & np.array([page in dirty for page in pages.tolist()], np.bool_)

    def allow_writes(self, page: int, end: int) -> None:
        """Make the EXCLUSIVE pages in [page, end) dirty and writable, unless a batch is being copied."""
        self.batcher.allow_writes(self, page, end)

    def postpones_writes(self) -> bool:
        """Return whether a backup batch is being copied.  If so, the waits are retried afterwards."""
        return self.batcher.postpones(self, self.waits.retry)

    def _try_to_allow_writes(self, pages: Message, _: int) -> bool:
        self.allow_writes(pages.page, pages.page + pages.count)
        return not self.postpones_writes()

    # -- revocations -------------------------------------------------------------------------------------

    def revoked(self, revocation: Any) -> None:
        """Answer a `struct dsm_revocation` once its pages are safe (ordering rule 27)."""
        if self.batcher.is_safe(self, revocation.asked.page, revocation.asked.count):
            super().revoked(revocation)
            self._on_lowered()
        else:
            self.batcher.save(partial(self._saved, revocation.token))

    def _saved(self, token: int) -> None:
        if not self.is_dropped:
            self.revoked(lib.dsm_revocation_of(self.steps.native, token))

    def lowered(self, token: int) -> None:
        """Continue a backup batch or an eviction."""
        if not self.batcher.lowered(self, token):
            super().lowered(token)
            self._on_lowered()

    # -- when a node dies --------------------------------------------------------------------------------

    @property
    def is_recovering(self) -> bool:
        """True from a death until the directory is rebuilt."""
        return bool(self.native.is_recovering)

    @is_recovering.setter
    def is_recovering(self, is_recovering: bool) -> None:
        self.native.is_recovering = is_recovering

    @property
    def withholds_requests(self) -> bool:
        """True while the region is paused."""
        return self.is_recovering

    def node_lost(self, node: int) -> None:
        """Fail the requests to a directory that has no successor.  The rebuild does everything else."""
        self.recovery.directory_lost(node)

    def pause(self) -> None:
        """Abandon all transfers.  Revocations that have started still finish, but without an answer."""
        super().pause()
        for asked in self.requests():
            self.abandon(asked)
        for transaction in self.transactions():
            self.end_transaction(transaction.asked.page)
        self.steps.drop(lambda message: message.region == self.number)
        self.evictor.abandon_requests()
        self.removals.abandon_all()

    @property
    def can_report(self) -> bool:
        """False while a revocation is in progress."""
        return not (self.evictor.lowering or any(token for token, _ in self.revocations()))

    def is_valid(self, pages: Pages) -> npt.NDArray[np.bool_]:
        """Return which pages have a valid frame."""
        return np.isin(self.table.states[pages], list(self.surviving))

    def resume_after_rebuild(self) -> sparse.Work:
        """Handle the messages from nodes that have resumed earlier, and repeat the requests."""
        self.native.is_incomplete = bool(self._incomplete)
        self.waits.retry()
        yield 0

    def _restore(self, fetch: Message) -> None:
        """Hand pages from a backup store to their requester."""
        contents, timestamp = self.backup_stores.newest(self.number, fetch.page, fetch.count)
        data = replace(fetch, kind=Kind.DATA, flags=Flag.WRITE | Flag.CONFIRM, value=timestamp)
        if fetch.node == self.node:
            self.effects.append(WriteFrames(self.number, fetch.page, contents))
            self.send(self.node, data)
        else:
            self.effects.append(SendContents(fetch.node, data, contents))


class BackedUpBoundedRegion(BackedUpRegion, BoundedRegion):
    """One `bounded` region with replicas.

    The owner copies a requested page immediately, but sends the copy only after a later backup batch is safe.
    So a reader never sees a value that the owner's death could undo.
    """

    def _send_copy(self, data: Message, node: int) -> None:
        if self.batcher.is_safe(self, data.page, data.count):
            super()._send_copy(data, node)
            return

        def copied(contents: list[bytes]) -> None:
            self.batcher.save(partial(self.effects.append, SendContents(node, data, b"".join(contents))))

        self.effects.append(ReadFrames(self.number, np.array([[data.page, data.count]], np.int64), copied))
