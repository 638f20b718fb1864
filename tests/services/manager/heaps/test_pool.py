"""The pool of a heap on one node, compared with a simple model under random operations, and single cases."""

from __future__ import annotations

import itertools
from collections import deque

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from dsm._native import lib
from dsm.base.types import HeapOptions, HeapRecord, RegionInfo
from dsm.errors import ClosedError, FullError, LimitError, Status, UsageError
from dsm.protocol.memory.size_classes import BATCHES, CLASSES, SIZES
from dsm.protocol.wire import control
from dsm.protocol.wire import membership as meta
from dsm.protocol.wire.memory import heaps
from dsm.services.manager.heaps.extents import HeapExtents
from dsm.services.manager.heaps.pool import NodePool
from helpers.matrix import repeats

MIB = 1 << 20


class Coordinator:
    """A coordinator that answers when a test calls `answer`, and limits the memory of all regions."""

    def __init__(self, bound):
        self.bound = bound
        self.waiting = deque()
        self.regions = {}
        self.count = 0
        self.relieved = 0

    def ask(self, question, then):
        self.waiting.append((question, then))

    def relieve(self, then):
        self.relieved += 1
        self.waiting.append((None, then))

    def answer(self):
        question, then = self.waiting.popleft()
        if question is None:
            then()
        elif isinstance(question, control.DestroyRegion):
            self.regions.pop(question.key)
            then(meta.Finished())
        elif sum(region.size for region in self.regions.values()) + question.options.nbytes > self.bound:
            then(control.Failed(Status.FULL, "no room"))
        else:
            self.count += 1
            region = RegionInfo(self.count, question.options, self.count << 30, (0,))
            self.regions[self.count] = region
            then(meta.KnownRegion(region, True))

    def settle(self):
        while self.waiting:
            self.answer()


def _pool(bound=1 << 40, debug=False, added=lambda region, then: then(0), **options):
    values = {"min_system_alloc": MIB, "max_bytes": 0, "page_size": 4096, "consistency": "sequential"}
    record = HeapRecord(1, HeapOptions("h", "lazy", "pooled", debug=debug, **values | options))
    coordinator = Coordinator(bound)
    extents = HeapExtents(record.options, 0, coordinator.ask, added, lambda nbytes: None, coordinator.relieve)
    pool = NodePool(record, 0, extents)
    return pool, coordinator


class Answer:
    """The result of a request."""

    def __init__(self):
        self.value = self.error = None

    def then(self, value):
        self.value = value

    def fail(self, error):
        self.error = error


class Model(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.pool, self.coordinator = _pool(bound=12 * MIB)
        self.caches, self.batches = {}, {}
        #: Live blocks: address and bytes.
        self.live = {}
        self.workers = 0

    @rule()
    def attach(self):
        if len(self.caches) < 3:
            self.workers += 1
            assert self.pool.open(self.workers) is not None and self.pool.open(self.workers) is None
            self.caches[self.workers] = self.pool.caches[self.workers].cache
            self.batches[self.workers] = 0

    @precondition(lambda self: self.caches)
    @rule(data=st.data(), cls=st.sampled_from([0, 10, 40, CLASSES - 1]), dies=st.integers(0, 9))
    def take(self, data, cls, dies):
        worker = data.draw(st.sampled_from(sorted(self.caches)))
        answer = Answer()
        self.pool.take(worker, cls, BATCHES[cls], answer.then, answer.fail)
        if dies == 0:
            self.die(worker)
            self.coordinator.settle()
            return
        self.coordinator.settle()
        if answer.error is not None:
            assert isinstance(answer.error, FullError)
            return
        taken = answer.value
        assert taken.addresses and not set(taken.addresses) & self.live.keys()
        if dies == 1:  # before it has stored them
            self.die(worker)
            return
        cache = self.caches[worker]
        while not cache.fill(cls, taken.addresses, taken.number):
            self._send_surplus(worker, cls)
        address = lib.dsm_cache_take_class(cache.handle, cls, SIZES[cls], 0)
        self.live[address] = SIZES[cls]

    @precondition(lambda self: self.caches and self.live)
    @rule(data=st.data())
    def put(self, data):
        worker = data.draw(st.sampled_from(sorted(self.caches)))
        small = [address for address, size in self.live.items() if size in SIZES]
        if not small:
            return
        address = data.draw(st.sampled_from(sorted(small)))
        cls = SIZES.index(self.live[address])
        cache = self.caches[worker]
        while not lib.dsm_cache_put(cache.handle, address, SIZES[cls], cls):
            self._send_surplus(worker, cls)
        del self.live[address]

    def _send_surplus(self, worker, cls):
        cache = self.caches[worker]
        cache.spill(cls)
        number, addresses = cache.outbox()
        for _ in range(2):  # a repeated batch is ignored
            assert self.pool.return_batch(worker, number, addresses).refused == ()
        cache.sent(number)

    @precondition(lambda self: self.caches and self.live)
    @rule(data=st.data(), far=st.booleans())
    def send_home(self, data, far):
        """A block that comes without a class, from a ring."""
        address = data.draw(st.sampled_from(sorted(self.live)))
        assert self.pool.return_blocks([(address, self.live[address])]) == []
        assert self.pool.return_blocks([(address, self.live[address])]) == [address]
        del self.live[address]

    @precondition(lambda self: self.caches)
    @rule(data=st.data(), nbytes=st.sampled_from([300_000, MIB, 3 * MIB, 20 * MIB]))
    def allocate(self, data, nbytes):
        worker = data.draw(st.sampled_from(sorted(self.caches)))
        answer = Answer()
        self.pool.allocate(worker, heaps.HeapAllocate(1, nbytes), answer.then, answer.fail)
        self.coordinator.settle()
        if answer.error is None:
            assert answer.value.usable >= nbytes
            self.live[answer.value.address] = answer.value.usable + 1  # of no class
        else:
            assert isinstance(answer.error, FullError)
            assert self.pool.count().managed + nbytes + 4096 > self.coordinator.bound

    @precondition(lambda self: self.live)
    @rule(data=st.data())
    def free(self, data):
        address = data.draw(st.sampled_from(sorted(self.live)))
        self.pool.free(address, self.live.get(address, 0))
        del self.live[address]
        with pytest.raises(UsageError):
            self.pool.free(address, self.live.get(address, 0))

    @precondition(lambda self: self.caches)
    @rule(data=st.data())
    def dies(self, data):
        self.die(data.draw(st.sampled_from(sorted(self.caches))))

    def die(self, worker):
        self.pool.remove_worker(worker)
        del self.caches[worker]

    @rule()
    def trim(self):
        done = []
        self.pool.extents.shrink(0, lambda: done.append(1))
        self.coordinator.settle()
        assert done

    @invariant()
    def figures_are_true(self):
        self.coordinator.settle()
        assert self.pool.check() == ""
        count = self.pool.count()
        assert count.in_use == len(self.live)
        assert count.managed == sum(region.size for region in self.coordinator.regions.values())
        assert count.managed == count.used + count.cached + count.spare + count.free
        spans = sorted(self.live)
        assert all(a + min(self.live[a], 16) <= b for a, b in itertools.pairwise(spans))

    def teardown(self):
        for worker in list(self.caches):
            self.die(worker)
        for address in list(self.live):
            self.pool.free(address, self.live.get(address, 0))
        self.pool.extents.shrink(0, lambda: None)
        self.coordinator.settle()
        count = self.pool.count()
        assert (count.managed, count.in_use, count.used, count.cached, count.spare, count.free) == (0,) * 6
        assert not self.coordinator.regions


TestModel = Model.TestCase
TestModel.settings = settings(max_examples=repeats(60), stateful_step_count=40, deadline=None)


def test_requests_wait_in_turn_while_a_pool_grows():
    pool, coordinator = _pool()
    pool.open(1)
    answers = [Answer() for _ in range(5)]
    for answer in answers:
        pool.allocate(1, heaps.HeapAllocate(1, 600_000), answer.then, answer.fail)
    assert len(coordinator.waiting) == 1  # one request for an extent at a time
    coordinator.settle()
    assert len({answer.value.address for answer in answers}) == 5
    assert [answer.value.extents for answer in answers[:2]] == [(1,), (2,)]
    assert pool.count().extents == 5


def test_destroying_a_heap_fails_the_waiting_requests():
    pool, coordinator = _pool()
    pool.open(1)
    answers = [Answer() for _ in range(3)]
    for answer in answers:
        pool.allocate(1, heaps.HeapAllocate(1, 600_000), answer.then, answer.fail)
    pool.close()
    assert all(isinstance(answer.error, ClosedError) for answer in answers)
    coordinator.settle()  # the requested extent is destroyed again
    assert coordinator.regions == {} and coordinator.count == 1
    assert pool.put_back([1 << 30]) == []


def test_only_caches_that_may_contain_a_block_are_read(monkeypatch):
    pool, coordinator = _pool()
    pool.open(1)
    large, small = Answer(), Answer()
    pool.allocate(1, heaps.HeapAllocate(1, 300_000), large.then, large.fail)
    coordinator.settle()
    pool.take(1, 5, BATCHES[5], small.then, small.fail)
    coordinator.settle()
    cache = pool.caches[1].cache
    cache.fill(5, small.value.addresses, small.value.number)
    mine = lib.dsm_cache_take_class(cache.handle, 5, SIZES[5], 0)
    looked = []
    held = pool.caches[1].held
    monkeypatch.setattr(pool.caches[1], "held", lambda *classes: looked.append(classes) or held(*classes))
    pool.free(large.value.address, 0)
    assert looked == []
    coming = [(mine, 9), (small.value.addresses[0], 9), (12345, 9)]
    assert pool.return_blocks(coming) == [small.value.addresses[0], 12345]
    assert looked == [({5},)]
    with pytest.raises(UsageError, match="is in a worker's cache"):
        pool.free(small.value.addresses[0], 0)
    assert looked == [({5},)] * 2


def test_an_extent_is_used_when_it_is_ready():
    ready = []
    pool, coordinator = _pool(added=lambda region, then: ready.append(then))
    pool.open(1)
    answers = [Answer() for _ in range(2)]
    pool.allocate(1, heaps.HeapAllocate(1, 600_000), answers[0].then, answers[0].fail)
    coordinator.settle()
    pool.take(1, 5, 32, answers[1].then, answers[1].fail)
    coordinator.settle()
    assert pool.count().managed == 0 and all(answer.value is None for answer in answers)
    [then] = ready  # both requests wait for this extent
    then(MIB)
    assert all(answer.value is not None for answer in answers)
    assert (pool.count().managed, pool.count().locked) == (MIB, MIB)


def test_a_heap_may_be_destroyed_while_an_extent_is_prepared():
    ready = []
    pool, coordinator = _pool(added=lambda region, then: ready.append(then))
    pool.open(1)
    answer = Answer()
    pool.allocate(1, heaps.HeapAllocate(1, 600_000), answer.then, answer.fail)
    coordinator.settle()
    pool.close()
    assert isinstance(answer.error, ClosedError)
    ready[0](0)
    assert (pool.count().managed, pool.count().locked, answer.value) == (0, 0, None)


def test_a_worker_that_dies_while_its_request_waits_gets_no_memory():
    pool, coordinator = _pool()
    pool.open(1)
    answers = [Answer(), Answer()]
    pool.take(1, 5, 32, answers[0].then, answers[0].fail)
    pool.allocate(1, heaps.HeapAllocate(1, 600_000), answers[1].then, answers[1].fail)
    pool.remove_worker(1)
    coordinator.settle()
    assert [(answer.value, answer.error) for answer in answers] == [(None, None)] * 2
    assert pool.count().in_use == 0


def test_a_pool_is_full_only_after_all_nodes_were_trimmed():
    pool, coordinator = _pool(bound=2 * MIB)
    pool.open(1)
    first, second = Answer(), Answer()
    pool.allocate(1, heaps.HeapAllocate(1, MIB), first.then, first.fail)
    coordinator.settle()
    pool.allocate(1, heaps.HeapAllocate(1, 3 * MIB // 2), second.then, second.fail)
    coordinator.settle()
    assert isinstance(second.error, FullError) and coordinator.relieved == 1
    # The empty extent is destroyed to make room.
    pool.free(first.value.address, 0)
    assert pool.count().extents == 1
    pool.allocate(1, heaps.HeapAllocate(1, 3 * MIB // 2), second.then, second.fail)
    coordinator.settle()
    assert second.value.usable >= 3 * MIB // 2


def test_an_extent_without_memory_is_not_requested():
    pool, coordinator = _pool()
    pool.open(1)

    def refuse(nbytes):
        if nbytes > MIB // 2:
            raise LimitError("too little memory")

    pool.extents.check_room = refuse
    answers = [Answer(), Answer()]
    pool.allocate(1, heaps.HeapAllocate(1, 600_000), answers[0].then, answers[0].fail)
    assert isinstance(answers[0].error, LimitError) and not coordinator.waiting
    pool.allocate(
        1, heaps.HeapAllocate(1, 300_000), answers[1].then, answers[1].fail
    )  # a smaller extent will do
    coordinator.settle()
    assert answers[1].value is not None and pool.count().managed < MIB // 2


def test_fresh_memory_is_distinguished_from_used_memory():
    pool, coordinator = _pool()
    pool.open(1)

    def allocate(nbytes):
        answer = Answer()
        pool.allocate(1, heaps.HeapAllocate(1, nbytes), answer.then, answer.fail)
        coordinator.settle()
        return answer.value

    first, second = allocate(300_000), allocate(400_000)
    assert first.fresh and second.fresh
    pool.free(first.address, 0)
    again = allocate(300_000)
    assert again.address == first.address and not again.fresh


@pytest.mark.parametrize("pattern", [b"\xff", bytes(range(255, 4, -1))], ids=["ones", "descending"])
def test_an_overwritten_cache_counts_as_empty(pattern):
    pool, coordinator = _pool()
    pool.open(1)
    answer = Answer()
    pool.take(1, 5, 32, answer.then, answer.fail)
    coordinator.settle()
    file = pool.caches[1].cache.map
    file[:] = (pattern * len(file))[: len(file)]
    count = pool.count()
    assert -(1 << 63) < count.requested < 1 << 63
    assert meta.encode(heaps.PoolReply(heaps.HeapCounted((count,))))
    assert pool.remove_worker(1) == {}
    assert pool.check() == ""


@pytest.mark.parametrize(("looks", "twice"), [(1, False), (2, False), (100, True)])
def test_a_block_that_moves_between_caches_during_a_check_was_not_freed_twice(looks, twice):
    pool, coordinator = _pool()
    pool.open(1)
    pool.open(2)
    answer = Answer()
    pool.take(1, 5, 32, answer.then, answer.fail)
    coordinator.settle()
    left = iter(range(looks))
    pool.caches[2].held = lambda: [answer.value.addresses[7]] if next(left, None) is not None else []
    said = f"{answer.value.addresses[7]:#x} is in the caches of workers 1 and 2: it was freed twice"
    assert pool.check().endswith(said) == twice
    assert bool(pool.check()) == twice


def test_blocks_are_listed_while_their_guards_are_complete():
    """A worker may die while it writes the guards.  The block must not be reported as damaged."""
    pool, coordinator = _pool(debug=True)
    pool.open(1)
    answer = Answer()
    pool.allocate(1, heaps.HeapAllocate(1, 100, 16, "there"), answer.then, answer.fail)
    coordinator.settle()
    address = answer.value.address
    assert pool.list_blocks(0).blocks == ()
    pool.debug_blocks.guarded(address)
    assert [block.address for block in pool.list_blocks(0).blocks] == [address]
    pool.find(address, "here")
    assert pool.list_blocks(0).blocks == ()
    pool.free(address, 0, "here")
    assert [block.freed for block in pool.list_blocks(0).blocks] == ["here"]
    assert pool.check() == ""
