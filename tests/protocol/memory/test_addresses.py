"""Addresses of regions: aligned, apart, inside the range, never given out twice."""

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dsm.base.limits import ADDRESS_ALIGNMENT, ADDRESS_HIGH, ADDRESS_LOW, MAX_REGION_BYTES
from dsm.errors import InternalError, LimitError, UsageError
from dsm.protocol.memory.addresses import GUARD_BYTES, QUARANTINED_REGIONS, AddressRange

UNIT = ADDRESS_ALIGNMENT


@given(sizes=st.lists(st.integers(1, 10 * UNIT), max_size=30), units=st.integers(1, 100))
def test_regions_are_aligned_apart_and_inside(sizes, units):
    addresses = AddressRange(ADDRESS_LOW, ADDRESS_LOW + units * UNIT)
    taken = []
    for size in sizes:
        largest = addresses.largest
        try:
            address = addresses.allocate(size)
        except LimitError:
            assert size > largest
            assert addresses.largest == largest, "a refusal takes nothing"
            continue
        assert size <= largest
        assert address % UNIT == 0
        taken.append((address, address + size))
    edges = [(0, addresses.low), *taken, (addresses.high, 0)]
    for (_, end), (start, _) in pairwise(edges):
        assert start - end >= GUARD_BYTES


def test_the_largest_region_fits_exactly_into_the_upper_half_of_the_range():
    """A cluster begins somewhere in the lower half: the largest region fits all the same."""
    middle = (ADDRESS_LOW + ADDRESS_HIGH) // 2
    addresses = AddressRange(middle, ADDRESS_HIGH)
    assert addresses.largest == MAX_REGION_BYTES
    address = addresses.allocate(MAX_REGION_BYTES)
    assert address == middle + GUARD_BYTES
    assert address + MAX_REGION_BYTES == ADDRESS_HIGH - GUARD_BYTES


def test_exhaustion_names_the_figures_and_the_remedy():
    addresses = AddressRange(ADDRESS_LOW, ADDRESS_LOW + 5 * UNIT)
    addresses.allocate(UNIT)
    with pytest.raises(LimitError, match=f"{UNIT + 1} bytes .* only {UNIT} are left .*DSM_ADDRESS_LOW"):
        addresses.allocate(UNIT + 1)
    with pytest.raises(LimitError, match="only 0 are left"):
        full = AddressRange(ADDRESS_LOW, ADDRESS_LOW + UNIT)
        full.allocate(1)


@given(steps=st.lists(st.integers(-5 * UNIT, 5 * UNIT), max_size=60))
def test_freed_addresses_merge_and_never_overlap_a_region(steps):
    addresses = AddressRange(ADDRESS_LOW, ADDRESS_LOW + 400 * UNIT)
    whole, live = addresses.largest, []
    for step in steps:
        if step > 0:
            live.append((addresses.allocate(step), step))
        elif live:
            addresses.free(*live.pop(step % len(live)))
        assert all(low + size + GUARD_BYTES <= high for (low, size), (high, _) in pairwise(sorted(live)))
    for region in live:
        addresses.free(*region)
    assert addresses.allocate(whole) == ADDRESS_LOW + GUARD_BYTES


def test_a_freed_address_waits_in_the_quarantine():
    addresses, seen = AddressRange(), set()
    for _ in range(2 * QUARANTINED_REGIONS):
        seen.add(address := addresses.allocate(1))
        addresses.free(address, 1)
    assert len(seen) == QUARANTINED_REGIONS + 1


@pytest.mark.parametrize(
    ("low", "high"),
    [
        (0, UNIT),
        (UNIT, UNIT),
        (2 * UNIT, UNIT),
        (UNIT + 1, 4 * UNIT),
        (UNIT, 4 * UNIT + 4096),
        (UNIT, 1 << 64),
    ],
)
def test_a_wrong_range_is_refused(low, high):
    with pytest.raises(UsageError, match=rf"DSM_ADDRESS_LOW={low:#x} and DSM_ADDRESS_HIGH={high:#x}"):
        AddressRange(low, high)


def test_nothing_is_no_region():
    with pytest.raises(InternalError):
        AddressRange().allocate(0)


def test_new_regions_avoid_the_addresses_below_the_start_until_nothing_else_fits():
    unit = ADDRESS_ALIGNMENT
    addresses = AddressRange(100 * unit, 110 * unit)
    addresses.place(10 * unit, unit)
    assert addresses.allocate(unit) > 100 * unit > addresses.allocate(20 * unit)


def test_placed_regions_never_overlap_earlier_or_later_ones():
    gib = 1 << 30
    addresses = AddressRange(4 * gib, 8 * gib)
    first = addresses.allocate(1)
    assert [addresses.place(at * gib, 1) for at in (3, 5)] == [3 * gib, 5 * gib]
    for address in (first, 2 * gib, 3 * gib, 5 * gib, 6 * gib + 1, 7 * gib):
        with pytest.raises(LimitError, match="cannot restore a heap"):
            addresses.place(address, gib)
    assert addresses.allocate(2 * gib) > 5 * gib
