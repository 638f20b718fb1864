"""The race check on random racy programs, compared with an oracle that tests all pairs of writes.

The oracle uses the threads' own clocks (`release.truth`), and nothing of the protocol.  The check treats a
node as one writer.  So both must agree exactly if each node has one thread, no lock is cached and nothing
fails.  Otherwise, the check may report less, but never more.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from dsm._native import ffi, lib
from dsm.errors import Status
from dsm.protocol.coherence.messages import RowAnswer, RowRequest
from dsm.protocol.coherence.rows.base import LOAD, PIECE, SERVED, STORE, Batch, RowError
from dsm.protocol.races.checker import Checker
from dsm.protocol.races.history import WriteHistory
from dsm.protocol.races.recorder import BLOCK_BYTES, CHANGE, ChangeRecorder
from dsm.protocol.sync.home import SyncHome
from dsm.protocol.wire.calls import Op
from dsm.protocol.wire.races import ChangeBatch
from simulator.release.cluster import RELEASE_PARTS, ReleaseCluster, ReleaseShape
from simulator.release.eviction import CrampedNode
from simulator.release.node import Pending, ReleaseThread
from simulator.release.program import ReleaseStyle
from simulator.release.truth import ReleaseTruth, Write
from simulator.rows import RowNode, SimulatedHost
from simulator.world import Violation

#: A checker waits for this many batches of a region, or for the end of a round.
_BACKLOG = 3


class RaceOracle(ReleaseTruth):
    """Keeps all writes, and the bytes that two nodes have written without an order."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._writes: dict[tuple[int, int], list[tuple[int, Write]]] = {}
        self.conflicts: set[tuple[int, int]] = set()
        self.reported: set[tuple[int, int]] = set()

    def wrote(self, thread, page: int, offset: int, number: int) -> None:
        super().wrote(thread, page, offset, number)
        node, epoch = thread.node.number, self.clocks.epoch(thread.number)
        writes = self._writes.setdefault((page, offset), [])
        if any(other != node and not write.precedes(number, epoch) for other, write in writes):
            self.conflicts.add((page, offset))
        writes.append((node, Write(number, epoch)))

    def report(self, page: int, offset: int) -> None:
        if (page, offset) not in self.conflicts:
            raise self._broken(page, f"false report of a race on byte {offset}")
        self.reported.add((page, offset))


class _WatchedHistory(WriteHistory):
    def __init__(self, node: CheckedNode, info) -> None:
        super().__init__(info)
        self._node, self._info = node, info

    def add(self, *arguments):
        conflicts, info = super().add(*arguments), self._info
        for block, mask in zip(conflicts["block"].tolist(), conflicts["mask"], strict=True):
            for bit in np.flatnonzero(np.unpackbits(mask.view(np.uint8), bitorder="little")).tolist():
                region = self._node.regions[info.region]
                page, at = divmod(block * BLOCK_BYTES + bit, region.page_size)
                region.truth.report(page, at // region.stride)
        return conflicts


class Checked:
    """The acknowledgement of a `ChangeBatch`."""


class CheckedNode(CrampedNode):
    """Records its changes at the same points as a manager."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._infos, self._after_release = {}, {}
        self.engine.enable_race_check()
        self.recorder = ChangeRecorder(self.engine, self._send_batch, [()])
        self.checker = Checker(partial(_WatchedHistory, self), self.engine.dead)
        self.receivers[ChangeBatch] = self._batch_arrived
        self.receivers[Checked] = lambda sender, _: self.run(partial(self.recorder.acknowledged, sender))

    def add_region(self, region, *arguments) -> None:
        self._infos[region.region] = region
        super().add_region(region, *arguments)

    def lost(self, number: int) -> None:
        super().lost(number)
        self.run(partial(self.recorder.node_lost, number))

    def have_plenty_of_memory(self) -> None:
        """Evict no pages."""
        self._chance = 0

    def _send_batch(self, node: int, batch: ChangeBatch) -> None:
        if node == self.number:
            self._collect(node, batch)
        else:
            self.tell(node, batch)

    def _batch_arrived(self, sender: int, batch: ChangeBatch) -> None:
        self._collect(sender, batch)
        self.tell(sender, Checked())

    def _collect(self, sender: int, batch: ChangeBatch) -> None:
        self.checker.receive(self._infos[batch.region], sender, batch)
        if len(self.checker.backlog[batch.region][1]) == _BACKLOG:
            self.checker.check(batch.region)

    def check_backlog(self) -> None:
        for region in list(self.checker.backlog):
            self.checker.check(region)

    # -- changes -----------------------------------------------------------------------------------------

    def record_store(self, region: int, page: int, offsets: range) -> None:
        """Record a remote store."""
        live = self.regions[region]
        for offset in offsets:
            block, at = divmod(page * live.page_size + offset * live.stride, BLOCK_BYTES)
            change = np.zeros(1, CHANGE)
            change["block"], change["mask"][0, at // 64] = block, 1 << at % 64
            self.recorder.record(self._infos[region], memoryview(change.tobytes()))

    def take_changes(self) -> None:
        number, first = ffi.new("uint32_t *"), ffi.new("struct dsm_change **")
        while count := lib.dsm_take_changes(self.updates.native, number, first):
            changes = np.frombuffer(ffi.buffer(first[0], count * CHANGE.itemsize), CHANGE).copy()
            changes["places"] = 0
            self.recorder.record(self._infos[number[0]], memoryview(changes.tobytes()))

    def run_pass(self) -> None:
        super().run_pass()
        self.take_changes()

    def close_interval(self, ticket: int) -> None:
        self.take_changes()
        super().close_interval(ticket)

    def acquire_memory(self, ticket: int, time, has_released: bool) -> None:
        acquire = partial(super().acquire_memory, ticket, time, True)
        if has_released:
            acquire()
        else:
            self._tickets += 1
            self._after_release[self._tickets] = acquire
            self.release_memory(self._tickets)

    def do_released(self, effect) -> None:
        if effect.ticket in self._after_release:
            self.run(self._after_release.pop(effect.ticket))
        else:
            super().do_released(effect)

    # -- an unlock waits for its release -----------------------------------------------------------------

    awaits_unlocks = True

    def _send(self, pending: Pending, time) -> None:
        if pending.call.kind == Op.LOCK_RELEASE and self.awaits_unlocks and not pending.thread.worker.dead:
            pending.thread.woken(int(Status.OK))
        super()._send(pending, time)


class _ThreadHost(SimulatedHost):
    """Accesses a thread's cell remotely.  One piece stands for the cell."""

    def __init__(self, node: RemoteCheckedNode) -> None:
        super().__init__(node)
        #: The thread of each batch, and the arguments of the fault that a call replaces.
        self.threads: dict[Batch, ReleaseThread] = {}
        self._faults: dict[Batch, tuple] = {}
        self.service.recorders.append(self._stored)

    def maybe_begin(self) -> None:
        """Start no calls of imaginary threads."""

    def is_cancelled(self, batch: Batch) -> bool:
        return False

    def try_remote(self, what: tuple, offset: int) -> None:
        thread, region, _, write = what
        pieces = np.array([(offset, 0, 8, 0)], PIECE)
        batch = Batch(region, STORE if write else LOAD, pieces, memoryview(bytearray(8)), thread.waiter)
        self.threads[batch], self._faults[batch] = thread, what
        self.service.call(batch)

    def asked(self, sender: int, request: RowRequest) -> None:
        requester, batch = self._node.network.node(sender), self.batch_for(request)
        self.threads[batch] = requester.row_host.threads[
            requester.rows.requester.asked[request.number].round.batch
        ]
        self.service.serve(sender, request.number, request.time, batch)

    def _cell(self, batch: Batch) -> tuple[int, range]:
        word = self.threads[batch].program[self.threads[batch].position]
        [(page, first, _)] = word.accesses
        return page, range(first, first + word.width)

    def access(self, batch: Batch, pieces: Any) -> None:
        node, thread, (page, offsets) = self._node, self.threads[batch], self._cell(batch)
        home, number = node.regions[batch.region], node.world.fresh_value()
        for offset in offsets:
            if batch.operation is LOAD:
                home.truth.found(thread, page, offset, home.frames[page][offset])
                continue
            home.truth.wrote(thread, page, offset, number)
            piece = np.array([(page * home.page_size + offset * home.stride, 0, 1, 0)], PIECE)
            code = ffi.new("char[]", bytes([home.encode(page, offset, number)]))
            region, pieces = node.engine.regions[batch.region], ffi.from_buffer("struct dsm_piece[]", piece)
            lib.dsm_store_pieces(node.updates.native, region.native, pieces, 1, code)
            node.losses.tally["bytes stored remotely"] += 1

    def _stored(self, batch: Batch, pieces: Any) -> None:
        self._node.record_store(batch.region, *self._cell(batch))

    def wake(self, batch: Batch, error: RowError | None) -> None:
        node, thread, what = self._node, self.threads.pop(batch), self._faults.pop(batch)
        if batch.routes[0] != SERVED:
            node.post((partial(CheckedNode.fault, node), what))
            return
        node.release(batch.waiter)
        thread.waiting, thread.waiter = False, 0
        thread._next()


class RemoteCheckedNode(RowNode, CheckedNode):
    """Usually tries remote access instead of a fault."""

    host_class = _ThreadHost

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.receivers[RowAnswer] = self._answered

    def _answered(self, sender: int, answer: RowAnswer) -> None:
        self.rows.requester.answered(sender, answer)
        self.rows.advance()

    def fault(self, what) -> None:
        thread, region, page, _ = what
        is_one_cell = not thread.worker.dead and len(thread.program[thread.position].accesses) == 1
        if is_one_cell and self.world.random.random() < 0.9:
            self.row_host.try_remote(what, page * self._infos[region].options.page_size)
        else:
            super().fault(what)

    def age(self, _: Any) -> None:
        """Time out no remote access, whose thread must stay at its cell until the owner has answered."""
        CheckedNode.age(self, None)


class MostlyLoneThreads(ReleaseShape):
    """Any cluster, but usually with one thread on each node."""

    @classmethod
    def draw(cls, random):
        shape = ReleaseShape.draw(random)
        if random.random() < 0.75:
            shape.workers = shape.threads = 1
            shape.steps = random.choice((6, 12, 40))
        return shape


class Racy(ReleaseStyle):
    """Programs with unprotected cells.  Synchronization for other cells orders many of their writes."""

    @classmethod
    def draw(cls, random):
        style = super().draw(random)
        style.weights = (*style.weights[:4], random.choice((1, 2, 4)))
        style.write_chance = random.choice((0.4, 0.7, 0.95))
        return style


class CheckedCluster(ReleaseCluster):
    """Compares the reports with the oracle after each round."""

    def __init__(self, seed: int, *arguments: Any, **options: Any) -> None:
        self._caches_locks, self._evicts = seed % 5 == 4, seed % 3 == 2
        super().__init__(seed, *arguments, **options)
        self._is_exact = len(self.threads) == len(self.nodes) and not (
            self._caches_locks or self.faults.active
        )

    def _add_node(self, position: int) -> None:
        super()._add_node(position)
        node = self.nodes[position]
        if not (self._caches_locks or self.objects):
            node.home = SyncHome(lambda node: False)
        if not self._evicts:
            node.have_plenty_of_memory()

    def _round(self, max_events: int) -> None:
        super()._round(max_events)
        for node in self.nodes:
            node.check_backlog()
        if not self._is_exact:
            return
        for number, oracle in self.truths.items():
            if missed := oracle.conflicts - oracle.reported:
                raise Violation(f"r{number}: missed races on (page, byte) {sorted(missed)}")
            self.losses.tally["racing bytes compared"] += len(oracle.conflicts)


CHECKED_PARTS = replace(
    RELEASE_PARTS, node=CheckedNode, truth=RaceOracle, shape=MostlyLoneThreads, style=Racy
)
CHECKED_REMOTE_PARTS = replace(CHECKED_PARTS, node=RemoteCheckedNode)
