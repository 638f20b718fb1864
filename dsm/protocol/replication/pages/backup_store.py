"""Keeps the savepointed pages of the companies that this node belongs to.

The leader has an archive too, because its frames may be dirty again, or gone, when it must fill a backup or
restore a page.  So a takeover copies nothing: the new leader serves pages from its archive on demand.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, MutableMapping
from dataclasses import dataclass, field
from typing import Any

import msgspec
import numpy as np

from dsm.errors import InternalError, WireError
from dsm.protocol.coherence.release.runs import Pages
from dsm.protocol.replication.pages.timestamps import Stamps
from dsm.protocol.replication.replicator import Replicator
from dsm.protocol.wire import page_backups as wire
from dsm.protocol.wire.companies import Topic


class Archive:
    """The pages that one company keeps of one region."""

    def __init__(self, pages: int, contents: MutableMapping[int, bytes]) -> None:
        self.contents = contents
        #: Nonzero exactly for the pages in `contents`.
        self.stamps: Stamps = np.zeros(pages, np.int64)


@dataclass
class ArchivedRegion:
    """The dimensions of a region, and its archives by company."""

    pages: int
    page_bytes: int
    #: Maximum number of pages in one change.
    step: int
    #: Returns the storage for a company's new archive.
    new_contents: Callable[[int], MutableMapping[int, bytes]] = field(default=lambda company: {})
    archives: dict[int, Archive] = field(default_factory=dict)

    def of(self, company: int) -> Archive:
        """Return a company's archive, which starts empty."""
        if company not in self.archives:
            self.archives[company] = Archive(self.pages, self.new_contents(company))
        return self.archives[company]


class Archives:
    """All archives on one node; a `Replicated` service."""

    def __init__(self, replicator: Replicator) -> None:
        self.replicator = replicator
        self.regions: dict[int, ArchivedRegion] = {}
        #: Company -> region -> page -> contents, for the savepoint that has not ended yet.
        self.staged: dict[int, dict[int, dict[int, bytes]]] = {}
        self._handlers: dict[type, Callable[[int, Any], None]] = {
            wire.StagePages: self._stage,
            wire.EndSavepoint: self._end,
            wire.StorePages: self._store,
            wire.FreePages: self._free,
        }

    @property
    def nbytes(self) -> int:
        """The size of all archived pages."""
        regions = self.regions.values()
        return sum(len(it.contents) * each.page_bytes for each in regions for it in each.archives.values())

    # -- the leader --------------------------------------------------------------------------------------

    def change(self, company: int, change: wire.ArchiveChange) -> None:
        """Change a company's archives here and on its backups."""
        self._handlers[type(change)](company, change)
        if self.replicator.has_backups(company):
            self.replicator.record(company, Topic.SEQUENTIAL_PAGES, wire.encode(change))

    def led(self, region: int) -> dict[int, Archive]:
        """Return a region's archives for the companies that this node leads."""
        leader, node = self.replicator.leader, self.replicator.node
        return {
            company: each
            for company, each in self.regions[region].archives.items()
            if leader(company) == node
        }

    def newest(self, region: int, page: int, count: int) -> tuple[bytes, int]:
        """Return the newest contents of these pages, and the highest of their stamps."""
        archives = list(self.led(region).values())
        stamps = np.array([each.stamps[page : page + count] for each in archives])
        if not archives or not stamps.any(axis=0).all():
            raise InternalError(f"cannot restore pages {page}+{count} of region {region}: no savepoint")
        best = enumerate(stamps.argmax(axis=0).tolist(), page)
        return b"".join(archives[index].contents[each] for each, index in best), int(stamps.max())

    def free_older(self, region: int, pages: Pages, stamps: Stamps) -> None:
        """Delete the contents that are older than these stamps."""
        for company, archive in self.led(region).items():
            kept = archive.stamps[pages]
            if obsolete := pages[(kept > 0) & (kept < stamps)].tolist():
                self.change(company, wire.FreePages(region, obsolete))

    def snapshot(self, company: int) -> Iterator[bytes]:
        """Yield the staged pages, then the stored ones.  In this order, a commit in between hides none."""
        for number, staged in list(self.staged.get(company, {}).items()):
            for pages in self._steps(number, staged):
                yield wire.encode(wire.StagePages(number, pages, [staged[page] for page in pages]))
        for number, region in list(self.regions.items()):
            if archive := region.archives.get(company):
                for pages in self._steps(number, archive.contents):
                    contents = [archive.contents[page] for page in pages]
                    stamps = archive.stamps[pages].tolist()
                    yield wire.encode(wire.StorePages(number, pages, contents, stamps))

    def _steps(self, number: int, contents: Mapping[int, bytes]) -> Iterator[list[int]]:
        """Yield the pages of `contents` in parts, skipping those that are deleted in the meantime."""
        left = list(contents)
        while left and (region := self.regions.get(number)):
            pages = [page for page in left[-region.step :] if page in contents]
            del left[-region.step :]
            if pages:
                yield pages

    def take_over(self, company: int) -> None:
        """Discard the savepoint that the dead leader did not finish (ordering rule 37)."""
        if company in self.staged:
            self.change(company, wire.EndSavepoint(0))

    # -- a backup ----------------------------------------------------------------------------------------

    def apply(self, company: int, change: bytes) -> None:
        """Apply a leader's change; raise `WireError` if it is malformed."""
        try:
            body = wire.decode_change(change)
        except msgspec.MsgspecError as error:
            raise WireError(f"malformed savepoint of company {company}: {error}") from None
        if not isinstance(body, wire.EndSavepoint):
            if body.region not in self.regions:  # it was destroyed
                return
            if not _fits(body, self.regions[body.region]):
                raise WireError(f"a savepoint of company {company} does not fit region {body.region}")
        self._handlers[type(body)](company, body)

    def forget(self, company: int) -> None:
        """Delete a company's archives."""
        self.staged.pop(company, None)
        for region in self.regions.values():
            if archive := region.archives.pop(company, None):
                archive.contents.clear()

    # -- every member ------------------------------------------------------------------------------------

    def _stage(self, company: int, change: wire.StagePages) -> None:
        staged = self.staged.setdefault(company, {}).setdefault(change.region, {})
        staged.update(zip(change.pages, change.contents, strict=True))

    def _end(self, company: int, change: wire.EndSavepoint) -> None:
        for number, staged in self.staged.pop(company, {}).items():
            if change.stamp and number in self.regions:
                archive = self.regions[number].of(company)
                archive.contents.update(staged)
                archive.stamps[list(staged)] = change.stamp
            staged.clear()  # a snapshot may still refer to it

    def _store(self, company: int, change: wire.StorePages) -> None:
        archive = self.regions[change.region].of(company)
        archive.contents.update(zip(change.pages, change.contents, strict=True))
        archive.stamps[change.pages] = change.stamps

    def _free(self, company: int, change: wire.FreePages) -> None:
        archive = self.regions[change.region].of(company)
        archive.stamps[change.pages] = 0
        for page in change.pages:
            if page in archive.contents:  # `pop` would read it from the disk
                del archive.contents[page]


def _fits(change: wire.StagePages | wire.StorePages | wire.FreePages, region: ArchivedRegion) -> bool:
    count = len(change.pages)
    if not count or max(change.pages) >= region.pages:
        return False
    if isinstance(change, wire.StorePages) and len(change.stamps) != count:
        return False
    return (
        isinstance(change, wire.FreePages) or list(map(len, change.contents)) == [region.page_bytes] * count
    )
