"""A backup rebuilds a dead node's pools from their records, and knows the replies that it sent."""

import random
from collections import deque
from types import SimpleNamespace

import pytest

from dsm.base.limits import FILL_STEP_BYTES
from dsm.protocol.replication.ledger import Ledger
from dsm.protocol.replication.replicator import Replicator
from dsm.protocol.wire.companies import Company, GroupConfig, Topic
from dsm.protocol.wire.memory import heaps
from dsm.services.manager.heaps.backups import HeapBackups, _NumberSet
from dsm.services.protocol.heaps.pool import Pool


@pytest.mark.parametrize("seed", range(5))
def test_the_reported_changes_rebuild_a_pool(seed):
    rng, pool, copy = random.Random(seed), Pool(), Pool()
    for each in (pool, copy):
        each.add_extent(1 << 30, 1 << 24)
        each.add_extent((1 << 30) + (1 << 24), 1 << 24)
    live, changed, records = [], [], {}
    pool.on_change.append(changed.append)
    for _ in range(100):
        live += [pool.allocate(rng.randrange(100_000)), *pool.take(rng.randrange(20), 3)]
        rng.shuffle(live)
        pool.grow(live[0], 120_000)
        pool.free_batch([live.pop() for _ in range(3)])
        records.update((start, pool.describe(start)) for start in changed)
        changed.clear()
    for start in sorted(filter(records.get, records)):
        copy.restore(start, records[start])
    copy.check()
    assert list(map(copy.free, live)) == list(map(pool.usable_size, live))
    assert len(copy.empty_extents()) == 2


def test_a_successor_recognizes_the_requests_that_the_dead_leader_has_executed():
    messages = deque()
    replicators = [Replicator(node, lambda _, message: messages.append(message), None) for node in (0, 1)]
    leader, backup = (HeapBackups(each, None) for each in replicators)
    for each in replicators:
        each.update(GroupConfig(1, (Company(0, 0, 1, (1,), (1,)),)))
    request_ids = [heaps.PoolRequestId(2, serial, serial) for serial in (1, 2, 3)]
    for request_id in request_ids[:2]:
        leader.companies[0].remember(request_id, heaps.HeapFreed())
        leader.when_safe(0, 1, lambda: pytest.fail("replied before the backup's acknowledgement"))
        replicators[1].receive(0, messages.pop())
    replicators[1].update(GroupConfig(1, (Company(0, 1, 2),)))
    assert list(map(backup.companies[0].earlier_reply, request_ids)) == [
        heaps.HeapDone(),
        heaps.HeapFreed(),
        None,
    ]


def test_a_backup_discards_the_unfinished_batch_of_a_dead_leader():
    log, restored = [], {}
    replicator = SimpleNamespace(register=lambda *_: None, record=lambda *entry: log.append(entry[2]))
    ledger = Ledger(replicator, Topic.HEAPS, None, lambda _, records: restored.update(records))
    large = bytes(2 * FILL_STEP_BYTES)
    ledger.write(0, [(("first",), b"1"), (("second",), large)])
    del log[-2:]
    ledger.write(0, [(("third",), large)])
    for change in log:
        ledger.apply(0, change)
    ledger.take_over(0)
    assert restored == {("third",): large}


def test_consecutive_destroyed_heaps_take_no_room():
    destroyed = _NumberSet()
    for number in (5, 3, 4, 4, *range(7, 100)):
        destroyed.add(number)
    assert [number for number in range(101) if number not in destroyed] == [0, 1, 2, 6, 100]
    assert len(destroyed._bounds) == 4
