"""How a region with replicas reports its pages after a death, and rebuilds its directory from all reports."""

import abc
from collections.abc import Callable, Iterator

import numpy as np
import numpy.typing as npt

from dsm.base.limits import MAX_REPLICATED_NODES
from dsm.base.types import RegionInfo
from dsm.protocol.coherence.base import RegionBase
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.page_table.placement import Placement
from dsm.protocol.coherence.page_table.rows import Rows
from dsm.protocol.coherence.page_table.table import LOST
from dsm.protocol.coherence.runs import Pages
from dsm.protocol.replication.pages.backup_store import BackupStores
from dsm.protocol.replication.pages.timestamps import Timestamps
from dsm.protocol.wire.companies import NO_LEADER, Company, GroupConfig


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


class RecoverableRegion(RegionBase):
    """What all regions with replicas have in common.  A subclass calls `use_backups` at creation."""

    #: True from a death until the directory is rebuilt.  The roles send nothing in that time.
    is_recovering = False
    is_dropped = False
    needs_releases = True

    def use_backups(self, info: RegionInfo, backup_stores: BackupStores) -> None:
        """Let the directory follow the leaders of its companies."""
        self.backup_stores = backup_stores
        self._founders = info.members
        self._companies, self.placement = self.placement, LeaderPlacement(info, self.engine.leader)
        #: For each page in this directory, a bit mask of the companies that may have a backup of it.
        self.savers = sparse.zeros(info.pages, np.uint64)
        #: The companies whose directory entries this node has.
        self._served = self._led()
        #: Company whose directory was inherited after a loss -> a lost company.
        self._incomplete: dict[int, int] = {}
        #: While paused: (node, pages, timestamps) as reported.
        self.reports: list[tuple[int, Pages, Timestamps]] = []

    def page_records(self) -> list[sparse.Table]:
        """Return the tables that show which pages were touched, including those of the backups."""
        stores = self.backup_stores.regions[self.number].backup_stores.values()
        return [*super().page_records(), *(store.timestamps for store in stores)]

    def _led(self) -> set[int]:
        return {
            company for company in range(MAX_REPLICATED_NODES) if self.engine.leader(company) == self.node
        }

    # -- when a node dies --------------------------------------------------------------------------------

    def pause(self) -> None:
        """Abandon all transfers."""
        self.is_recovering = True
        self.reports.clear()
        self.follow_leaders()

    def follow_leaders(self) -> None:
        """Tell C which nodes have taken over from dead ones."""
        members = self._companies.members
        self._companies.native.members[0 : len(members)] = list(map(self.engine.leader, members))

    @property
    def can_report(self) -> bool:
        """False while the `holdings` of a paused region may still change."""
        return True

    @abc.abstractmethod
    def is_valid(self, pages: Pages) -> npt.NDArray[np.bool_]:
        """Return which pages have a valid frame."""

    @abc.abstractmethod
    def resume_after_rebuild(self) -> sparse.Work:
        """Continue with the new `table.owners` and `table.copysets`."""

    def holdings(self) -> Iterator[tuple[Pages, Timestamps, int]]:
        """Yield the pages with a valid frame (timestamp 0), then the other pages of each backup store.

        Each part includes the number of pages that were examined for it.
        """
        for pages in sparse.nonzero_parts(self.table.states):
            valid = pages[self.is_valid(pages)]
            yield valid, np.zeros(len(valid), np.int64), len(pages)
        for backup_store in self.backup_stores.led(self.number).values():
            for pages in sparse.nonzero_parts(backup_store.timestamps):
                stored = pages[~self.is_valid(pages)]
                yield stored, backup_store.timestamps[stored], len(pages)

    def rebuild(self, group_config: GroupConfig) -> sparse.Work:
        """Rebuild the directory from all reports, and continue.

        A valid frame is always current.  Without one, the backup with the highest timestamp is.
        """
        table = self.table
        for used in sparse.nonzero_parts(table.owners):
            listed = used[self.placement.directories(used) == self.node]
            table.owners[listed] = table.copysets.words[listed] = 0
            yield len(used)
        best = sparse.zeros(table.pages, np.int64)
        for node, pages, timestamps in self.reports:
            table.copysets.words[pages[timestamps == 0]] |= np.uint64(1 << node)
            ranks = np.where(timestamps == 0, np.iinfo(np.int64).max, timestamps)
            is_better = ranks > best[pages]
            best[pages[is_better]] = ranks[is_better]
            table.owners[pages[is_better]] = node + 1
            yield len(pages)
        self.reports.clear()
        involved = self._involved(group_config)
        lost = [each.number for each in involved if each.leader == NO_LEADER]
        yield from self._inherit(sum(1 << each.number for each in involved), lost)
        for company in lost:
            self._lose(company)
        self.is_recovering = False
        self.mark_lost(0, sparse.PART_PAGES)  # so that `dsm status` counts them, unless the region is large
        yield from self.resume_after_rebuild()

    def _involved(self, group_config: GroupConfig) -> list[Company]:
        """Leave out the nodes that died before the region was created, and so have never written to it."""
        founders = self._founders
        return [it for it in group_config.companies if it.number in founders or it.number > max(founders)]

    def _inherit(self, savers: int, lost: list[int]) -> sparse.Work:
        """Assume that any company has written the pages whose directory node died.

        After the loss of a company, that includes the pages that look untouched (`mark_lost`).
        """
        table = self.table
        inherited = list(self._led() - self._served)
        if lost:
            self._incomplete |= dict.fromkeys(inherited, lost[-1])
        for pages in sparse.nonzero_parts(table.owners) if inherited else ():
            self.savers[pages[np.isin(self._companies.directories(pages), inherited)]] = savers
            yield len(pages)
        self._served.update(inherited)  # last, because another death may interrupt this

    def mark_lost(self, page: int, count: int) -> None:
        """Mark pages as lost if they look untouched, but a lost company may have written them."""
        if self._incomplete and not self.is_recovering:
            pages = page + np.flatnonzero(self.table.owners[page : page + count] == 0)
            companies = self._companies.directories(pages)
            for company, lost in self._incomplete.items():
                theirs = pages[companies == company]
                self.table.owners[theirs] = LOST + lost
                self.savers[theirs] |= np.uint64(1 << lost)

    def rows(self, page: int, count: int) -> Rows:
        """Return what this node knows about these pages, for the page table that users see."""
        self.mark_lost(page, count)
        return super().rows(page, count)

    def _lose(self, company: int) -> None:
        """Mark pages as lost if their newest backup may have been lost with a company."""
        table, savers = self.table, self.savers
        pages = sparse.nonzero(savers)
        is_lost = (savers[pages] & np.uint64(1 << company) != 0) & (table.copysets.words[pages] == 0)
        table.owners[pages[is_lost]] = LOST + company
