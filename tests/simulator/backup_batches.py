"""Simulation of `sequential` and `bounded` regions with replicas.

`WriteHistory` knows nothing about backup batches.  It numbers the writes of each node and checks that a death
undoes only the last ones, and none that another node has seen or that came before a completed release.  A
page may be lost only if a whole company is.
"""

from __future__ import annotations

import copy
import struct
from collections import Counter, defaultdict
from dataclasses import replace
from random import Random
from typing import Any, NamedTuple

from dsm.base.types import RegionInfo
from dsm.protocol.coherence.messages import (
    Message,
    Raise,
    ReadFrames,
    Released,
    SendContents,
    SendPageReport,
    WriteFrames,
)
from dsm.protocol.coherence.page_table.states import State
from dsm.protocol.coherence.page_table.table import LOST
from dsm.protocol.coherence.runs import pages_of
from dsm.protocol.replication.pages.service import BackupBatchService
from simulator.bounded import (
    BOUNDED_PARTS,
    BoundedCluster,
    BoundedNode,
    BoundedThread,
    BoundedTransfer,
    BoundedTruth,
    bounded,
)
from simulator.cluster import Parts, Shape, SimulatedCluster, draw_region, with_replicas
from simulator.failures import AlwaysFaults, Losses, SimulatedMembership
from simulator.node import SimulatedNode
from simulator.program import PREFETCH, UNIQUE, ProgramCall, Touch
from simulator.thread import Thread
from simulator.truth import WORDS, Truth
from simulator.worker import WorkerRegion
from simulator.world import Violation

#: The expiry of an owner's page (``requester.c``).
_NEVER = 1 << 62

_PAGE = struct.Struct(f"<{WORDS}q")


class NumberedWrite(NamedTuple):
    """One store of a unique value."""

    node: int
    number: int
    overwritten: int
    is_pinned: bool


class WriteHistory(Losses):
    """Judges which writes and pages may be lost."""

    membership: SimulatedMembership

    def __init__(self) -> None:
        super().__init__()
        self.counts: Counter[int] = Counter()
        self._writes: dict[int, NumberedWrite] = {}
        #: (region, page, word) -> the values written to it that are not known to be undone.
        self._values: dict[tuple[int, int, int], set[int]] = defaultdict(set)
        #: Node -> the number of its last write that must survive, and of its first one that did not.
        self._kept: Counter[int] = Counter()
        self._undone: dict[int, int] = {}

    def wrote(self, node: int, place: tuple[int, int, int], old: int, new: int, is_pinned: bool) -> None:
        """Note a write."""
        self.counts[node] += 1
        self._writes[new] = NumberedWrite(node, self.counts[node], old, is_pinned)
        self._values[place].add(new)

    def was_written(self, number: int, page: int) -> bool:
        """Whether any word of a page has been written."""
        return any(self._values.get((number, page, word)) for word in range(WORDS))

    def must_keep(self, node: int, number: int) -> None:
        """Require that a node's writes up to `number` survive."""
        kept = self._kept[node] = max(self._kept[node], number)
        if kept >= self._undone.get(node, kept + 1):
            raise Violation(f"write {self._undone[node]} of node {node} is lost, but its write {kept} counts")

    def sees(self, node: int, value: int) -> None:
        """Note that a live node can read a value."""
        write = self._writes.get(value)
        # Pinned pages change while they are copied, so their last writes survive in no particular order.
        if write and write.node != node and not (write.is_pinned and self.is_gone(write.node)):
            self.must_keep(write.node, write.number)

    def is_current(self, place: tuple[int, int, int], value: int, fill: int) -> None:
        """Check a value that a live node takes for the newest one."""
        ancestors = set()
        while value in self._values[place]:
            ancestors.add(value)
            value = self._writes[value].overwritten
        if value != fill:
            raise Violation(f"word {place} has {value}, which was undone or never written")
        for undone in self._values[place] - ancestors:
            node, number, _, _ = self._writes[undone]
            if not self.is_gone(node):
                raise Violation(f"word {place} lost {undone}, although node {node} is alive")
            self.tally["writes undone"] += 1
            self._undone[node] = min(number, self._undone.get(node, number))
            self.must_keep(node, 0)
        self._values[place] = ancestors

    def may_be_lost(self, node: int, number: int, page: int) -> bool:
        """Whether more nodes have died than the replicas cover."""
        return bool(self.membership.lost_companies)


class SurvivingTruth(Truth):
    """The writes of a node that was declared dead count only once a survivor gets them."""

    def stored(self, node: int, page: int, word: int, value: int) -> None:
        """Note a stored value."""
        if not self.gone:
            super().stored(node, page, word, value)
        elif not self.gone >> node & 1:
            self.pages[page][word] = value


class SurvivingBoundedTruth(SurvivingTruth, BoundedTruth):
    """After a death, a word's history can branch, so `WriteHistory` judges the copies."""

    def read(self, node: int, page: int, word: int, value: int) -> None:
        """Check a value that was read."""
        if not self.gone:
            super().read(node, page, word, value)
        elif self.wanted_write[page] >> node & 1:
            Truth.read(self, node, page, word, value)


class NumberingThread(Thread):
    """A thread that writes unique values and reports them."""

    def _access(self, operation: Touch, region: WorkerRegion) -> None:
        node = self.node
        single = copy.copy(operation)
        for page, word, value in operation.accesses:
            frame = region.home.frames[page]
            old = frame[word]
            single.accesses = ((page, word, None if value is None else UNIQUE),)
            super()._access(single, region)
            if value is not None:
                is_pinned = node.is_unprotected(region.number, page)
                node.losses.wrote(node.number, (region.number, page, word), old, frame[word], is_pinned)
                if region.pins.get(
                    page
                ):  # pins are short, so they would rarely span a backup batch by chance
                    node.post((node.release_memory, None))
                    operation.think += self.world.random.randrange(200_000)


class NumberingBoundedThread(NumberingThread, BoundedThread):
    """The same under bounded staleness."""


class BatchingNode(SimulatedNode):
    """A node that carries out the effects of backup batches."""

    losses: WriteHistory
    dies_in_backup_batch = False

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.service = BackupBatchService(
            self.engine, self.replicator, self.run, lambda step: self.post((self.run, step))
        )
        self.service.recovery.step_pages = 1
        self.service.superseding_bytes = self.world.random.choice((1, 4, 1000)) * _PAGE.size
        self.releasing = 0
        self._ever_pinned: set[tuple[int, int]] = set()
        self.receivers[bytes] = self.service.receive
        self.halves[ReadFrames] = (lambda effect: None, self._read)
        self.actions |= {
            WriteFrames: self._write,
            SendContents: self._send_contents,
            SendPageReport: lambda effect: self.tell(effect.node, effect.payload),
            Released: self._released,
        }

    def add_region(self, region: RegionInfo, truth: Truth, fill: int) -> None:
        """Add a region whose pages are as small as the simulated frames."""
        super().add_region(region, truth, fill)
        self.service.backup_stores.regions[region.region].page_bytes = _PAGE.size

    def is_unprotected(self, number: int, page: int) -> bool:
        """Whether a pin has kept a page writable during the backup batch that is being copied."""
        batcher = self.service.batcher
        return batcher.is_frozen and (number, page) in self._ever_pinned

    def collect(self) -> None:
        """Take the effects of the engine, and remember its write pins."""
        super().collect()
        for number, region in self.service.regions.items():
            for low, high, write in region.pins:
                if write:
                    self._ever_pinned.update((number, page) for page in range(low, high))

    def release_memory(self, _: Any) -> None:
        """Start a release.  Its ticket is the number of writes that it covers."""
        self.releasing += 1
        self.engine.fence.release(self.losses.counts[self.number], self.world.now)

    def _released(self, effect: Released) -> None:
        self.releasing -= 1
        self.losses.must_keep(self.number, effect.ticket)

    def _read(self, effect: ReadFrames) -> None:
        frames = self.live(effect.region, effect).frames
        self.run(lambda: effect.then([_PAGE.pack(*frames[page]) for page in pages_of(effect.runs)]))
        if self.dies_in_backup_batch and self.service.batcher.is_frozen:
            self.world.after(0, self.crash)

    def _write(self, effect: WriteFrames) -> None:
        home = self.live(effect.region, effect)
        for page, words in enumerate(_PAGE.iter_unpack(effect.contents), effect.page):
            self.losses.tally["pages restored locally"] += 1
            home.truth.overwritten(self.number, page, "restores")
            home.changed(page)
            home.to_discard.discard(page)
            home.frames[page][:] = words

    def _send_contents(self, effect: SendContents) -> None:
        if effect.node not in self.closed:
            link = self.network.link(self.number, effect.node)
            transfer = BoundedTransfer(
                self, link.receiver, effect.message, self.regions[effect.message.region]
            )
            transfer.payload = [list(words) for words in _PAGE.iter_unpack(effect.contents)]
            link.send_transfer(transfer)

    def has_newest(self, number: int, page: int) -> bool:
        """Whether a readable page must have the newest contents."""
        return True

    def do_raise(self, effect: Raise) -> None:
        """Check the contents that workers are about to see."""
        home = self.live(effect.region, effect)
        for page in (
            () if self.losses.is_gone(self.number) else range(effect.page, effect.page + effect.count)
        ):
            for word, value in enumerate(home.frames[page]):
                self.losses.sees(self.number, value)
                if self.losses.gone and self.has_newest(effect.region, page):
                    self.losses.is_current((effect.region, page, word), value, home.fill)
                    home.truth.pages[page][word] = value
        super().do_raise(effect)

    def _message(self, what: tuple[int, Any]) -> None:
        sender, message = what
        if isinstance(message, Message) and self.service.is_stale(sender, message.region):
            self.losses.tally["stale messages"] += 1
        else:
            super()._message(what)


class BatchingBoundedNode(BatchingNode, BoundedNode):
    """The same under bounded staleness."""

    def has_newest(self, number: int, page: int) -> bool:
        """Whether this node owns a page."""
        return self.regions[number].expiries[page] == _NEVER


class BackupBatchShape(Shape):
    """A small cluster with replicas."""

    @classmethod
    def draw(cls, random: Random) -> Shape:
        """Draw a shape."""
        shape = cls(
            random.randint(2, 5), 2, 1, steps=random.choice((6, 20)), replicas=random.choice((1, 1, 2))
        )
        shape.regions = [cls.region(random, n + 1, shape.nodes) for n in range(random.randint(1, 3))]
        return shape

    @staticmethod
    def region(random: Random, number: int, nodes: int) -> RegionInfo:
        """Draw a region.  As in a real cluster, only nodes that joined later are not its members."""
        return with_replicas(draw_region(random, number, nodes))


class BoundedBackupBatchShape(BackupBatchShape):
    """The same under bounded staleness."""

    @staticmethod
    def region(random: Random, number: int, nodes: int) -> RegionInfo:
        """Draw a region."""
        return with_replicas(bounded(random, draw_region(random, number, nodes)))


class FaultsAndReleases(AlwaysFaults):
    """Failures, mostly fatal ones, between memory releases."""

    choices = ((1, 0, 0), (3, 1, 1), (1, 3, 1))

    def plan(self, cluster: Any) -> None:
        """Schedule the failures and releases of one round."""
        super().plan(cluster)
        for node in cluster.membership.survivors():
            for _ in range(self.random.randrange(4)):
                cluster.world.after(
                    self.random.randrange(2 * self.span), node.post, (node.release_memory, None)
                )


class CrashesInBackupBatches(FaultsAndReleases):
    """The last node crashes between two parts of a backup batch."""

    def plan(self, cluster: Any) -> None:
        """Doom a node."""
        cluster.nodes[-1].dies_in_backup_batch = True


class OnlyNodeZeroSurvives(FaultsAndReleases):
    """All other nodes crash at the same time."""

    def plan(self, cluster: Any) -> None:
        """Schedule the crashes."""
        for node in cluster.nodes[1:]:
            cluster.world.after(10 * self.span, node.crash)


class BackupBatchCluster(SimulatedCluster):
    """A simulated cluster whose regions have replicas."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.losses.membership = self.membership

    def make_losses(self) -> Losses:
        """Return the judge of lost writes."""
        return WriteHistory()

    def draw_region(self, random: Random, number: int) -> RegionInfo:
        """Draw one more region."""
        return self.parts.shape.region(random, number, len(self.nodes))

    def run_random(self, min_events: int, max_events: int) -> None:
        """Run random programs, then fetch every page so that its contents are checked."""
        super().run_random(min_events, max_events)
        regions = [region for region in self.shape.regions if region.region not in self.dropped]
        self.threads[0].start([ProgramCall(PREFETCH, each.region, 0, each.pages, True) for each in regions])
        self.world.run(max_events)
        self.check_rest()

    def check_rest(self) -> None:
        """Also check that all releases, backup batches and recoveries have ended."""
        for node in self.membership.survivors():
            service = node.service
            if node.releasing or service.recovery.awaited or service.backup_stores.staged:
                raise Violation(
                    f"node {node.number} is stuck: {node.releasing} releases, awaits reports from "
                    f"{service.recovery.awaited}, has staged {service.backup_stores.staged}"
                )
        super().check_rest()

    def check_agreement(self, region: RegionInfo) -> None:
        """Check that directories know the holders, and that a company's members have equal backup stores."""
        number = region.region
        regions = {node.number: node.engine.regions[number] for node in self.membership.survivors()}
        for page, entry in enumerate(self._entries(region)):
            holders = sum(1 << n for n, each in regions.items() if each.table.state[page] in each.surviving)
            if entry is not None and (entry[1] != holders or (holders and not holders >> entry[0] & 1)):
                states = {node: State(each.table.state[page]).name for node, each in regions.items()}
                raise Violation(f"r{number} p{page}: the directory has {entry}, but the nodes have {states}")
            self._check_saved(number, page, regions, holders, entry)
        for company in self.membership.group_config.companies:
            backup_stores = [
                regions[node].backup_stores.regions[number].of(company.number) for node in company.chain
            ]
            for backup_store in backup_stores[1:]:
                if (
                    backup_store.contents != backup_stores[0].contents
                    or (backup_store.timestamps != backup_stores[0].timestamps).any()
                ):
                    raise Violation(f"r{number}: the backup stores of company {company.number} differ")

    def _check_saved(
        self, number: int, page: int, regions: dict, holders: int, entry: tuple[int, int] | None
    ) -> None:
        """Check that the newest backup batch of a page is current, unless the page is dirty or lost."""
        if entry is None or entry[0] >= LOST - 1 or (holders and self.membership.lost_companies):
            return
        if holders and not regions[entry[0]].batcher.is_safe(regions[entry[0]], page, 1):
            return
        if not self.losses.was_written(number, page):
            return
        fill = self.nodes[0].regions[number].fill
        saved = [
            (backup_store.timestamps[page], _PAGE.unpack(backup_store.contents[page]))
            for region in regions.values()
            for backup_store in region.backup_stores.led(number).values()
            if page in backup_store.contents
        ]
        for word, value in enumerate(max(saved)[1] if saved else [fill] * WORDS):
            self.losses.is_current((number, page, word), value, fill)


class BoundedBackupBatchCluster(BackupBatchCluster, BoundedCluster):
    """The same under bounded staleness."""


BACKUP_BATCH_PARTS = Parts(
    node=BatchingNode,
    thread=NumberingThread,
    truth=SurvivingTruth,
    shape=BackupBatchShape,
    faults=FaultsAndReleases,
)
BOUNDED_BACKUP_BATCH_PARTS = replace(
    BOUNDED_PARTS,
    node=BatchingBoundedNode,
    thread=NumberingBoundedThread,
    truth=SurvivingBoundedTruth,
    shape=BoundedBackupBatchShape,
    faults=FaultsAndReleases,
)
