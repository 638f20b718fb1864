"""A `sequential` region with replicas: how it pauses after a death, and how it rebuilds its directory."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial

import numpy as np

from dsm.base.limits import MAX_REPLICATED_NODES
from dsm.base.types import RegionInfo
from dsm.protocol.coherence.base import EngineBase
from dsm.protocol.coherence.messages import Message
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.page_table.placement import Placement
from dsm.protocol.coherence.page_table.rows import Rows
from dsm.protocol.coherence.page_table.table import LOST
from dsm.protocol.coherence.release.runs import Pages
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
from dsm.protocol.replication.pages.timestamps import Timestamps
from dsm.protocol.wire.companies import NO_LEADER, GroupConfig


class LeaderPlacement(Placement):
    """A placement that returns the leader of each page's directory company."""

    def __init__(self, info: RegionInfo, leader: Callable[[int], int]) -> None:
        super().__init__(info)
        self._leader = leader

    def directory(self, page: int) -> int:
        """Return the node that keeps the entry of `page`."""
        return self._leader(super().directory(page))

    def directories(self, pages: Pages) -> Pages:
        """Return the nodes that keep the entries of `pages`."""
        leaders = np.array([self._leader(company) for company in range(MAX_REPLICATED_NODES)], np.int64)
        return leaders[super().directories(pages)]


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
        self.batcher = batcher
        self.backup_stores = backup_stores
        self._on_lowered = on_lowered
        self._members = info.members
        self._companies, self.placement = self.placement, LeaderPlacement(info, engine.leader)
        self.handlers = {kind: partial(self._handle, handler) for kind, handler in self.handlers.items()}
        #: The companies whose directory entries this node has.
        self._served = self._led()
        #: Company whose directory was inherited after a loss -> a lost company.
        self._incomplete: dict[int, int] = {}
        #: While paused: messages from nodes that have resumed, and (node, pages, timestamps) as reported.
        self._early: list[Message] = []
        self.reports: list[tuple[int, Pages, Timestamps]] = []

    def page_records(self) -> list[sparse.Table]:
        """Return the tables that show which pages were touched, including those of the backups."""
        stores = self.backup_stores.regions[self.number].backup_stores.values()
        return [*super().page_records(), *(store.timestamps for store in stores)]

    def _led(self) -> set[int]:
        return {
            company for company in range(MAX_REPLICATED_NODES) if self.engine.leader(company) == self.node
        }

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
        self.is_paused = True
        self._early.clear()
        self.reports.clear()
        self.requester.abandon_requests()
        self.evictor.abandon_requests()
        self.directory.busy.clear()
        self.holder.postponed.clear()

    def holdings(self) -> Iterator[tuple[Pages, Timestamps, int]]:
        """Yield the pages with a valid frame (timestamp 0), then the other pages of each backup store.

        Each part includes the number of pages that were examined for it.
        """
        states = self.table.states
        is_valid = np.zeros(256, np.bool_)
        is_valid[list(self.holder.surviving)] = True
        for pages in sparse.nonzero_parts(states):
            valid = pages[is_valid[states[pages]]]
            yield valid, np.zeros(len(valid), np.int64), len(pages)
        for backup_store in self.backup_stores.led(self.number).values():
            for pages in sparse.nonzero_parts(backup_store.timestamps):
                stored = pages[~is_valid[states[pages]]]
                yield stored, backup_store.timestamps[stored], len(pages)

    def rebuild(self, group_config: GroupConfig) -> sparse.Work:
        """Rebuild the directory from all reports, and continue.

        A valid frame is always current.  Without one, the backup with the highest timestamp is.
        """
        table = self.table
        for used in sparse.nonzero_parts(table.owners):
            table.owners[used] = table.copysets.words[used] = 0
            yield len(used)
        best = sparse.zeros(table.pages, np.int64)
        for node, pages, timestamps in self.reports:
            table.copysets.add(pages[timestamps == 0], 1 << node)
            ranks = np.where(timestamps == 0, np.iinfo(np.int64).max, timestamps)
            is_better = ranks > best[pages]
            best[pages[is_better]] = ranks[is_better]
            table.owners[pages[is_better]] = node + 1
            yield len(pages)
        self.reports.clear()
        # Nodes that died before the region was created have never written to it.
        involved = [
            c for c in group_config.companies if c.number in self._members or c.number > max(self._members)
        ]
        lost = [each.number for each in involved if each.leader == NO_LEADER]
        yield from self._inherit(sum(1 << each.number for each in involved), lost)
        for company in lost:
            self._lose(company)
        self.is_paused = False
        self.mark_lost(0, sparse.PART_PAGES)  # so that `dsm status` counts them, unless the region is large
        self.inbox.extend(self._early)
        self._early.clear()
        self.retry_waits()

    def _inherit(self, writers: int, lost: list[int]) -> sparse.Work:
        """Assume that any company has written the pages whose directory node died.

        After the loss of a company, that includes the pages that look untouched (`mark_lost`).
        """
        table = self.table
        inherited = list(self._led() - self._served)
        if lost:
            self._incomplete |= dict.fromkeys(inherited, lost[-1])
        for pages in sparse.nonzero_parts(table.owners) if inherited else ():
            self.directory.writers[pages[np.isin(self._companies.directories(pages), inherited)]] = writers
            yield len(pages)
        self._served.update(inherited)  # last, because another death may interrupt this

    def mark_lost(self, page: int, count: int) -> None:
        """Mark pages as lost if they look untouched, but a lost company may have written them."""
        if self._incomplete and not self.is_paused:
            pages = page + np.flatnonzero(self.table.owners[page : page + count] == 0)
            companies = self._companies.directories(pages)
            for company, lost in self._incomplete.items():
                theirs = pages[companies == company]
                self.table.owners[theirs] = LOST + lost
                self.directory.writers[theirs] |= np.uint64(1 << lost)

    def rows(self, page: int, count: int) -> Rows:
        """Return what this node knows about these pages, for the page table that users see."""
        self.mark_lost(page, count)
        return super().rows(page, count)

    def _lose(self, company: int) -> None:
        """Mark pages as lost if their newest backup may have been lost with a company."""
        table, writers = self.table, self.directory.writers
        pages = sparse.nonzero(writers)
        is_lost = (writers[pages] & np.uint64(1 << company) != 0) & (table.copysets.words[pages] == 0)
        table.owners[pages[is_lost]] = LOST + company
