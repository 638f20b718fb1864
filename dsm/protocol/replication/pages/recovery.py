"""Restarts the coherence protocol of all backed-up regions after a death.

Each survivor abandons its transfers and reports its holdings to the directory nodes.  It ignores a node's
coherence messages until that node's report has arrived, and continues when it has all reports (ordering rule
39).  A page that was in flight needs no special care, because it was saved before it left.  Another death
starts the recovery again.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from dsm.protocol.coherence.base import EngineBase
from dsm.protocol.coherence.messages import WhenSafe
from dsm.protocol.replication.pages.region import BackedUpRegion
from dsm.protocol.replication.pages.timestamps import pack_runs, unpack_runs
from dsm.protocol.replication.replicator import Replicator
from dsm.protocol.wire.page_backups import Holdings, HoldingsEnd, PageReport


class Recovery:
    """One node's part in a recovery.  ``send(node, report)`` may also address this node."""

    def __init__(
        self,
        engine: EngineBase,
        replicator: Replicator,
        regions: dict[int, BackedUpRegion],
        send: Callable[[int, PageReport], None],
    ) -> None:
        self._engine = engine
        self._replicator = replicator
        self._regions = regions
        self._send = send
        #: The number of deaths so far, which identifies a recovery.
        self._deaths = 0
        #: Nodes whose reports are missing; empty outside a recovery.
        self.awaited: set[int] = set()
        #: Inherited companies whose last backup batches may not have reached all backups.
        self._unsafe: set[int] = set()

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
            for node in self.nodes:
                self._send(node, HoldingsEnd(self._deaths))

    def begin(self) -> None:
        """Start a recovery if a node has died since the last call."""
        if not self._count_deaths():
            return
        node = self._engine.node
        self.awaited.clear()
        self.awaited.update(self.nodes)
        for region in self._regions.values():
            region.pause()
        self._unsafe = {
            c.number for c in self._replicator.group_config.companies if c.leader == node != c.number
        }
        for company in sorted(self._unsafe):  # ordering rule 27
            self._engine.effects.append(WhenSafe(company, partial(self._now_safe, self._deaths, company)))
        self.report()

    def _now_safe(self, deaths: int, company: int) -> None:
        if deaths == self._deaths:
            self._unsafe.discard(company)
            self.report()

    def report(self) -> None:
        """Send this node's holdings, if they are due and can no longer change."""
        here = self._engine.node
        if here not in self.awaited or self._unsafe:
            return
        if any(region.holder.lowering or region.evictor.lowering for region in self._regions.values()):
            return
        # This node comes last, because its own report may end the recovery and cause new requests.
        nodes = sorted(self.nodes, key=lambda node: node == here)
        for region in self._regions.values():
            for pages, timestamps in region.holdings():
                if len(pages):
                    directories = region.placement.directories(pages)
                    for node in nodes:
                        theirs = directories == node
                        for runs in pack_runs(pages[theirs], timestamps[theirs]):
                            self._send(node, Holdings(self._deaths, region.number, runs))
        for node in nodes:
            self._send(node, HoldingsEnd(self._deaths))

    def add_holdings(self, sender: int, report: Holdings) -> None:
        """Keep a part of a node's report."""
        region = self._regions.get(report.region)
        if region is not None and report.deaths == self._deaths and sender in self.awaited:
            region.reports.append((sender, *unpack_runs(report.runs, region.table.pages)))

    def end_holdings(self, sender: int, report: HoldingsEnd) -> None:
        """Note that a report is complete, and rebuild the directories after the last one."""
        if report.deaths == self._deaths and sender in self.awaited:
            self.awaited.remove(sender)
            if not self.awaited:
                for region in self._regions.values():
                    region.rebuild(self._replicator.group_config)
