"""Connects backup batches, backup stores and recovery to a node's engine and replicator."""

from __future__ import annotations

from collections.abc import Callable, MutableMapping
from functools import partial
from typing import Any

import msgspec

from dsm.base.types import RegionInfo
from dsm.errors import WireError
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.messages import SendPageReport
from dsm.protocol.coherence.release.runs import Pages
from dsm.protocol.replication.pages.backup_store import BackupStores, StoredRegion
from dsm.protocol.replication.pages.batches import Batcher
from dsm.protocol.replication.pages.bounded import BackedUpBoundedRegion
from dsm.protocol.replication.pages.recovery import Recovery
from dsm.protocol.replication.pages.region import BackedUpRegion
from dsm.protocol.replication.pages.timestamps import pack_runs, unpack_runs
from dsm.protocol.replication.replicator import Replicator
from dsm.protocol.wire import page_backups as wire
from dsm.protocol.wire.companies import Topic


class BackupBatchService:
    """The `sequential` and `bounded` regions with replicas on one node.

    Parameters
    ----------
    engine, replicator
        The service registers itself with both.
    run
        Calls `Engine.run` with a step, and carries out the effects.
    """

    def __init__(
        self, engine: Engine, replicator: Replicator, run: Callable[[Callable[[], None]], None]
    ) -> None:
        self._engine = engine
        self._run = run
        self.regions: dict[int, BackedUpRegion] = {}
        self.backup_stores = BackupStores(replicator)
        #: Returns the storage for a new backup store of a region and a company.
        self.new_contents: Callable[[int, int], MutableMapping[int, bytes]] = lambda region, company: {}
        self.batcher = Batcher(engine, self.backup_stores, self._supersede)
        self.recovery = Recovery(engine, replicator, self.regions, self._send)
        self._handlers: dict[type, Callable[[int, Any], None]] = {
            wire.Holdings: self.recovery.add_holdings,
            wire.HoldingsEnd: self.recovery.end_holdings,
            wire.Superseded: self._free,
        }
        engine.make_backed_up = self._add_region
        engine.on_dropped = self._drop_region
        replicator.register(Topic.SEQUENTIAL_PAGES, self.backup_stores)
        replicator.on_enabled.append(lambda: run(self.recovery.join))
        replicator.on_new_leader.insert(0, lambda company: run(self.recovery.begin))

    def _add_region(self, info: RegionInfo) -> BackedUpRegion:
        kind = BackedUpBoundedRegion if info.options.consistency == "bounded" else BackedUpRegion
        region = kind(self._engine, info, self.batcher, self.backup_stores, self.recovery.report)
        region.is_paused = bool(self.recovery.awaited)
        self.regions[info.region] = region
        step = region.placement.chunk_pages
        self.backup_stores.regions[info.region] = StoredRegion(
            info.pages, info.options.page_size, step, partial(self.new_contents, info.region)
        )
        self._engine.fence.backup_batch = self.batcher.save
        return region

    def _drop_region(self, number: int) -> None:
        region = self.regions.pop(number, None)
        if region is None:
            return
        region.is_dropped = True
        del self.backup_stores.regions[number]
        if not self.regions:
            self._engine.fence.backup_batch = None
        self.batcher.drop_region(region)
        self.recovery.report()

    def is_stale(self, sender: int, region: int) -> bool:
        """Return whether a coherence message belongs to an abandoned transfer (ordering rule 39)."""
        return sender in self.recovery.awaited and region in self.regions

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

    def _supersede(self, region: int, pages: Pages) -> None:
        timestamps = self.backup_stores.regions[region].of(self._engine.node).timestamps
        for runs in pack_runs(pages, timestamps[pages]):
            for node in self.recovery.nodes:
                self._send(node, wire.Superseded(region, runs))

    def _free(self, _sender: int, report: wire.Superseded) -> None:
        if region := self.regions.get(report.region):
            self.backup_stores.free_older(report.region, *unpack_runs(report.runs, region.table.pages))
