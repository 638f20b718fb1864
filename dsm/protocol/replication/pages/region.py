"""A `sequential` region with replicas: how it pauses after a death, and how it continues."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import numpy as np
import numpy.typing as npt

from dsm.base.types import RegionInfo
from dsm.protocol.coherence.base import EngineBase
from dsm.protocol.coherence.messages import Message
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.runs import Pages
from dsm.protocol.coherence.sequential.eviction import CopyEvictor
from dsm.protocol.coherence.sequential.requester import Requester
from dsm.protocol.coherence.sequential.serving import Directory, Holder
from dsm.protocol.replication.pages.backup_store import BackupStores
from dsm.protocol.replication.pages.batches import Batcher
from dsm.protocol.replication.pages.roles import (
    BackedUpBase,
    BackedUpDirectory,
    BackedUpEvictor,
    BackedUpHolder,
    BackedUpRequester,
)


class BackedUpRegion(BackedUpBase):
    """One region with replicas.  It calls `on_lowered` after each step of a revocation."""

    requester_class: type[Requester] = BackedUpRequester
    directory_class: type[Directory] = BackedUpDirectory
    holder_class: type[Holder] = BackedUpHolder
    evictor_class: type[CopyEvictor] = BackedUpEvictor

    requester: BackedUpRequester
    directory: BackedUpDirectory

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
        self.handlers = {kind: partial(self._handle, handler) for kind, handler in self.handlers.items()}
        #: While paused: messages from nodes that have resumed.
        self._early: list[Message] = []

    def _handle(self, handler: Callable[[Message], None], message: Message) -> None:
        if self.is_paused:
            self._early.append(message)
        else:
            handler(message)

    def lowered(self, token: int) -> None:
        """Continue a backup batch or a revocation."""
        if not self.batcher.lowered(self, token):
            super().lowered(token)
            self._on_lowered()

    # -- when a node dies --------------------------------------------------------------------------------

    def node_lost(self, node: int) -> None:
        """Fail the requests to a directory that has no successor.  `Recovery` does everything else."""
        requests = self.requester.requests.values()
        if any(self.placement.directory(request.page) == node for request in requests):
            self.requester.directory_lost(node)

    def pause(self) -> None:
        """Abandon all transfers.  Revocations that have started still finish, but without an answer."""
        super().pause()
        self._early.clear()
        self.requester.abandon_requests()
        self.evictor.abandon_requests()
        self.directory.busy.clear()
        self.holder.postponed.clear()

    @property
    def can_report(self) -> bool:
        """False while a revocation is in progress."""
        return not (self.holder.lowering or self.evictor.lowering)

    def is_valid(self, pages: Pages) -> npt.NDArray[np.bool_]:
        """Return which pages have a valid frame."""
        return np.isin(self.table.states[pages], list(self.holder.surviving))

    def resume_after_rebuild(self) -> sparse.Work:
        """Handle the early messages, and repeat the requests."""
        self.inbox.extend(self._early)
        self._early.clear()
        self.retry_waits()
        yield 0
