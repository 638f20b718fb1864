"""The block cache of a worker: stacks of free blocks, batches to and from the pool, and the return ring."""

import random
import threading
from itertools import count

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dsm import _native
from dsm._native import lib
from dsm.errors import UsageError
from dsm.protocol.memory.size_classes import BATCHES, CAPACITIES, CLASSES, MAX_SMALL_BYTES, SIZES, class_of
from helpers.block_cache import open_cache

CLS = class_of(64)
RETURN_SLOTS = lib.DSM_RETURN_SLOTS


@pytest.fixture
def cache():
    return open_cache()


def take(cache, cls=CLS, nbytes=60):
    return lib.dsm_cache_take_class(cache.handle, cls, nbytes, 0)


def put(cache, address, cls=CLS, nbytes=60):
    return lib.dsm_cache_put(cache.handle, address, nbytes, cls)


def blocks(count, first=4096):
    return list(range(first, first + 64 * count, 64))


# ---- stacks --------------------------------------------------------------------------------------


def test_an_empty_cache_has_no_blocks(cache):
    assert [take(cache, cls) for cls in range(CLASSES)] == [0] * CLASSES
    assert cache.counters() == (0, 0, 0, 0)
    assert cache.contents() == []


def test_the_last_block_pushed_is_taken_first(cache):
    batch = blocks(BATCHES[CLS])
    assert cache.fill(CLS, batch, 1)
    assert take(cache, CLS - 1) == take(cache, CLS + 1) == 0
    assert [take(cache) for _ in batch] == batch[::-1]
    assert take(cache) == 0
    assert cache.counters() == (len(batch), 0, 60 * len(batch), 0)


class Model:
    """A model of the cache that uses lists."""

    def __init__(self):
        self.stacks = [[] for _ in range(CLASSES)]
        self.counters = [0] * 4

    def take(self, cls, nbytes):
        if not self.stacks[cls]:
            return 0
        self.counters[0] += 1
        self.counters[2] += nbytes
        return self.stacks[cls].pop()

    def put(self, cls, address, nbytes):
        if len(self.stacks[cls]) >= CAPACITIES[cls]:
            return False
        self.counters[1] += 1
        self.counters[3] += nbytes
        self.stacks[cls].append(address)
        return True

    def fill(self, cls, batch):
        if len(self.stacks[cls]) + len(batch) > CAPACITIES[cls] + BATCHES[cls]:
            return False
        self.stacks[cls] += batch
        return True

    def spill(self, cls):
        return tuple(self.stacks[cls].pop() for _ in range(min(BATCHES[cls], len(self.stacks[cls]))))


@pytest.mark.parametrize("seed", range(5))
def test_random_operations_match_a_model(cache, seed):
    rng = random.Random(seed)
    model = Model()
    batches, spilled = count(1), 0
    for _ in range(3000):
        cls = rng.choice((0, 1, 40, CLASSES - 1))
        nbytes = rng.randrange(SIZES[cls])
        match rng.randrange(5):
            case 0:
                assert take(cache, cls, nbytes) == model.take(cls, nbytes)
            case 1:
                address = rng.randrange(1, 1 << 47)
                assert put(cache, address, cls, nbytes) == model.put(cls, address, nbytes)
            case 2:
                batch = [rng.randrange(1, 1 << 47) for _ in range(rng.randrange(BATCHES[cls] + 1))]
                assert cache.fill(cls, batch, next(batches)) == model.fill(cls, batch)
            case 3:
                leaving = model.spill(cls)
                assert cache.spill(cls) == len(leaving)
                if leaving:
                    spilled += 1
                    assert cache.outbox() == (spilled, leaving)
                    assert cache.spill(cls) == 0, "the outbox is occupied"
                    cache.sent(spilled)
            case 4:
                cache.count(1, 0, 5, 0)
                model.counters[0] += 1
                model.counters[2] += 5
        assert cache.counters() == tuple(model.counters)
    assert cache.contents() == [address for stack in model.stacks for address in stack]


def test_every_size_finds_its_class(cache):
    sizes = [*range(300), *(size + more for size in SIZES[8:-1] for more in (-1, 0, 1)), MAX_SMALL_BYTES]
    for number, nbytes in enumerate(sizes, 1):
        cache.fill(class_of(nbytes), [16], number)
        assert lib.dsm_cache_take(cache.handle, nbytes, 0) == 16


def test_sizes_and_classes_out_of_range_are_rejected(cache):
    for nbytes in (MAX_SMALL_BYTES + 1, 1 << 40, (1 << 64) - 1):
        assert lib.dsm_cache_take(cache.handle, nbytes, 0) == 0
    for cls in (CLASSES, 255):
        assert take(cache, cls) == put(cache, 16, cls) == cache.spill(cls) == 0
        assert not cache.fill(cls, [16], 1)


def test_a_block_is_zeroed_only_on_request(cache):
    memory = np.full(1024, 7, np.uint8)
    address = memory.ctypes.data
    for zero in (0, 1):
        cache.fill(class_of(1000), [address], 1 + zero)
        assert lib.dsm_cache_take(cache.handle, 1000, zero) == address
        assert set(memory[:1000]) == {0 if zero else 7}
        assert set(memory[1000:]) == {7}, "the rest of the block was not allocated"


def test_threads_never_get_the_same_block(cache):
    batch = blocks(32)
    cache.fill(CLS, batch, 1)
    out, wrong = set(), []

    def work():
        for _ in range(5000):
            address = take(cache)
            if address:
                if address in out:
                    wrong.append(address)
                out.add(address)
                out.discard(address)
                put(cache, address)

    threads = [threading.Thread(target=work) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert not wrong
    assert sorted(cache.contents()) == batch
    allocations, frees, bytes_allocated, bytes_freed = cache.counters()
    assert (allocations, bytes_allocated) == (frees, bytes_freed)


def test_counters_of_all_workers_add_up_to_the_live_blocks():
    """One worker allocates and another one frees.  A large block counts although it is in no cache."""
    producer, consumer = open_cache(), open_cache()
    producer.fill(CLS, blocks(4), 1)
    for address in [take(producer) for _ in range(4)][:3]:
        put(consumer, address)
    consumer.count(1, 0, 1 << 40, 0)
    allocations, frees, allocated, freed = map(
        sum, zip(producer.counters(), consumer.counters(), strict=True)
    )
    assert (allocations - frees, allocated - freed) == (2, 60 + (1 << 40))


def test_zero_and_copy():
    memory = np.arange(100, dtype=np.uint8)
    _native.lib.dsm_copy(memory.ctypes.data + 10, memory.ctypes.data, 50)
    assert list(memory[10:60]) == list(range(50))
    _native.lib.dsm_zero(memory.ctypes.data, 100)
    assert not memory.any()


# ---- batches -------------------------------------------------------------------------------------


def test_a_full_stack_spills_a_batch(cache):
    batch = blocks(CAPACITIES[CLS] + 1)
    assert [put(cache, address) for address in batch] == [1] * CAPACITIES[CLS] + [0]
    assert cache.spill(CLS) == BATCHES[CLS]
    assert cache.outbox() == (1, tuple(batch[-2 : -2 - BATCHES[CLS] : -1]))
    assert cache.spill(CLS) == 0, "the outbox is occupied"
    cache.sent(1)
    assert put(cache, batch[-1])
    assert cache.spill(CLS) and cache.outbox()[0] == 2


def test_a_repeated_batch_is_pushed_once(cache):
    """A caller that was interrupted by a signal handler repeats its call."""
    assert cache.fill(5, [16, 32], 1)
    assert cache.fill(5, [16, 32], 1)
    assert cache.contents() == [16, 32]
    assert cache.fill(5, [48], 2)
    assert sorted(cache.contents()) == [16, 32, 48]


def test_a_batch_fits_whole_or_not_at_all(cache):
    for address in blocks(CAPACITIES[5] - 1):
        put(cache, address, 5)
    assert cache.fill(5, blocks(BATCHES[5], 1 << 20), 1), "there is always room for one batch"
    before = bytes(cache.map)
    assert not cache.fill(5, [8, 24], 2)
    assert bytes(cache.map) == before
    assert cache.spill(5) == BATCHES[5]
    assert cache.fill(5, [8, 24], 2)


def test_a_late_acknowledgement_does_not_empty_a_later_outbox(cache):
    cache.fill(5, [16, 32], 1)
    assert cache.spill(5) == 2
    cache.sent(1)
    cache.fill(5, [48], 2)
    assert cache.spill(5) == 1
    cache.sent(1)
    assert cache.outbox() == (2, (48,))
    cache.sent(2)
    assert cache.outbox() == (2, ())


# ---- what the manager reads after a death --------------------------------------------------------


def test_a_batch_in_flight_to_the_worker_is_returned(cache):
    cache.fill(CLS, [64, 128], 1)
    assert cache.contents({1: [64, 128], 2: [192]}) == [64, 128, 192]
    assert cache.contents({1: [64, 128]}) == [64, 128]


def test_a_batch_in_the_outbox_is_returned_unless_the_manager_received_it(cache):
    cache.fill(CLS, [64, 128], 1)
    cache.spill(CLS)
    assert cache.contents() == [128, 64]
    assert cache.contents(received=1) == [], "the worker died before it noted the acknowledgement"
    cache.sent(1)
    assert cache.contents() == []


def test_reading_an_overwritten_cache_raises_an_error(cache):
    cache.fill(CLS, [64], 1)
    cache.map[:] = bytes(255 - at % 251 for at in range(len(cache.map)))
    for read in (cache.contents, cache.outbox, cache.take_returns):
        with pytest.raises(UsageError, match=r"cannot read the block cache .* was overwritten"):
            read()


# ---- the return ring -----------------------------------------------------------------------------

RETURNS = st.tuples(st.integers(0, 63), st.integers(1, 2**48 - 1), st.integers(0, 2**18))


@given(st.lists(st.one_of(st.none(), RETURNS), max_size=600))
def test_each_returned_block_comes_out_once(steps):
    cache, waiting = open_cache(), []
    for step in steps:
        if step is None:
            assert cache.take_returns() == {
                node: [(address, nbytes) for n, address, nbytes in waiting if n == node]
                for node in {node for node, *_ in waiting}
            }
            waiting = []
        else:
            fits = len(waiting) < RETURN_SLOTS
            assert cache.return_home(*step) == fits
            waiting += [step] * fits
        assert cache.returning == len(waiting)


def test_the_return_ring_wraps_around(cache):
    for turn in range(10 * RETURN_SLOTS):
        assert cache.return_home(3, 16 * turn + 16, turn)
        assert cache.take_returns() == {3: [(16 * turn + 16, turn)]}
    assert cache.take_returns() == {}
