"""Connects the replication of `release` regions to this node's memory, links and replicator."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from dsm._native.diffs import Buffer
from dsm.manager.pages.driver import PageDriver
from dsm.manager.peers.membership import Membership
from dsm.manager.storage.backup_pages import Shelf
from dsm.protocol.coherence.messages import HomeClaimReport, Replicate, Runs
from dsm.protocol.coherence.release.replicas.home_recovery import HomeRecovery
from dsm.protocol.coherence.release.runs import count_of
from dsm.protocol.wire.companies import GroupConfig, Topic
from dsm.protocol.wire.membership import MetaKind


def connect_home_recovery(members: Membership, pages: PageDriver) -> None:
    """Register a home recovery with the replicator, and exchange its reports over the links."""

    def send(node: int, report: HomeClaimReport) -> None:
        if node in members.links:
            members.send(members.links[node], MetaKind.HOME_CLAIMS, report)

    def take_epoch(config: GroupConfig) -> None:
        pages.run(partial(home_recovery.take_epoch, members.epoch, tuple(members.nodes), config.replicas > 0))

    memory = partial(ReplicaMemory, pages)
    home_recovery = HomeRecovery(pages.engine, memory, send, pages.soon)
    members.on(
        MetaKind.HOME_CLAIMS,
        lambda link, _, report: pages.run(partial(home_recovery.receive, link.node, report)),
    )
    pages.handle_effects({Replicate: lambda effect: effect.action(memory(effect.region))})
    pages.replicator.register(Topic.RELEASE_PAGES, home_recovery)
    members.on_group_config.subscribe(take_epoch)


class ReplicaMemory:
    """The frames, twins and shelves of one region, as a `PageMemory`."""

    def __init__(self, pages: PageDriver, region: int) -> None:
        self.soon: Callable[[Callable[[], None]], None] = pages.soon
        self._pages = pages
        self._region = region
        self._frames = pages.frames[region]
        self.page_size = self._frames.page_size

    def shelf(self, company: int) -> Shelf:
        """Return a company's shelf."""
        return self._pages.backups.shelf(company, self._region)

    def forget(self, company: int) -> None:
        """Delete a company's shelf."""
        self._pages.backups.forget(company, self._region)

    def record(self, company: int, *parts: Buffer) -> None:
        """Send a change immediately, so that the backup stores it while this node continues."""
        replicator = self._pages.replicator
        if replicator.has_backups(company):
            replicator.record(company, Topic.RELEASE_PAGES, b"".join(parts))
            for link in self._pages.links.values():
                link.flush()

    def settled(self, page: int, count: int) -> bytearray:
        """Return a copy of pages without their unflushed writes."""
        return self._pages.twins.of(self._pages.frames[self._region]).settled(page, count)

    def merge(self, page: int, data: bytes) -> None:
        """Make `data` the `settled` pages."""
        self._pages.twins.of(self._pages.frames[self._region]).merge(page, data)

    def encode(self, payload: object, runs: Runs) -> Buffer:
        """Return the part of a diff that changes the pages in `runs`."""
        assert isinstance(payload, memoryview)
        is_whole = count_of(self.named(payload)) == count_of(runs)
        return payload if is_whole else self._frames.forwarded(payload, runs)

    def named(self, diff: Buffer) -> Runs:
        """Return the pages that a diff changes."""
        return self._frames.named(diff)
