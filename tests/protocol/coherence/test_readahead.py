"""Read-ahead predicts regular and dense access, and leaves other pages alone."""

from __future__ import annotations

from random import Random

import pytest

from dsm.protocol.coherence.prefetch.readahead import ReadAhead
from dsm.protocol.coherence.prefetch.strides import ONLY_FRESH, close_narrow_gaps


class Walker:
    """A worker whose node gets every proposed page immediately."""

    def __init__(self, write=False, page_size=4096):
        self.ahead = ReadAhead(page_size, has_one_writer=True, is_frugal=lambda: self.is_frugal)
        self.is_frugal = False
        self.write = write

    def walk(self, pages, owned=(), workers=1):
        """Touch missing pages; return the number of faults and the pages fetched.

        Other nodes hold `owned`.  After five faults, which reveal any scan, the `workers` take turns.
        """
        faults, present = 0, set()
        for page in pages:
            if page not in present:
                faults += 1
                present.add(page)
                worker = faults % workers if faults > 5 else 0
                for start, count, mark in self.ahead.fault(page, worker, self.write):
                    run = range(start, start + count)
                    present.update(each for each in run if mark != ONLY_FRESH or each not in owned)
        return faults, present


def column(step, rows=1000, first=10**7):
    return [int(first + 0.3 + row * step) for row in range(rows)]


def shuffled(pages, seed=0):
    return Random(seed).sample(pages, len(pages))


@pytest.mark.parametrize("write", [False, True])
@pytest.mark.parametrize("sign", [1, -1])
@pytest.mark.parametrize("step", [1, 1.17, 1.95, 2, 2.01, 3.125, 8, 16, 16.002, 19.53, 999.9])
def test_a_column_walk_rarely_faults(step, sign, write):
    faults, fetched = Walker(write).walk(column(sign * step))
    assert faults <= 100
    assert len(fetched) <= 1300 * (step if step <= 8 else 1)


@pytest.mark.parametrize("steps", [(1, 1), (3, -3), (1, 20, -7.5), (1,) * 8, (40,) * 8])
def test_streams_may_take_turns(steps):
    columns = [column(step, first=10**6 * (n + 1) ** 2) for n, step in enumerate(steps)]
    faults, _ = Walker().walk(page for row in zip(*columns, strict=True) for page in row)
    assert faults <= 60 * len(steps)


@pytest.mark.parametrize("write", [False, True])
@pytest.mark.parametrize("sign", [1, -1])
def test_workers_that_scan_the_same_pages_share_their_windows(sign, write):
    pages = column(sign, rows=5000)
    assert Walker(write).walk(pages, workers=4) == Walker(write).walk(pages)


def test_any_worker_opens_the_next_window_at_a_mark():
    ahead = ReadAhead(4096, has_one_writer=True, is_frugal=lambda: False)
    ahead.fault(0, 0, False)
    [(start, count, mark)] = ahead.fault(1, 0, False)
    assert ahead.touched(mark, 1) == ((start + count, 2 * count, start + count),)


@pytest.mark.parametrize("has_synchronized", [False, True])
def test_a_worker_joins_no_scan_of_an_earlier_step(has_synchronized):
    walker = Walker()
    end = max(walker.walk(range(100))[1]) + 1
    walker.ahead.forget_ended(end, 1, False, calls=int(has_synchronized))
    assert bool(walker.ahead.fault(end, 1, False)) != has_synchronized


def test_short_fractional_steps_keep_fetching_runs_after_an_early_fault():
    """The steps are 1.953 pages long, and the fault on page 82 makes them seem closer to 2."""
    ahead = ReadAhead(4096, has_one_writer=True, is_frugal=lambda: False)
    for page in 7, 9, 11, 13, 15, 25, 42, 80:
        ahead.fault(page, 0, True)
    ahead.fault(82, 0, True, is_requested=True)
    assert len(ahead.fault(177, 0, True)) == 1


def test_a_stride_is_found_after_random_access():
    walker = Walker()
    walker.walk(shuffled(range(0, 16000, 16)))
    assert walker.walk(column(20))[0] <= 60


@pytest.mark.parametrize("step", [2, 4, -3])
def test_a_writer_leaves_the_rows_between_its_own_alone(step):
    _, fetched = Walker(write=True).walk(column(step))
    assert len({page % step for page in fetched}) == 1


@pytest.mark.parametrize(("write", "pages"), [(False, 4), (False, 12), (True, 4), (True, 40)])
def test_a_repeated_scan_learns_where_it_ends(write, pages):
    walker = Walker(write)
    for _ in range(5):
        faults, fetched = walker.walk(range(pages))
    assert fetched == set(range(pages))
    assert faults <= min(pages // 2, 6)


@pytest.mark.parametrize("sign", [1, -1])
def test_a_reader_recovers_after_a_writer_has_taken_its_windows(sign):
    walker, pages = Walker(), column(sign)
    walker.walk(pages[:130])
    mark = next(at for at, page in enumerate(pages) if walker.ahead.touched(page, 0))
    assert walker.walk(pages[mark:])[0] <= 15


@pytest.mark.parametrize("write", [False, True])
def test_a_scan_may_return_the_way_it_came(write):
    walker = Walker(write)
    walker.walk(range(2000))
    assert walker.walk(range(1999, -1, -1))[0] <= 50


def test_writes_to_untouched_pages_get_long_windows_that_take_nothing_from_others():
    owned = range(8000, 16000)
    faults, fetched = Walker(write=True).walk(range(8000), owned)
    assert faults <= 22
    assert fetched.isdisjoint(owned)


def test_writes_to_the_pages_of_others_keep_short_windows():
    faults, fetched = Walker(write=True).walk(range(8000), owned=range(16000))
    assert faults <= 50
    assert max(fetched) <= 8000 + 256


def rewrite(read_pages, sign=1, calls=(1, 1), is_frugal=False):
    """Read pages of other nodes, and then write 8000.  Return the faults and the pages of the second pass.

    `calls` counts the synchronizations before each pass.
    """
    walker, pages = Walker(), range(2000, 10000)
    walker.ahead.forget_ended(pages[0], 0, False, calls[0])
    walker.walk(pages[:read_pages])
    walker.write = True
    walker.is_frugal = is_frugal
    walker.ahead.forget_ended(pages[::sign][0], 0, True, calls[1])
    return walker.walk(pages[::sign], owned=range(10**6))


@pytest.mark.parametrize("sign", [1, -1])
def test_an_update_in_place_gets_long_windows_after_a_long_read(sign):
    faults, taken = rewrite(8000, sign)
    assert faults <= 0.6 * rewrite(0, sign)[0]
    assert len(taken) <= 8000 + 1024


@pytest.mark.parametrize(
    ("read_pages", "options"),
    [
        pytest.param(500, {}, id="short"),
        pytest.param(4000, {"sign": -1}, id="distant"),
        pytest.param(8000, {"calls": (1, 2)}, id="earlier"),
        pytest.param(8000, {"calls": (0, 0)}, id="unsynchronized"),
        pytest.param(8000, {"is_frugal": True}, id="limited"),
    ],
)
def test_other_reads_do_not_lengthen_the_windows_for_writing(read_pages, options):
    assert rewrite(read_pages, **options) == rewrite(0, **options)


def test_writes_with_replicas_use_only_ordinary_windows():
    ahead = ReadAhead(4096, has_one_writer=True, is_frugal=lambda: False, has_replicas=True)
    page = 0
    while page < 8000:
        runs = ahead.fault(page, 0, True)
        assert all(mark != ONLY_FRESH for _, _, mark in runs)
        page += 1 + sum(count for _, count, _ in runs)


def test_long_windows_return_after_a_few_pages_of_others():
    assert Walker(write=True).walk(range(16000), owned=range(200))[0] <= 40


@pytest.mark.parametrize("is_continued", [True, False])
def test_a_long_scan_ends_with_a_synchronization_unless_the_worker_continues_it(is_continued):
    walker = Walker(write=True)
    end = max(walker.walk(range(200))[1]) + 1
    page = end if is_continued else 200
    walker.ahead.forget_ended(page, 0, True, calls=1)
    assert bool(walker.ahead.fault(page, 0, True)) == is_continued


@pytest.mark.parametrize("is_same_order", [False, True])
def test_dense_access_fetches_blocks_in_every_pass(is_same_order):
    walker = Walker()
    for number in range(12):
        assert walker.walk(shuffled(range(2048), 0 if is_same_order else number))[0] < 2048 * 0.6
    assert walker.walk(shuffled(range(2048)))[0] < 2048 / 5


def test_a_dense_block_lowers_the_threshold_only_for_its_neighbours():
    before, after, distant = ([start + 7, start + 200, start + 90] for start in (0, 512, 768))
    fetched = Walker().walk([*before, *shuffled(range(256, 512, 8)), *after, *distant])[1]
    assert fetched == {*range(768), *distant}


def test_a_small_working_set_fetches_a_small_block():
    assert Walker().walk([46, 32, 40, 36, 44, 34])[1] == set(range(32, 48))


@pytest.mark.parametrize("page_size", [4096, 1 << 16, 1 << 21])
def test_sparse_access_fetches_nothing_else(page_size):
    pages = shuffled(range(0, 1 << 15, 16))
    assert Walker(page_size=page_size).walk(pages)[1] == set(pages)


def test_a_few_contended_pages_fetch_their_block_only_once():
    walker, pages = Walker(), [46, 32, 40, 36, 44, 34]
    walker.walk(pages)
    assert all(walker.walk(pages)[1] == set(pages) for _ in range(20))


def test_random_writes_take_no_other_pages():
    pages = shuffled(range(0, 1024, 2))
    assert Walker(write=True).walk(pages)[1] == set(pages)


@pytest.mark.parametrize("write", [False, True])
@pytest.mark.parametrize("length", [40, 150, 600])
def test_under_a_memory_limit_a_scan_overshoots_in_proportion_to_its_length(length, write):
    ahead, end = ReadAhead(4096, has_one_writer=True, is_frugal=lambda: True), 0
    for page in range(length):
        runs = ahead.fault(page, 0, write) if page >= end else ahead.touched(page, 0)
        end = max([end, *(first + count for first, count, _ in runs)])
    assert length <= end <= 1.6 * length


def test_the_first_pages_of_long_rows_do_not_hide_their_scans():
    rows = [page for first in range(0, 8000, 200) for page in range(first, first + 100)]
    faults, _ = Walker().walk(rows)
    assert faults < len(rows) / 10


def test_fractional_strides_that_write_most_pages_form_a_scan():
    pages = [page + offset for page in column(3.9) for offset in (2, 1, 0)]
    assert Walker(write=True).walk(pages)[0] < 100


def test_whole_strides_that_write_most_pages_form_no_long_scan():
    pages = [page + offset for page in column(4) for offset in (2, 1, 0)]
    _, fetched = Walker(write=True).walk(pages)
    assert sum(page % 4 == 3 for page in fetched) < 700  # of 1000; adjacent faults still start short scans


def test_unevenly_spaced_narrow_gaps_are_closed():
    assert close_narrow_gaps([0, 3, 4, 7, 8, 10, 11, 14, 20, 23]) == [0, 14, 20, 23]


@pytest.mark.parametrize(
    "edges",
    [
        [],
        [0, 3, 4, 7],
        [1, 3, 4, 7, 8, 11, 12, 14],
        [0, 1, 2, 4, 5, 6, 7, 8],
        [0, 40, 41, 90, 91, 130, 131, 170],
    ],
)
def test_other_gaps_stay(edges):
    assert close_narrow_gaps(edges) == edges
