"""Keeps the pools of the companies that this node leads, and replicates them.

A pool's records list its allocated blocks.  Its extents need no records, because every node knows
all regions.  The replies to other nodes are replicated too, so that a repeated request frees nothing twice.
"""

from bisect import bisect
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import partial

import msgspec

from dsm.base.types import HeapRecord
from dsm.protocol.replication.ledger import Key, Ledger, Record
from dsm.protocol.replication.replicator import Replicator
from dsm.protocol.replication.stream import AnswerLog
from dsm.protocol.replication.tracker import ChangeTracker
from dsm.protocol.wire.companies import Topic
from dsm.protocol.wire.memory import heaps
from dsm.services.manager.heaps.pool import NodePool

#: Keys start with the number of a heap, or with this.
_REPLIES = -1


class _NumberSet:
    """A set of mostly consecutive numbers, whose size depends only on the gaps."""

    def __init__(self) -> None:
        #: The start and the end of each run, in ascending order.
        self._bounds: list[int] = []

    def __contains__(self, number: int) -> bool:
        return bisect(self._bounds, number) % 2 == 1

    def add(self, number: int) -> None:
        if number not in self:
            self._bounds = sorted({number, number + 1}.symmetric_difference(self._bounds))


class CompanyPools:
    """The pools of one company, and its replies to the requests that may be repeated."""

    def __init__(self) -> None:
        #: By the number of the heap.
        self.pools: dict[int, NodePool] = {}
        self.tracker = ChangeTracker()
        self.tracker.active = True
        self._replies: AnswerLog[heaps.NodeReply] = AnswerLog(partial(self.tracker.mark, "reply"))
        #: By origin: the lowest serial number that is still unanswered.  A new leader of the store can repeat
        #: a request whose reply its predecessor has confirmed.
        self._oldest: dict[int, int] = {}
        self.tracker.keep("oldest", int, self._oldest)
        self.tracker.kinds["reply"] = self._replies.records(heaps.NodeReply)

    def earlier_reply(self, request_id: heaps.PoolRequestId) -> heaps.NodeReply | None:
        """Return the reply to a request that was already carried out."""
        if request_id.serial < self._oldest.get(request_id.origin, 0):
            return heaps.HeapDone()
        return self._replies.find(request_id.origin, request_id.serial)

    def remember(self, request_id: heaps.PoolRequestId, reply: heaps.NodeReply) -> None:
        """Keep a reply, and forget those that the origin has received."""
        origin = request_id.origin
        self._replies.forget_below(origin, request_id.oldest)
        self._replies.keep(origin, request_id.serial, reply)
        self._oldest[origin] = max(request_id.oldest, self._oldest.get(origin, 0))
        self.tracker.mark("oldest", origin)


class HeapBackups:
    """The companies that this node leads.  ``make_pool(heap, company)`` returns a pool without blocks."""

    def __init__(self, replicator: Replicator, make_pool: Callable[[HeapRecord, int], NodePool]) -> None:
        self._replicator = replicator
        self._make_pool = make_pool
        self.companies = {replicator.node: CompanyPools()}
        #: Destroyed heaps.  A leader can die before it has deleted their records.
        self._destroyed = _NumberSet()
        self._ledger = Ledger(replicator, Topic.HEAPS, self._records, self._take_over)
        replicator.on_enabled.append(self._enabled)

    def _enabled(self) -> None:
        for pool in self.companies[self._replicator.node].pools.values():
            pool.start_tracking()

    def pools_of(self, heap: int) -> list[NodePool]:
        """Return this node's own pool for a heap, and those that it has inherited."""
        return [each.pools[heap] for each in self.companies.values() if heap in each.pools]

    def when_safe(self, company: int, heap: int, then: Callable[[], None]) -> None:
        """Replicate the changes of a pool, and call `then` once they are safe."""
        if self._replicator.group_config.replicas:
            led = self.companies[company]
            records = [((_REPLIES, *key), value) for key, value in led.tracker.changes()]
            if heap in led.pools:
                records += [((heap, *key), value) for key, value in led.pools[heap].changes()]
            self._ledger.write(company, records)
        self._replicator.when_safe(company, then)

    def drop(self, heap: int) -> None:
        """Close the pools of a heap that was destroyed."""
        if self._replicator.group_config.replicas:
            self._destroyed.add(heap)
        for company, led in self.companies.items():
            if (pool := led.pools.pop(heap, None)) is not None:
                if self._replicator.has_backups(company):
                    records = [*pool.changes(), *pool.tracker.records()]
                    self._ledger.write(company, [((heap, *key), None) for key, _ in records])
                pool.close()

    def _records(self, company: int) -> Iterator[Record]:
        led = self.companies[company]
        for key, value in led.tracker.records():
            yield (_REPLIES, *key), value
        for heap, pool in list(led.pools.items()):
            for key, value in pool.tracker.records():
                if pool.closed:
                    break
                yield (heap, *key), value

    def _take_over(self, company: int, records: dict[Key, bytes]) -> None:
        by_heap: defaultdict[int, dict[Key, bytes]] = defaultdict(dict)
        for key, value in records.items():
            by_heap[int(key[0])][key[1:]] = value
        led = self.companies[company] = CompanyPools()
        led.tracker.restore(by_heap.pop(_REPLIES, {}))
        for heap, saved in by_heap.items():
            if heap in self._destroyed:
                self._ledger.write(company, [((heap, *key), None) for key in saved])
            else:
                record = msgspec.msgpack.decode(saved["heap",], type=HeapRecord)
                pool = led.pools[heap] = self._make_pool(record, company)
                pool.inherit(saved)
