"""Many nodes with the real engine and the real barrier code, and what a program costs them.

Each node has one thread and one page.  In every sweep, all nodes write their pages, and after a barrier,
their neighbours read them.  A second barrier ends the sweep.  Finally, all nodes read one page, the last node
writes it, and all read it again.  The simulator's usual checks judge every value.
"""

from __future__ import annotations

import gc
import os
import sys
from collections import Counter
from dataclasses import replace
from functools import partial
from types import FunctionType, ModuleType, SimpleNamespace
from typing import NamedTuple

from dsm._native import lib, node_control_block_bytes
from dsm.base.limits import ADDRESS_LOW, BARRIER_FANOUT, BARRIER_STREAK
from dsm.base.types import RegionInfo, RegionOptions, SyncObject
from dsm.manager.sync.local_barriers import OP_GATHERED, LocalBarriers
from dsm.manager.sync.ordering import Ordering
from dsm.manager.sync.router import Sync
from dsm.protocol.wire.calls import Op
from dsm.protocol.wire.header import unpack
from simulator.cluster import Shape
from simulator.failures import NoFaults
from simulator.program import UNIQUE
from simulator.release.cluster import RELEASE_PARTS, ReleaseCluster
from simulator.release.node import TimedNode
from simulator.release.program import TimedCall, Word

_REGION, _BARRIER = 1, 200


class SyncBytes(NamedTuple):
    """A message of the real `Sync`."""

    header: bytes
    payload: bytes


class LazyLinks:
    """A node's links to all others, which exist only while they are used."""

    def __init__(self, node) -> None:
        self._node = node

    def __contains__(self, peer) -> bool:
        return peer != self._node.number

    def __getitem__(self, peer):
        return SimpleNamespace(node=peer, flush=lambda: None, send=partial(self._send, peer))

    get = __getitem__

    def _send(self, peer, header, payload) -> None:
        self._node.network.send(self._node.number, peer, SyncBytes(header, payload or b""))


class BarrierNode(TimedNode):
    """A node whose only thread waits at a barrier of the manager's `Sync`."""

    def __init__(self, *arguments) -> None:
        super().__init__(*arguments)
        #: Sender -> the number of its messages to this node.
        self.heard: Counter[int] = Counter()
        self._links = LazyLinks(self)
        self._round = _BARRIER
        fence = self.engine.fence
        fence.backup_batch = lambda then: then()  # so that Python performs the releases
        driver = SimpleNamespace(release=self._release_memory, acquire=self._acquire_memory)
        self.sync = Sync(self.number, self._links, self._proceed, self._call_later, Ordering(fence, driver))
        self.receivers[SyncBytes] = self._receive
        fd = os.memfd_create("control_block")
        os.ftruncate(fd, node_control_block_bytes())
        self.sync.barriers.local_barriers = LocalBarriers(fd)
        os.close(fd)

    def _call_later(self, seconds, action) -> None:
        self.world.after(int(seconds * 1e9), self.post, (lambda _: action(), None))

    def deliver(self, what) -> None:
        self.heard[what[0]] += 1
        super().deliver(what)

    def deliver_header(self, transfer) -> None:
        self.heard[transfer.sender.number] += 1
        super().deliver_header(transfer)

    def _receive(self, sender, message) -> None:
        self.sync.message(self._links[sender], unpack(message.header), memoryview(message.payload))

    def sync_call(self, what) -> None:
        self._round += 1
        if self.updates.regions:
            self.clocks.arrives(self._round, what[0].clock)
        barriers = self.sync.barriers
        if (
            lib.dsm_local_barrier_arrive(
                barriers.local_barriers.shared, 0, _BARRIER, 0, 0, self.world.now, False
            )
            < 0
        ):
            self.sync.call(Op.BARRIER_WAIT, _BARRIER, 0, 0, 0, 0, 0)
        else:
            barriers.gathered(OP_GATHERED, _BARRIER, 0, 0, 0, 0, 0)

    def _proceed(self, waiter, status, result) -> None:
        assert not status
        thread = self.workers[0].threads[0]
        thread.acquired = self.clocks.of(self._round)
        thread.woken(status)

    def _release_memory(self, then) -> None:
        self.releasing[0] = then
        self.release_memory(0)

    def _acquire_memory(self, target, then) -> None:
        self.acquiring[0] = then
        self.engine.fence.acquire(0, target, self.world.now)

    def do_released(self, effect) -> None:
        self.releasing.pop(effect.ticket)(effect.time)
        self.collect()

    def do_acquired(self, effect) -> None:
        self.acquiring.pop(effect.ticket)()
        self.collect()


class Costs(NamedTuple):
    """What the program cost."""

    #: In a sweep with a tree barrier: the most peers and messages of any node, and the messages of all.
    peers: int
    busiest: int
    messages: int
    #: In the whole run: the pairs of nodes that exchanged messages.
    pairs: int
    #: At the end: the size of the engine and `Sync` on the barrier's home, and on a leaf of its tree.
    home_bytes: int
    leaf_bytes: int


def size_of(*roots) -> int:
    """Return the bytes of all data that `roots` refer to, without the simulator's own."""
    seen, todo = {}, list(roots)
    while todo:
        each = todo.pop()
        if id(each) not in seen and not isinstance(each, type | ModuleType | FunctionType | BarrierNode):
            seen[id(each)] = each
            todo += gc.get_referents(each)
    return sum(map(sys.getsizeof, seen.values()))


def run_sweeps(count: int, consistency: str) -> Costs:
    """Run the program on `count` nodes."""
    options = RegionOptions(count << 12, page_size=1 << 12, home="block", consistency=consistency)
    shape = Shape(count, 1, 1, [RegionInfo(_REGION, options, ADDRESS_LOW, tuple(range(count)))])
    cluster = ReleaseCluster(
        0, shape, replace(RELEASE_PARTS, node=BarrierNode, faults=NoFaults), chunk_pages=1
    )
    nodes, barrier = cluster.nodes, SyncObject(_BARRIER, "barrier", "all", home=0, value=count)
    nodes[0].sync.create(barrier)
    for node in nodes:
        node.engine.regions[_REGION].read_ahead.native.pages = 0  # leaves nothing to guess
        node.objects[_BARRIER] = barrier
        node.sync.add_object(barrier)
    wait, pairs = TimedCall(Op.BARRIER_WAIT, _BARRIER), set()

    def access(page, value=None):
        return Word(_REGION, ((page % count, 0, value),))

    def sweep(n):
        return [access(n, UNIQUE), wait, access(n - 1), access(n + 1), wait]

    def broadcast(n):
        return [access(1), wait, *[access(1, UNIQUE)] * (n == count - 1), wait, access(1)]

    def run(program):
        for node in nodes:
            node.heard = Counter()
        cluster.run_programs({n: program(n) for n in range(count)}, 2_000 * count, check=False)
        assert all(thread.finished for thread in cluster.threads)
        pairs.update(frozenset((node.number, peer)) for node in nodes for peer in node.heard)
        return [node.heard for node in nodes]

    run(lambda n: sweep(n) * -(-BARRIER_STREAK // 2))
    heard = run(sweep)
    run(broadcast)
    totals = [each.total() for each in heard]
    sizes = (size_of(node.engine, node.sync) for node in (nodes[0], nodes[-1]))
    return Costs(max(map(len, heard)), max(totals), sum(totals), len(pairs), *sizes)


def compare(count: int, consistency: str) -> tuple[Costs, Costs]:
    """Check that no cost grows faster than the cluster, from a quarter of `count` nodes to all of them."""
    small, large = (run_sweeps(n, consistency) for n in (count // 4, count))
    assert large.peers <= BARRIER_FANOUT + 5, large  # children, parent and neighbours
    assert large.busiest <= 1.5 * small.busiest, (small, large)
    assert large.pairs <= 6 * count, large
    for name in ("messages", "home_bytes", "leaf_bytes"):
        assert getattr(large, name) <= 4.5 * getattr(small, name), (name, small, large)
    return small, large


if __name__ == "__main__":
    gc.disable()  # it would keep walking the tables of all nodes
    for model in ("sequential", "release"):
        print(f"{model}, 250 and 1,000 nodes:", *compare(1000, model), sep="\n  ", flush=True)
