"""Read-ahead predicts regular and dense access, and leaves other pages alone."""

from __future__ import annotations

from random import Random

import pytest

from dsm._native import ffi, lib
from dsm.base.limits import ADDRESS_LOW
from dsm.base.types import RegionInfo, RegionOptions
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.page_table.states import State

PAGE, PAGES, MIDDLE = 4096, 1 << 22, 1 << 21


class Walker:
    """A worker whose node gets every guessed page immediately.  Other nodes hold the pages in `owned`."""

    def __init__(self, write=False, owned=(), has_one_writer=True):
        engine = Engine(0)
        engine.add_region(RegionInfo(1, RegionOptions(PAGES * PAGE, page_size=PAGE), ADDRESS_LOW, (0, 1)))
        self.region = engine.regions[1]
        self.states, self.record = self.region.table.states, self.region.read_ahead.native
        self.write, self.owned, self.record.has_one_writer = write, owned, has_one_writer
        #: Changes when the node synchronizes.
        self.step = 0
        #: The pages of the program's latest view.
        self.view = range(0)
        #: The pages that have ever arrived.
        self.fetched = set()

    def walk(self, positions):
        """Touch places, given in pages, and return the number of faults."""
        faults, level = 0, State.EXCLUSIVE if self.write else State.SHARED
        guesses = ffi.new("struct dsm_guess[]", lib.DSM_MOST_GUESSES)
        for position in positions:
            if self.states[page := int(position)] == level:
                continue
            faults += 1
            was_here = page in self.fetched
            view = (self.view.start * PAGE, self.view.stop * PAGE) if page in self.view else (0, 0)
            is_new = self.write and not was_here and not view[1]
            miss = int(position * PAGE), self.write, was_here, is_new, self.step, view
            pages = [page]
            for it in guesses[0 : lib.dsm_read_ahead(self.record, [miss], guesses)]:
                skipped = self.owned if it.kind == lib.DSM_GUESS_UNTOUCHED else ()
                pages += (each for each in range(it.page, it.end) if each not in skipped)
            self.states[pages] = level
            self.fetched.update(pages)
        return faults


def column(step, rows=1000, first=MIDDLE):
    return [first + 0.3 + row * step for row in range(rows)]


def shuffled(pages):
    return Random(0).sample(pages, len(pages))


@pytest.mark.parametrize("write", [False, True])
@pytest.mark.parametrize("step", [1, 1.17, 1.95, 2, 2.01, 3.125, 8, 16, 16.002, 19.53, 999.9, -1, -2.5])
def test_a_column_walk_rarely_faults(step, write):
    walker = Walker(write)
    assert walker.walk(column(step)) <= 100
    assert len(walker.fetched) <= (2100 * abs(step) if step < 6 else 1100)


@pytest.mark.parametrize("steps", [(1, 1), (1, -1), (1,) * 8])
def test_scans_may_alternate(steps):
    columns = [column(step, first=10**5 * (n + 1)) for n, step in enumerate(steps)]
    assert Walker().walk(page for row in zip(*columns, strict=True) for page in row) <= 16 * len(steps)


def test_a_stride_is_found_after_random_access():
    walker = Walker()
    walker.walk(shuffled(range(0, 100_000, 500)))
    assert walker.walk(column(20)) <= 30


@pytest.mark.parametrize("step", [4, 20])
def test_a_writer_leaves_the_rows_between_its_own_alone(step):
    walker = Walker(write=True)
    walker.walk(column(step))
    assert all((page - MIDDLE) % step == 0 for page in walker.fetched)


def test_a_part_that_was_filled_backward_does_not_spoil_the_distance_of_rows():
    walker, row, part = Walker(write=True), 705, range(529, 705)
    walker.record.strides[0] = row * PAGE
    walker.walk([*part[::-1], *(page + row * it for it in range(1, 200) for page in part)])
    assert len(walker.fetched) <= 1.1 * 200 * len(part)


def test_a_scan_passes_over_the_copies_that_the_node_has():
    walker = Walker()
    walker.states[MIDDLE + 10 : MIDDLE + 1000 : 3] = State.SHARED
    assert walker.walk(column(1)) <= 12


def test_a_window_for_reading_ends_at_the_pages_that_this_node_writes():
    walker = Walker()
    walker.states[MIDDLE + 100] = State.EXCLUSIVE
    walker.walk(column(1, 100))
    assert max(walker.fetched) == MIDDLE + 99


def test_a_window_ends_at_pages_that_went_unused_unless_one_of_them_faults():
    walker = Walker()
    lib.dsm_set_bits(walker.record.notes + MIDDLE + 100, 900, lib.DSM_NOTE_UNUSED, True)
    walker.walk(column(1, 100))
    assert max(walker.fetched) == MIDDLE + 99
    assert walker.walk(column(1)) <= 6


def test_writes_to_untouched_pages_take_nothing_from_others():
    walker = Walker(write=True, owned=range(MIDDLE + 5000, PAGES))
    assert walker.walk(column(1, 5000)) <= 16
    assert max(walker.fetched) == MIDDLE + 4999


def test_writes_that_continue_into_the_pages_of_others_keep_their_windows():
    assert Walker(write=True, owned=range(MIDDLE + 100, PAGES)).walk(column(1, 2000)) <= 30


def test_a_writer_that_loses_a_page_of_its_window_starts_again_with_a_short_one():
    walker = Walker(write=True)
    walker.walk(column(1, 100))
    walker.states[MIDDLE + 100 : MIDDLE + 1000] = State.INVALID
    walker.walk([MIDDLE + 100, MIDDLE + 101])
    assert walker.states[MIDDLE + 100 : MIDDLE + 1000].astype(bool).sum() == 3


def test_dense_random_reads_fetch_their_chunks():
    assert Walker().walk(shuffled(range(4096))) <= 4096 / 8


def test_sparse_random_reads_fetch_little_else():
    walker, pages = Walker(), shuffled(range(0, 1 << 20, 1021))
    walker.walk(pages)
    assert len(walker.fetched) <= 1.05 * len(pages)


def test_a_few_contested_pages_never_fetch_their_chunk():
    walker, pages = Walker(), [10, 200, 77]
    for _ in range(50):
        walker.states[pages] = State.INVALID
        walker.walk(pages)
    assert walker.fetched == set(pages)


def test_random_writes_take_few_other_pages():
    walker, pages = Walker(write=True), Random(0).sample(range(8192), 1000)
    walker.walk(pages)
    assert len(walker.fetched) <= 1.1 * len(pages)


@pytest.mark.parametrize("write", [False, True])
def test_a_node_that_is_evicting_pages_keeps_its_windows_within_a_chunk(write):
    walker = Walker(write)
    walker.region.set_obstacle("evicting", True)
    walker.walk(column(1, 5000))
    assert max(walker.fetched) < MIDDLE + 5120


# -- under the update protocol -------------------------------------------------------------------------------


@pytest.mark.parametrize("length", [12, 37])
def test_more_scans_than_streams_share_their_faults(length):
    walker, starts = Walker(has_one_writer=False), shuffled([it * 100 + it * it % 31 for it in range(500)])
    faults = walker.walk(start + page for page in range(length) for start in starts)
    assert faults <= 500 * length / 4 and len(walker.fetched) <= 500 * length * 1.3


@pytest.mark.parametrize("nodes", [2, 4, 7])
def test_nodes_that_scatter_into_one_array_fetch_their_shares_in_bulk(nodes):
    walker = Walker(write=True, has_one_writer=False)
    walker.record.other_writers = 2**nodes - 2
    starts = shuffled([it * 20 * nodes + it * it % 3 for it in range(500)])
    faults = walker.walk(start + page for page in range(20) for start in starts)
    assert faults <= 500 * 1.2 and len(walker.fetched) <= 500 * 20 * 1.15


@pytest.mark.parametrize("write", [False, True])
@pytest.mark.parametrize("step", [1, -1])
@pytest.mark.parametrize(("length", "most_faults"), [(2, 1), (40, 1), (256, 1), (5000, 20)])
def test_a_scan_of_a_view_fetches_exactly_that_view(length, most_faults, step, write):
    walker = Walker(write, has_one_writer=False)
    walker.view = range(MIDDLE, MIDDLE + length)
    assert walker.walk(walker.view[::step]) <= most_faults
    assert walker.fetched == set(walker.view)


def test_adjacent_views_of_different_steps_fetch_nothing_beyond_them():
    walker = Walker(has_one_writer=False)
    for walker.step in range(20):
        walker.view = range(MIDDLE + 30 * walker.step, MIDDLE + 30 * (walker.step + 1))
        assert walker.walk(walker.view) == 1 and max(walker.fetched) == walker.view[-1]


@pytest.mark.parametrize("stride", [4, 20])
def test_a_loop_over_rows_reads_ahead_across_their_views(stride):
    walker, faults = Walker(has_one_writer=False), 0
    for first in range(MIDDLE, MIDDLE + 1000 * stride, stride):
        walker.view = range(first, first + 4)
        faults += walker.walk(walker.view)
    assert faults <= 40 and len(walker.fetched) <= 5500


def test_a_border_in_the_middle_of_a_view_fetches_little():
    walker = Walker(has_one_writer=False)
    walker.view = range(MIDDLE - 500, MIDDLE + 500)
    walker.states[MIDDLE - 500 : MIDDLE] = State.EXCLUSIVE
    walker.walk(column(1, 2))
    assert len(walker.fetched) <= 4


def test_the_two_borders_of_a_part_do_not_become_one_wide_row():
    walker, part = Walker(has_one_writer=False), range(MIDDLE, MIDDLE + 490)
    walker.states[part.start : part.stop] = State.EXCLUSIVE
    for walker.step in range(6):
        for walker.view, page in (
            (range(part.start - 2, part.stop - 2), part.start - 2),
            (
                range(part.start + 2, part.stop + 2),
                part.stop,
            ),
        ):
            walker.states[page : page + 2] = State.INVALID
            walker.walk([page, page + 1])
    assert len(walker.fetched - set(part)) <= 12


def test_random_access_to_a_long_view_fetches_little():
    walker = Walker(has_one_writer=False)
    walker.view = range(MIDDLE, MIDDLE + 100_000)
    walker.walk(shuffled(walker.view)[:300])
    assert len(walker.fetched) <= 900


def test_a_scan_that_repeats_in_each_step_has_two_faults():
    walker = Walker(has_one_writer=False)
    for walker.step in range(4):
        walker.states[MIDDLE : MIDDLE + 1000] = State.INVALID
        faults = walker.walk(column(1, 200))
    assert faults == 2 and max(walker.fetched) < MIDDLE + 400


def test_a_slow_scan_over_changing_pages_stays_close_to_its_worker():
    walker = Walker(has_one_writer=False)
    for walker.step in range(50):
        first = MIDDLE + 20 * walker.step
        walker.states[first : first + 2000] = State.INVALID
        walker.walk(range(first, first + 20))
        assert max(walker.fetched) < first + 100


def test_a_scan_begins_with_a_window_like_those_of_the_latest_two():
    walker = Walker(has_one_writer=False)
    faults = [walker.walk(column(1, 120, first)) for first in (10**5, 10**6, 50_000)]
    assert faults[2] <= 4 < faults[0]


def test_a_short_range_that_is_read_from_both_ends_is_fetched_whole():
    walker = Walker(has_one_writer=False)
    assert walker.walk(MIDDLE + page for it in range(25) for page in (it, 49 - it)) == 3
    assert len(walker.fetched) == 50


def test_sparse_random_reads_fetch_little_else_with_many_writers():
    walker, pages = Walker(has_one_writer=False), Random(0).sample(range(1 << 17), 2000)
    walker.walk(pages)
    assert len(walker.fetched) <= 1.15 * len(pages)
