"""The allocator against a list of intervals: a block fits wherever enough free bytes lie in one piece."""

import sys
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from dsm.errors import InternalError, UsageError
from dsm.services.protocol.heaps.allocator import MIN_BLOCK_BYTES, Allocator, block_bytes
from helpers.matrix import repeats

#: One block, odd multiples of 32 bytes, just below and above powers of two, huge.
EXTENTS = [32, 64, 96, 4096 - 32, 4096, 4096 + 32, 7 * 1024, 31 * 32, 12_345 * 32, (1 << 40) - 32, 1 << 40]
BASE = 1 << 44
sizes = st.one_of(st.integers(0, 200), st.integers(0, 1 << 16), st.integers(0, 1 << 41))
extent_sizes = st.one_of(st.sampled_from(EXTENTS), st.integers(1, 1 << 13).map(lambda n: 32 * n))


def one_extent(nbytes):
    allocator = Allocator()
    allocator.add_extent(BASE, nbytes)
    return allocator


class Intervals(RuleBasedStateMachine):
    """Blocks are disjoint intervals inside the extents; free runs are what lies between them."""

    def __init__(self):
        super().__init__()
        self.allocator = Allocator()
        #: End by start.
        self.extents = {}
        self.blocks = {}

    @initialize(nbytes=extent_sizes, offset=st.sampled_from([0, 32, 4096 + 32]))
    def begin(self, nbytes, offset):
        self._add(BASE + offset, nbytes)

    def _add(self, address, nbytes):
        self.allocator.add_extent(address, nbytes)
        self.extents[address] = address + nbytes

    def _runs(self):
        """Start and end of every free run."""
        for start, end in self.extents.items():
            place = start
            for low in sorted(low for low in self.blocks if start <= low < end):
                if place < low:
                    yield place, low
                place = self.blocks[low]
            if place < end:
                yield place, end

    @precondition(lambda self: len(self.extents) < 5)
    @rule(nbytes=extent_sizes, gap=st.sampled_from([0, 32, 4096]))
    def add_extent(self, nbytes, gap):
        self._add(max(self.extents.values(), default=BASE) + gap, nbytes)

    @rule()
    def remove_empty_extents(self):
        empty = {start for start, end in self.extents.items() if (start, end) in set(self._runs())}
        assert set(self.allocator.empty_extents()) == empty
        for start in empty:
            assert self.allocator.remove_extent(start) == self.extents.pop(start) - start

    @rule(nbytes=sizes, power=st.one_of(st.just(0), st.integers(0, 14), st.integers(0, 41)))
    def allocate(self, nbytes, power):
        align = max(1 << power, MIN_BLOCK_BYTES)
        size = block_bytes(nbytes)
        fits = any(start + -start % align + size <= end for start, end in self._runs())
        address = self.allocator.allocate(nbytes, 1 << power)
        assert (address is not None) == fits
        if address is not None:
            assert address % align == 0
            assert self.allocator.size_of(address) == size
            assert any(start <= address and address + size <= end for start, end in self._runs())
            self.blocks[address] = address + size

    @precondition(lambda self: self.blocks)
    @rule(data=st.data())
    def free(self, data):
        address = data.draw(st.sampled_from(sorted(self.blocks)))
        assert self.allocator.free(address) == self.blocks.pop(address) - address

    @precondition(lambda self: self.blocks)
    @rule(data=st.data(), nbytes=sizes)
    def grow(self, data, nbytes):
        address = data.draw(st.sampled_from(sorted(self.blocks)))
        end = self.blocks[address]
        wanted = address + block_bytes(nbytes)
        fits = wanted <= end or any(start == end and wanted <= stop for start, stop in self._runs())
        if end in self.extents:  # the next extent begins there
            fits = wanted <= end
        assert self.allocator.grow(address, nbytes) == fits, "exactly where the bytes behind are free"
        self.blocks[address] = max(end, wanted) if fits else end
        assert self.allocator.size_of(address) == self.blocks[address] - address

    @rule(data=st.data(), past=st.integers(-64, 64))
    def free_what_is_not_a_block(self, data, past):
        edges = st.sampled_from(
            [*self.extents, *self.extents.values(), *self.blocks, *self.blocks.values(), BASE]
        )
        address = data.draw(edges) + past
        if address in self.blocks:
            return
        if not any(start <= address < end for start, end in self.extents.items()):
            why = "outside the extents"
        elif any(start < address < end for start, end in self.blocks.items()):
            why = "inside a block, not at its start"
        else:
            why = r"its memory is free \(freed twice\?\)"
        with pytest.raises(UsageError, match=why):
            self.allocator.free(address)

    @invariant()
    def whole(self):
        self.allocator.check()
        assert self.allocator.blocks() == {low: high - low for low, high in self.blocks.items()}
        assert all(high <= low for (_, high), (low, _) in pairwise(sorted(self.blocks.items())))
        runs = [end - start for start, end in self._runs()]
        assert self.allocator.free_bytes == sum(runs)
        assert self.allocator.largest_free == max(runs, default=0)
        assert len(self.allocator) == len(self.blocks)

    def teardown(self):
        for address in self.blocks:
            self.allocator.free(address)
        assert self.allocator._free == self.extents, "every extent is one run again"


TestIntervals = Intervals.TestCase
TestIntervals.settings = settings(max_examples=repeats(150), stateful_step_count=40, deadline=None)


@pytest.mark.parametrize("nbytes", EXTENTS)
def test_an_untouched_extent_holds_a_block_of_each_size_up_to_its_own(nbytes):
    for size in {1, 32, nbytes // 3, nbytes // 2 + 1, nbytes - 1, nbytes}:
        allocator = one_extent(nbytes)
        assert allocator.allocate(size) is not None
        allocator.check()
    assert one_extent(nbytes).allocate(nbytes + 1) is None


@pytest.mark.parametrize("nbytes", EXTENTS[:-2])
def test_an_extent_is_used_up_to_its_last_32_bytes(nbytes):
    allocator = one_extent(nbytes)
    addresses = {allocator.allocate(32) for _ in range(nbytes // 32)}
    assert addresses == set(range(BASE, BASE + nbytes, 32))
    assert allocator.allocate(1) is None
    assert allocator.free_bytes == allocator.largest_free == 0
    allocator.check()


def test_a_large_block_fits_beside_a_small_one():
    allocator = one_extent(1 << 20)
    allocator.allocate(1024)
    assert allocator.allocate((1 << 20) - 1024) is not None


@given(nbytes=st.integers(0, 1 << 64))
def test_less_than_the_smallest_block_is_wasted(nbytes):
    size = block_bytes(nbytes)
    assert 0 <= size - (nbytes or 1) < MIN_BLOCK_BYTES
    assert size % MIN_BLOCK_BYTES == 0


def test_a_hole_is_reused_before_a_larger_run_is_cut():
    allocator = one_extent(1 << 20)
    blocks = [allocator.allocate(100_000, 4096) for _ in range(4)]
    allocator.free(blocks[1])
    assert allocator.allocate(100_000, 4096) == blocks[1]


def test_free_neighbours_become_one_run():
    allocator = one_extent(1 << 20)
    blocks = [allocator.allocate(1 << 16) for _ in range(16)]
    for address in blocks[::2]:
        allocator.free(address)
    assert allocator.largest_free == 1 << 16
    for address in blocks[1::2]:
        allocator.free(address)
    assert allocator.largest_free == 1 << 20


class _CountedRuns(dict):
    """The free runs, counting every access."""

    steps = 0

    def _count(name, whole=False):
        def counted(self, *args):
            _CountedRuns.steps += len(self) if whole else 1
            return getattr(dict, name)(self, *args)

        return counted

    __contains__, __getitem__, get = _count("__contains__"), _count("__getitem__"), _count("get")
    __setitem__, __delitem__, pop = _count("__setitem__"), _count("__delitem__"), _count("pop")
    __iter__ = _count("__iter__", whole=True)
    keys, items, values = _count("keys", True), _count("items", True), _count("values", True)


@pytest.mark.parametrize("holes", [0, 100, 10_000])
def test_the_steps_of_an_operation_do_not_grow_with_the_number_of_free_runs(holes):
    """Also when a request fails that is only a little longer than all of them."""
    allocator = one_extent(1 << 40)
    blocks = [allocator.allocate(4096) for _ in range(2 * holes)]
    rest = allocator.allocate(allocator.largest_free)
    for address in blocks[::2]:
        allocator.free(address)
    allocator._free = _CountedRuns(allocator._free)
    for bins in allocator._bins.values():
        bins._free = allocator._free

    _CountedRuns.steps, operations = 0, 0
    for nbytes in (32, 4096, 4097, 4128):
        for _ in range(200):
            address = allocator.allocate(nbytes)
            operations += 1
            if address is not None:
                allocator.grow(address, nbytes + 32)
                allocator.free(address)
                operations += 2
    assert _CountedRuns.steps <= 20 * operations
    allocator.free(rest)
    allocator.check()


def test_a_terabyte_costs_what_a_kilobyte_costs():
    """The tables grow with the number of blocks, not with the extents."""

    def tables(allocator):
        bins = [entries for each in allocator._bins.values() for entries in each._bins.values()]
        return sum(map(sys.getsizeof, [allocator._free, allocator._ends, allocator._used, *bins]))

    small, huge = one_extent(1024), one_extent(1 << 40)
    assert tables(huge) == tables(small)
    huge.allocate(1 << 39)
    huge.check()
    assert huge.largest_free == 1 << 39


def test_stale_entries_stay_few():
    allocator = one_extent(1 << 20)
    for _ in range(10_000):
        allocator.free(allocator.allocate(100, 4096))
    assert all(bins._entries < 200 for bins in allocator._bins.values())


def _use_only(allocator, start, end):
    allocator._used.clear()
    allocator._used[BASE + start] = BASE + end


@pytest.mark.parametrize(
    ("break_it", "named"),
    [
        (lambda allocator: allocator._used.update({BASE + 2048: BASE + 2112}), "overlap at 0x100000000800"),
        (lambda allocator: _use_only(allocator, 0, 4096), "overlap"),
        (lambda allocator: _use_only(allocator, 0, 512), "0x100000000200 is neither free nor allocated"),
        (lambda allocator: allocator._used.clear(), "0x100000000000 is neither free nor allocated"),
        (lambda allocator: allocator._free.clear(), "0x100000000400 is neither free nor allocated"),
        (lambda allocator: _use_only(allocator, 0, 1023), "0x100000000000 ends at 0x1000000003ff"),
        (
            lambda allocator: allocator._free.update({BASE + 1024: BASE + 8192}),
            "0x100000000400 ends at 0x100000002000",
        ),
        (
            lambda allocator: allocator._free.update({BASE + 1024: BASE + 2048, BASE + 2048: BASE + 4096}),
            "the free run at 0x100000000800 was not merged",
        ),
        (lambda allocator: allocator._used.update({BASE + 4096: BASE + 8192}), "outside the extents"),
        (lambda allocator: allocator._starts.clear(), "list of extents"),
        (lambda allocator: allocator._empty.update({BASE: None}), "wrongly listed as empty or as in use"),
        (lambda allocator: allocator._ends.clear(), "the two tables of free runs differ"),
        (
            lambda allocator: setattr(allocator, "free_bytes", 3073),
            "3072 bytes are free, but free_bytes is 3073",
        ),
        (lambda allocator: setattr(allocator._bins[32], "_filled", 0), "bin .* is wrongly marked"),
        (lambda allocator: setattr(allocator._bins[32], "_entries", 7), "expected 7 entries"),
        (lambda allocator: _empty_bins(allocator._bins[32]), "run at 0x100000000400 is not in its bin"),
    ],
)
def test_the_check_names_what_does_not_hold(break_it, named):
    allocator = one_extent(4096)
    assert allocator.allocate(1024) == BASE
    allocator.check()
    break_it(allocator)
    with pytest.raises(InternalError, match=named):
        allocator.check()


def _empty_bins(bins):
    bins._bins, bins._filled, bins._entries = {}, 0, 0
