"""A node that keeps the backups of `release` regions, and a check of these backups."""

from __future__ import annotations

from unittest import mock

import numpy as np

from dsm._native import lib
from dsm.protocol.coherence.messages import SendPageReport
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.replication.pages.service import BackupBatchService
from simulator.release.frames import Frame, LiveRegion, UpdatingNode
from simulator.world import Violation


class BackingNode(UpdatingNode):
    """A node that is a member of companies."""

    dies_while_saving = False

    def __init__(self, *arguments) -> None:
        super().__init__(*arguments)
        self.service = BackupBatchService(
            self.engine, self.replicator, self.run, lambda step: self.post((self.run, step))
        )
        self.service.recovery.step_pages = 1
        self.service.superseding_bytes = self.world.random.choice((1, 4, 1000)) * 4096
        self._save, self.updates.save = self.updates.save, self._save_or_crash
        self.receivers[bytes] = self.service.receive
        self.actions[SendPageReport] = lambda effect: self.tell(effect.node, effect.payload)

    def _save_or_crash(self) -> None:
        """A doomed node's clock is far ahead, as after many releases of private pages."""
        if self.dies_while_saving:
            lib.dsm_note_report(self.updates.native, self.number, self.world.now)
            self.world.after(0, self.crash)
        self._save()

    def run(self, step) -> None:
        """Let a recovery mark no lost page in advance, as beyond the start of a large region."""
        with mock.patch.object(sparse, "PART_PAGES", 0):
            super().run(step)

    def restore(self, region: LiveRegion, page: int, count: int) -> None:
        for first, contents in self.service.backup_stores.stored(region.number, page, count):
            self.losses.tally["pages restored"] += 1
            region.real(first, len(contents) // region.page_size)[:] = np.frombuffer(contents, np.uint8)

    def take_epoch(self, began) -> None:
        self.engine.set_nodes(began.nodes)
        super().take_epoch(began)

    def lost(self, number: int) -> None:
        if not self.epoch:
            self.engine.set_nodes(node.number for node in self.network.nodes)
        super().lost(number)


def check_backups(cluster, number: int) -> None:
    """Check that the members of each company have equal backup stores."""
    for company in cluster.membership.group_config.companies:
        members = (cluster.nodes[node].service.backup_stores.regions[number] for node in company.chain)
        stores = [it.of(company.number) for it in members]
        if any(
            it.contents != stores[0].contents or any(it.timestamps != stores[0].timestamps) for it in stores
        ):
            raise Violation(f"r{number}: the backup stores of company {company.number} differ")


def newest_backup(cluster, number: int, page: int) -> list[int]:
    """Return the contents with which a page would return if all its copies died."""
    nodes = cluster.membership.survivors()
    stores = (it for node in nodes for it in node.service.backup_stores.led(number).values())
    saved = [(it.timestamps[page], it.contents[page]) for it in stores if page in it.contents]
    region = nodes[0].regions[number]
    return list(Frame(region, page, max(saved)[1] if saved else bytes(region.page_size)))
