"""Keeps the backed-up pages of the companies that this node belongs to.

The leader has a backup store too, because its frames may be dirty again, or gone, when it must fill a backup
or restore a page.  So a takeover copies nothing: the new leader serves pages from its backup store on demand.
"""

from collections.abc import Callable, Iterator, Mapping, MutableMapping
from dataclasses import dataclass, field
from typing import Any

import msgspec
import numpy as np

from dsm.errors import InternalError, WireError
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.runs import Pages, runs_of
from dsm.protocol.replication.pages.timestamps import Timestamps
from dsm.protocol.replication.replicator import Replicator
from dsm.protocol.wire import page_backups as wire
from dsm.protocol.wire.companies import Topic


class BackupStore:
    """The pages that one company keeps of one region."""

    def __init__(self, pages: int, contents: MutableMapping[int, bytes]) -> None:
        self.contents = contents
        #: Nonzero exactly for the pages in `contents`.
        self.timestamps: Timestamps = sparse.zeros(pages, np.int64)


@dataclass
class StoredRegion:
    """The dimensions of a region, and its backup stores by company."""

    pages: int
    page_bytes: int
    #: Maximum number of pages in one change.
    step: int
    #: Returns the storage for a company's new backup store.
    new_contents: Callable[[int], MutableMapping[int, bytes]] = field(default=lambda company: {})
    backup_stores: dict[int, BackupStore] = field(default_factory=dict)

    def of(self, company: int) -> BackupStore:
        """Return a company's backup store, which starts empty."""
        if company not in self.backup_stores:
            self.backup_stores[company] = BackupStore(self.pages, self.new_contents(company))
        return self.backup_stores[company]


class BackupStores:
    """All backup stores on one node; a `Replicated` service."""

    def __init__(self, replicator: Replicator) -> None:
        self.replicator = replicator
        self.regions: dict[int, StoredRegion] = {}
        #: Company -> region -> page -> contents, for the backup batch that has not ended yet.
        self.staged: dict[int, dict[int, dict[int, bytes]]] = {}
        #: The size of all stored pages.
        self.nbytes = 0
        #: The highest timestamp that a `StorePages` has had.
        self.latest = 0
        self._handlers: dict[type, Callable[[int, Any], None]] = {
            wire.StagePages: self._stage,
            wire.EndBackupBatch: self._end,
            wire.StorePages: self._store,
            wire.FreePages: self._free,
        }

    def drop_region(self, number: int) -> None:
        """Forget a destroyed region."""
        region = self.regions.pop(number)
        self.nbytes -= sum(len(it.contents) for it in region.backup_stores.values()) * region.page_bytes

    # -- the leader --------------------------------------------------------------------------------------

    def change(self, company: int, change: wire.BackupStoreChange) -> None:
        """Change a company's backup stores here and on its backups."""
        self._handlers[type(change)](company, change)
        if self.replicator.has_backups(company):
            self.replicator.record(company, Topic.PAGES, wire.encode(change))

    def led(self, region: int) -> dict[int, BackupStore]:
        """Return a region's backup stores for the companies that this node leads."""
        leader, node = self.replicator.leader, self.replicator.node
        return {
            company: each
            for company, each in self.regions[region].backup_stores.items()
            if leader(company) == node
        }

    def newest(self, region: int, page: int, count: int) -> tuple[bytes, int]:
        """Return the newest contents of these pages, and the highest of their timestamps."""
        backup_stores = list(self.led(region).values())
        timestamps = np.array([each.timestamps[page : page + count] for each in backup_stores])
        if not backup_stores or not timestamps.any(axis=0).all():
            raise InternalError(f"cannot restore pages {page}+{count} of region {region}: no backup")
        best = enumerate(timestamps.argmax(axis=0).tolist(), page)
        return b"".join(backup_stores[index].contents[each] for each, index in best), int(timestamps.max())

    def stored(self, region: int, page: int, count: int) -> Iterator[tuple[int, bytes]]:
        """Yield the runs of a range that this node can restore, as their first page and newest contents."""
        if region in self.regions and (backup_stores := self.led(region).values()):
            has_backup = np.any([each.timestamps[page : page + count] for each in backup_stores], axis=0)
            for first, pages in runs_of(page + np.flatnonzero(has_backup)).tolist():
                yield first, self.newest(region, first, pages)[0]

    def free_older(self, region: int, pages: Pages, timestamps: Timestamps) -> None:
        """Delete the contents that are older than these timestamps."""
        for company, backup_store in self.led(region).items():
            kept = backup_store.timestamps[pages]
            if obsolete := pages[(kept > 0) & (kept < timestamps)].tolist():
                self.change(company, wire.FreePages(region, obsolete))

    def snapshot(self, company: int) -> Iterator[bytes]:
        """Yield the staged pages, then the stored ones.  In this order, a commit in between hides none."""
        for number, staged in list(self.staged.get(company, {}).items()):
            for pages in self._steps(number, staged):
                yield wire.encode(wire.StagePages(number, pages, [staged[page] for page in pages]))
        for number, region in list(self.regions.items()):
            if backup_store := region.backup_stores.get(company):
                for pages in self._steps(number, backup_store.contents):
                    contents = [backup_store.contents[page] for page in pages]
                    timestamps = backup_store.timestamps[pages].tolist()
                    yield wire.encode(wire.StorePages(number, pages, contents, timestamps))

    def _steps(self, number: int, contents: Mapping[int, bytes]) -> Iterator[list[int]]:
        """Yield the pages of `contents` in parts, skipping those that are deleted in the meantime."""
        left = list(contents)
        while left and (region := self.regions.get(number)):
            pages = [page for page in left[-region.step :] if page in contents]
            del left[-region.step :]
            if pages:
                yield pages

    def take_over(self, company: int) -> None:
        """Discard the backup batch that the dead leader did not finish (ordering rule 28)."""
        if company in self.staged:
            self.change(company, wire.EndBackupBatch(0))

    # -- a backup ----------------------------------------------------------------------------------------

    def apply(self, company: int, change: bytes) -> None:
        """Apply a leader's change; raise `WireError` if it is malformed."""
        try:
            body = wire.decode_change(change)
        except msgspec.MsgspecError as error:
            raise WireError(f"malformed backup batch of company {company}: {error}") from None
        if not isinstance(body, wire.EndBackupBatch):
            if body.region not in self.regions:  # it was destroyed
                return
            if not _fits(body, self.regions[body.region]):
                raise WireError(f"a backup batch of company {company} does not fit region {body.region}")
        self._handlers[type(body)](company, body)

    def forget(self, company: int) -> None:
        """Delete a company's backup stores."""
        self.staged.pop(company, None)
        for region in self.regions.values():
            if backup_store := region.backup_stores.pop(company, None):
                self.nbytes -= len(backup_store.contents) * region.page_bytes
                backup_store.contents.clear()

    # -- every member ------------------------------------------------------------------------------------

    def _stage(self, company: int, change: wire.StagePages) -> None:
        staged = self.staged.setdefault(company, {}).setdefault(change.region, {})
        staged.update(zip(change.pages, change.contents, strict=True))

    def _end(self, company: int, change: wire.EndBackupBatch) -> None:
        for number, staged in self.staged.pop(company, {}).items():
            if change.timestamp and number in self.regions:
                self._put(self.regions[number], company, staged).timestamps[list(staged)] = change.timestamp
            staged.clear()  # a snapshot may still refer to it

    def _store(self, company: int, change: wire.StorePages) -> None:
        contents = dict(zip(change.pages, change.contents, strict=True))
        self.latest = max(self.latest, *change.timestamps)
        self._put(self.regions[change.region], company, contents).timestamps[change.pages] = change.timestamps

    def _put(self, region: StoredRegion, company: int, contents: dict[int, bytes]) -> BackupStore:
        backup_store = region.of(company)
        before = len(backup_store.contents)
        backup_store.contents.update(contents)
        self.nbytes += (len(backup_store.contents) - before) * region.page_bytes
        return backup_store

    def _free(self, company: int, change: wire.FreePages) -> None:
        backup_store = self.regions[change.region].of(company)
        backup_store.timestamps[change.pages] = 0
        for page in change.pages:
            if page in backup_store.contents:  # `pop` would read it from the disk
                del backup_store.contents[page]
                self.nbytes -= self.regions[change.region].page_bytes


def _fits(change: wire.StagePages | wire.StorePages | wire.FreePages, region: StoredRegion) -> bool:
    count = len(change.pages)
    if not count or max(change.pages) >= region.pages:
        return False
    if isinstance(change, wire.StorePages) and len(change.timestamps) != count:
        return False
    return (
        isinstance(change, wire.FreePages) or list(map(len, change.contents)) == [region.page_bytes] * count
    )
