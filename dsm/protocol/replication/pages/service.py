"""Connects backup batches, backup stores and recovery to a node's engine and replicator."""

from collections.abc import Callable, MutableMapping
from functools import partial
from typing import Any

import msgspec
import numpy as np

from dsm.base.limits import SUPERSEDED_BYTES
from dsm.base.types import RegionInfo
from dsm.errors import WireError
from dsm.protocol.coherence.base import EngineBase
from dsm.protocol.coherence.engine import AnyRegion, Engine
from dsm.protocol.coherence.messages import SendPageReport, WhenSafe
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.replication.pages.backup_store import BackupStores, StoredRegion
from dsm.protocol.replication.pages.batches import Batcher
from dsm.protocol.replication.pages.directories import RecoverableRegion
from dsm.protocol.replication.pages.region import BackedUpBoundedRegion, BackedUpRegion
from dsm.protocol.replication.pages.timestamps import pack_runs, unpack_runs
from dsm.protocol.replication.pages.updates import BackedUpUpdateRegion, UpdateBackups
from dsm.protocol.replication.replicator import Replicator
from dsm.protocol.wire import page_backups as wire
from dsm.protocol.wire.companies import Topic
from dsm.protocol.wire.page_backups import Holdings, HoldingsEnd, PageReport


class Recovery(msgspec.Struct, eq=False):
    """Restarts the coherence protocol of all backed-up regions after a death.

    Each survivor abandons its transfers and reports its holdings to the directory nodes.  It ignores a node's
    coherence messages until that node's report has arrived, and continues when it has all reports (ordering
    rule 30).  A page that was in flight needs no special care, because it was saved before it left.  Another
    death starts the recovery again.
    """

    _engine: EngineBase
    _replicator: Replicator
    _regions: dict[int, RecoverableRegion]
    _updates: UpdateBackups | None
    _send: Callable[[int, PageReport], None]
    _soon: Callable[[Callable[[], None]], None]
    #: After about this many pages, the recovery lets the driver handle other events.
    step_pages: int = sparse.PART_PAGES
    _has_begun_report: bool = False
    #: The number of deaths so far, which identifies a recovery.
    _deaths: int = 0
    #: Nodes whose reports are missing; empty outside a recovery.
    awaited: set[int] = msgspec.field(default_factory=set)
    #: Inherited companies whose last backup batches may not have reached all backups.
    _unsafe: set[int] = msgspec.field(default_factory=set)

    @property
    def nodes(self) -> list[int]:
        """The live nodes."""
        return self._replicator.group_config.nodes

    def _count_deaths(self) -> bool:
        """Return whether the group configuration shows new deaths."""
        before, self._deaths = self._deaths, len(self._replicator.group_config.companies) - len(self.nodes)
        return self._deaths != before

    def join(self) -> None:
        """Adopt the first group configuration.  Others may be waiting to hear that this node has no pages."""
        if self._count_deaths():
            for region in self._regions.values():
                region.follow_leaders()
            for node in self.nodes:
                self._send(node, HoldingsEnd(self._deaths))

    def begin(self) -> None:
        """Start a recovery if a node has died since the last call."""
        if not self._count_deaths():
            return
        node = self._engine.node
        self._has_begun_report = False
        self.awaited.clear()
        self.awaited.update(self.nodes)
        if self._updates:
            self._updates.pause(self.nodes)
        for region in self._regions.values():
            region.pause()
        self._unsafe = {
            c.number for c in self._replicator.group_config.companies if c.leader == node != c.number
        }
        for company in sorted(self._unsafe):  # ordering rule 20
            self._engine.effects.append(WhenSafe(company, partial(self._now_safe, self._deaths, company)))
        self.report()

    def _now_safe(self, deaths: int, company: int) -> None:
        if deaths == self._deaths:
            self._unsafe.discard(company)
            self.report()

    def report(self) -> None:
        """Send this node's holdings, if they are due and can no longer change."""
        here = self._engine.node
        if here not in self.awaited or self._unsafe or self._has_begun_report:
            return
        if not all(region.can_report for region in self._regions.values()):
            return
        self._has_begun_report = True
        # This node comes last, because its own report may end the recovery and cause new requests.
        self._continue(self._deaths, self._report_to(sorted(self.nodes, key=lambda node: node == here)))

    def _report_to(self, nodes: list[int]) -> sparse.Work:
        yield from self._for_each_region(partial(self._report_region, nodes))
        for node in nodes:
            self._send(node, HoldingsEnd(self._deaths, self._updates.time if self._updates else 0))

    def _report_region(self, nodes: list[int], region: RecoverableRegion) -> sparse.Work:
        for pages, timestamps, examined in region.holdings():
            if len(pages):
                directories = region.placement.directories(pages)
                for node in nodes:
                    theirs = directories == node
                    for runs in pack_runs(pages[theirs], timestamps[theirs]):
                        self._send(node, Holdings(self._deaths, region.number, runs))
            yield examined

    def _for_each_region(self, work_on: Callable[[RecoverableRegion], sparse.Work]) -> sparse.Work:
        for region in list(self._regions.values()):
            work = work_on(region)
            while not region.is_dropped and (pages := next(work, None)) is not None:
                yield pages

    def _continue(self, deaths: int, work: sparse.Work) -> None:
        """Take a step and schedule the next one, unless another death has restarted the recovery."""
        if deaths == self._deaths and sparse.advance(work, self.step_pages):
            self._soon(partial(self._continue, deaths, work))

    def add_holdings(self, sender: int, report: Holdings) -> None:
        """Keep a part of a node's report."""
        region = self._regions.get(report.region)
        if region is not None and report.deaths == self._deaths and sender in self.awaited:
            region.reports.append((sender, *unpack_runs(report.runs, region.table.pages)))

    def end_holdings(self, sender: int, report: HoldingsEnd) -> None:
        """Note that a report is complete, and rebuild the directories after the last one."""
        if report.deaths == self._deaths and sender in self.awaited:
            self.awaited.remove(sender)
            if self._updates:
                self._updates.note_report(sender, report.time)
            if not self.awaited:
                # Rebuild in a later step, or C's messages would overtake this node's queued report.
                self._soon(partial(self._continue, self._deaths, self._rebuild()))

    def _rebuild(self) -> sparse.Work:
        config = self._replicator.group_config
        yield from self._for_each_region(lambda it: it.rebuild(config) if it.is_recovering else iter(()))
        if self._updates:
            self._updates.resume()


class BackupBatchService:
    """The regions with replicas on one node.

    Parameters
    ----------
    engine, replicator
        The service registers itself with both.  `release` regions need `Engine.updates` to be set first.
    run
        Calls `Engine.run` with a step, and carries out the effects.
    soon
        Like `run`, but after the driver has handled other events.
    new_contents
        Returns the storage for a new backup store of a region and a company.  None uses a dict.
    """

    def __init__(
        self,
        engine: Engine,
        replicator: Replicator,
        run: Callable[[Callable[[], None]], None],
        soon: Callable[[Callable[[], None]], None],
        new_contents: Callable[[int, int], MutableMapping[int, bytes]] | None = None,
    ) -> None:
        self._engine = engine
        self._run = run
        self.regions: dict[int, RecoverableRegion] = {}
        self.backup_stores = BackupStores(replicator)
        self._new_contents = new_contents or (lambda region, company: {})
        self.batcher = Batcher(engine, self.backup_stores, self._supersede)
        self.updates = (
            UpdateBackups(engine, self.backup_stores, self._supersede, soon) if engine.updates else None
        )
        self.recovery = Recovery(engine, replicator, self.regions, self.updates, self._send, soon)
        #: Region -> page -> a safe timestamp, if other companies may keep older contents.
        self._superseding: dict[int, dict[int, int]] = {}
        self.superseding_bytes = SUPERSEDED_BYTES
        self._handlers: dict[type, Callable[[int, Any], None]] = {
            wire.Holdings: self.recovery.add_holdings,
            wire.HoldingsEnd: self.recovery.end_holdings,
            wire.Superseded: self._free,
        }
        engine.use_backups(self._add_region, self._drop_region)
        replicator.register(Topic.PAGES, self.backup_stores)
        replicator.on_enabled.append(lambda: run(self.recovery.join))
        replicator.on_new_leader.insert(0, lambda company: run(self.recovery.begin))

    def _add_region(self, info: RegionInfo) -> AnyRegion:
        region: BackedUpRegion | BackedUpUpdateRegion
        if info.options.consistency == "release":
            region = BackedUpUpdateRegion(self._engine, info, self.backup_stores)
        else:
            kind = BackedUpBoundedRegion if info.options.consistency == "bounded" else BackedUpRegion
            region = kind(self._engine, info, self.batcher, self.backup_stores, self.recovery.report)
        region.is_recovering = bool(self.recovery.awaited)
        self.regions[info.region] = region
        step = region.placement.chunk_pages
        self.backup_stores.regions[info.region] = StoredRegion(
            info.pages, info.options.page_size, step, partial(self._new_contents, info.region)
        )
        self._engine.fence.backup_batch = self.batcher.save
        return region

    def _drop_region(self, number: int) -> None:
        region = self.regions.pop(number, None)
        if region is None:
            return
        region.is_dropped = True
        self.backup_stores.drop_region(number)
        if not self.regions:
            self._engine.fence.backup_batch = None
        self._superseding.pop(number, None)
        self.batcher.drop_region(region)
        self.recovery.report()

    def is_stale(self, sender: int, region: int) -> bool:
        """Return whether a coherence message belongs to an abandoned transfer (ordering rule 30)."""
        return sender in self.recovery.awaited and isinstance(self.regions.get(region), BackedUpRegion)

    def receive(self, sender: int, payload: bytes | memoryview) -> None:
        """Handle another node's report; raise `WireError` if it is malformed."""
        try:
            report = wire.decode_report(payload)
        except msgspec.MsgspecError as error:
            raise WireError(f"malformed report about pages: {error}") from None
        self._run(lambda: self._handlers[type(report)](sender, report))

    def _send(self, node: int, report: wire.PageReport) -> None:
        if node == self._engine.node:
            self._handlers[type(report)](node, report)
        else:
            self._engine.effects.append(SendPageReport(node, wire.encode(report)))

    def _supersede(self, region: int, pages: list[int]) -> None:
        """Let other companies free their older contents, once that is worth a message to every node."""
        pending, stored = self._superseding, self.backup_stores.regions
        if region in stored:
            timestamps = stored[region].of(self._engine.node).timestamps[pages]
            pending.setdefault(region, {}).update(zip(pages, timestamps.tolist(), strict=True))
        if sum(len(each) * stored[it].page_bytes for it, each in pending.items()) < self.superseding_bytes:
            return
        self._superseding = {}
        for number, saved in pending.items():
            for runs in pack_runs(*np.array(sorted(saved.items()), np.int64).T):
                for node in self.recovery.nodes:
                    self._send(node, wire.Superseded(number, runs))

    def _free(self, _sender: int, report: wire.Superseded) -> None:
        if region := self.regions.get(report.region):
            self.backup_stores.free_older(report.region, *unpack_runs(report.runs, region.table.pages))
