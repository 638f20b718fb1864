"""The time since which a lock is held, as `dsm status` shows it."""

import time

from dsm.base.types import SyncObject
from dsm.manager.sync.ordering import Ordering
from dsm.manager.sync.router import Sync
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.wire.calls import Op


def unordered():
    """Return the ordering of a node without regions under `release`."""
    return Ordering(Engine(0).fence, driver=None)


def test_a_lock_of_a_dead_worker_is_held_by_the_next_one_from_that_moment():
    before = time.monotonic_ns()
    sync = Sync(0, {}, lambda waiter, status, result: None, lambda seconds, callback: None, unordered())
    lock = SyncObject(1, "lock", "x", home=0)
    sync.create(lock)
    sync.add_object(lock)
    for worker in (0, 1):
        sync.call(Op.LOCK_ACQUIRE, 1, 7, 0, 0, waiter=worker << 16, worker=worker)
    sync.remove_worker(0, rank=0, died=True)
    [described] = sync.home.describe()
    assert (described.holder.worker, described.waiting) == (1, ())
    assert before <= described.holder.since_ns <= time.monotonic_ns()
