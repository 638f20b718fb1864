"""A pool against a simple model: who has which addresses, and what the usage must then be."""

from itertools import pairwise

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from dsm.base.limits import ADDRESS_ALIGNMENT, ADDRESS_LOW
from dsm.errors import InternalError, UsageError
from dsm.protocol.memory.size_classes import BATCHES, CLASSES, SIZES, class_of
from dsm.services.protocol.heaps.pool import Pool, extent_for
from helpers.matrix import repeats

BASE = ADDRESS_LOW
#: Extents of all kinds, small enough to become full.
extent_sizes = st.one_of(
    st.sampled_from([32, 96, 4064, 4096, 16 * 1024, 65_536 + 32, 1 << 20, (1 << 22) + 160, 1 << 40]),
    st.integers(1, 1 << 15).map(lambda count: 32 * count),
)
block_sizes = st.one_of(st.integers(0, 300), st.integers(0, 1 << 17), st.integers(0, 1 << 23))
alignments = st.one_of(st.just(16), st.integers(0, 22).map(lambda power: 1 << power))
classes = st.one_of(st.sampled_from([0, 3, class_of(1024), class_of(16 * 1024)]), st.integers(0, CLASSES - 1))


class Owners(RuleBasedStateMachine):
    """Blocks, objects and extents come and go."""

    def __init__(self):
        super().__init__()
        self.pool = Pool()
        self.next_address = BASE
        #: Address: bytes.
        self.extents = {}
        #: Address: bytes asked for; and address: class.
        self.blocks, self.objects = {}, {}
        self.peak = 0

    def _managed(self):
        return sum(self.extents.values())

    def _place(self, address):
        """Bytes that are this block's, as the pool says: checked against all others in `apart`."""
        return self.pool.usable_size(address)

    # Extents

    @rule(nbytes=extent_sizes, gap=st.sampled_from([0, 32, 4096, 2 << 20]))
    def add_extent(self, nbytes, gap):
        address = self.next_address + gap
        self.pool.add_extent(address, nbytes)
        self.extents[address] = nbytes
        self.next_address = address + nbytes

    @rule(data=st.data(), nbytes=st.sampled_from([32, 4096, 1 << 50]))
    def add_extent_over_another(self, data, nbytes):
        if self.extents:
            start = data.draw(st.sampled_from(sorted(self.extents)))
            with pytest.raises(UsageError, match="overlaps"):
                self.pool.add_extent(start + self.extents[start] - 32, nbytes)

    @rule()
    def remove_empty_extents(self):
        used = {
            start for start in self.extents if any(self._within(start, address) for address in self._out())
        }
        assert sorted(self.pool.empty_extents()) == sorted(self.extents.keys() - used)
        for start in used:
            with pytest.raises(UsageError, match="is in use"):
                self.pool.remove_extent(start)
        for start in self.pool.empty_extents():
            self.pool.remove_extent(start)
            del self.extents[start]

    def _within(self, start, address):
        return start <= address < start + self.extents[start]

    def _out(self):
        return [*self.blocks, *self.objects]

    # Blocks

    @rule(nbytes=block_sizes, align=alignments)
    def allocate(self, nbytes, align):
        address = self.pool.allocate(nbytes, align)
        if address is None:
            assert align > 32 or (nbytes or 1) > self.pool.usage().largest_free
            self._grow_for(nbytes, align)
            return
        assert address % align == 0
        assert self.pool.usable_size(address) >= nbytes
        self.blocks[address] = nbytes

    def _grow_for(self, nbytes, align):
        """An extent as large as the pool says holds the block."""
        needed = extent_for(nbytes, align)
        start = -(-self.next_address // ADDRESS_ALIGNMENT) * ADDRESS_ALIGNMENT
        self.pool.add_extent(start, needed)
        self.extents[start] = needed
        self.next_address = start + needed
        address = self.pool.allocate(nbytes, align)
        assert address is not None and self._within(start, address) and address % align == 0
        self.blocks[address] = nbytes

    @precondition(lambda self: self.blocks)
    @rule(data=st.data())
    def free(self, data):
        address = data.draw(st.sampled_from(sorted(self.blocks)))
        assert self.pool.free(address) >= self.blocks.pop(address)
        with pytest.raises(UsageError):
            self.pool.free(address)

    @precondition(lambda self: self.blocks)
    @rule(data=st.data(), nbytes=block_sizes)
    def grow(self, data, nbytes):
        address = data.draw(st.sampled_from(sorted(self.blocks)))
        before = self.pool.usable_size(address)
        if self.pool.grow(address, nbytes):
            self.blocks[address] = nbytes
            assert self.pool.usable_size(address) >= max(nbytes, before)
        else:
            assert nbytes > before == self.pool.usable_size(address)

    # Objects

    @rule(cls=classes, count=st.integers(0, 70))
    def take(self, cls, count):
        taken = self.pool.take(cls, count)
        assert len(taken) == len(set(taken)) <= count
        if len(taken) < count:
            assert self.pool.usage().largest_free < SIZES[cls], "only if not even one block is left"
        for address in taken:
            assert address not in self.blocks and address not in self.objects
            assert self.pool.usable_size(address) >= SIZES[cls]
            self.objects[address] = cls

    @precondition(lambda self: self.objects)
    @rule(data=st.data())
    def free_batch(self, data):
        given = data.draw(st.lists(st.sampled_from(sorted(self.objects)), unique=True, max_size=40))
        wrong = data.draw(st.lists(st.sampled_from([BASE - 1, 0, self.next_address + 64]), max_size=2))
        cut = data.draw(st.integers(0, len(given)))
        # Some are given twice in the same batch.
        again = given[:2] if given else []
        assert self.pool.free_batch([*given[:cut], *wrong, *given[cut:], *again]) == [*wrong, *again]
        for address in given:
            del self.objects[address]

    @precondition(lambda self: self.objects)
    @rule(data=st.data())
    def free_object(self, data):
        address = data.draw(st.sampled_from(sorted(self.objects)))
        size = self.pool.usable_size(address)
        assert self.pool.grow(address, size)
        assert self.pool.free(address) == size
        del self.objects[address]

    @rule(data=st.data(), past=st.sampled_from([-32, -16, -1, 0, 1, 16, 32]))
    def nonsense(self, data, past):
        edges = [BASE, self.next_address, *self.blocks, *self.objects, *self.extents]
        address = data.draw(st.sampled_from(edges)) + past
        if address in self.blocks or address in self.objects:
            return
        for call in (self.pool.free, self.pool.usable_size, lambda place: self.pool.grow(place, 1)):
            with pytest.raises(UsageError, match="no block starts at"):
                call(address)
        assert self.pool.free_batch([address]) == [address]

    # What holds always

    @invariant()
    def apart(self):
        places = sorted((address, address + self.pool.usable_size(address)) for address in self._out())
        assert all(end <= start for (_, end), (start, _) in pairwise(places)), "blocks overlap"
        starts = sorted(self.extents)
        for address, end in places:
            start = max(start for start in starts if start <= address)
            assert end <= start + self.extents[start], "a block reaches beyond its extent"

    @invariant()
    def true_usage(self):
        self.pool.check()
        usage = self.pool.usage()
        used = sum(self.pool.usable_size(address) for address in self._out())
        self.peak = max(self.peak, used)
        assert usage.extents == len(self.extents)
        assert usage.managed == self._managed() == usage.used + usage.spare + usage.free
        assert usage.used == used
        assert usage.live == len(self.blocks) + len(self.objects)
        # Between two looks a call may only have used more for a moment.
        assert usage.peak == self.peak

    def teardown(self):
        for address in self.blocks:
            self.pool.free(address)
        assert self.pool.free_batch(self.objects) == []
        self.pool.check()
        usage = self.pool.usage()
        assert (usage.used, usage.live, usage.spare) == (0, 0, 0)
        assert sorted(self.pool.empty_extents()) == sorted(self.extents)
        assert usage.largest_free == max(self.extents.values(), default=0)


TestOwners = Owners.TestCase
TestOwners.settings = settings(max_examples=repeats(100), stateful_step_count=40, deadline=None)


def test_the_usage_of_a_pool_in_numbers():
    pool = Pool()
    pool.add_extent(BASE, 1 << 20)
    assert pool.allocate(1000) == BASE
    assert len(pool.take(class_of(64), 3)) == 3
    usage = pool.usage()
    assert (usage.managed, usage.used, usage.live) == (1 << 20, 1024 + 192, 4)
    assert usage.spare == 16 * 1024 - 192
    assert usage.free == (1 << 20) - 1024 - 16 * 1024
    assert usage.largest_free == (1 << 20) - 32 * 1024, "the span lies on a multiple of 16 KiB"
    pool.free(BASE)
    assert pool.usage().used == 192
    assert pool.usage().peak == 1216


def test_the_usage_of_a_pool_without_extents():
    usage = Pool().usage()
    assert (usage.managed, usage.free, usage.largest_free, usage.peak) == (0, 0, 0, 0)


def _first_span(pool):
    return next(iter(pool._spans.values()))


@pytest.mark.parametrize(
    ("break_it", "named"),
    [
        (lambda pool: setattr(pool, "_managed", 7), "counter for managed bytes is 7, but a recount gives"),
        (lambda pool: setattr(pool, "_used", 7), "counter for used bytes is 7, but a recount gives 1344"),
        (lambda pool: setattr(pool, "_spare", 7), "counter for spare bytes is 7, but a recount gives 16064"),
        (lambda pool: setattr(pool, "_objects", 7), "counter for objects is 7, but a recount gives 5"),
        (lambda pool: setattr(pool, "_span_count", 7), "counter for spans is 7, but a recount gives 1"),
        (lambda pool: setattr(pool, "_peak", 7), "more than the peak of 7"),
        (lambda pool: pool._allocator._used.pop(BASE), "is neither free nor allocated"),
        (lambda pool: setattr(_first_span(pool), "end", BASE), "is not a block of the allocator"),
        (lambda pool: pool._spans.update({9: _first_span(pool)}), "table of spans by address"),
        (lambda pool: pool._spans.clear(), "spare|still listed"),
        (lambda pool: setattr(_first_span(pool), "live", 4), "counted 4 objects, but the map has 5"),
        (lambda pool: _first_span(pool).allocated.__setitem__(0, 2), "counted 5 objects, but the map has 6"),
        (lambda pool: setattr(_first_span(pool), "fresh", 1), "its untouched part begins at 0x1"),
        (lambda pool: _first_span(pool).spare.pop(), "objects were lost"),
        (
            lambda pool: _first_span(pool).spare.__setitem__(0, _first_span(pool).spare[1]),
            "is listed as free twice",
        ),
        (
            lambda pool: _first_span(pool).spare.__setitem__(0, _first_span(pool).start),
            "is both free and allocated",
        ),
        (lambda pool: pool._partial[3].clear(), "is wrongly listed as full or as partly free"),
        (
            lambda pool: pool._partial[4].update({object(): None}),
            "a freed span is still listed as partly free",
        ),
    ],
)
def test_the_check_names_what_does_not_hold(break_it, named):
    pool = Pool()
    pool.add_extent(BASE, 1 << 20)
    pool.allocate(1000)
    objects = pool.take(class_of(64), BATCHES[3])
    pool.free_batch(objects[5:])
    pool.add_extent(BASE + (8 << 20), 1 << 16)
    pool.check()
    break_it(pool)
    with pytest.raises(InternalError, match=named):
        pool.check()


def test_the_check_sees_an_empty_span_that_was_not_freed():
    pool = Pool()
    pool.add_extent(BASE, 1 << 20)
    (address,) = pool.take(0, 1)
    _first_span(pool).free(address)
    with pytest.raises(InternalError, match="is empty and was not freed"):
        pool.check()
