"""The analysis of constructed recordings.  Each rank has its own node, and runs for 10 s."""

import numpy as np
import pytest
from msgspec.structs import replace

from dsm.profiling.screen import render_screen
from dsm.profiling.summary import summarize
from dsm.profiling.usage import trim_written
from dsm.protocol.wire.monitoring.profile import (
    ArrayRecording,
    RankRecording,
    Recording,
    SampledPage,
    SampledRound,
    Site,
    SiteTotal,
)
from helpers.constructed_profiles import bitmap

ACCESS, BARRIER, OTHER_BARRIER = range(3)
SITES = [Site("p.py", 1, "access", "a"), Site("p.py", 2, "barrier", ""), Site("p.py", 3, "barrier", "")]


def job(*ranks, waits=(), began=(0, 0), shape=(100, 900), name="a", order="C"):
    """Each rank is a list of functions that make its totals."""
    array = ArrayRecording(name, shape, 720_000, 176, "sequential", is_array=shape is not None, order=order)
    sites = [replace(it, target=name) if it.target == "a" else it for it in SITES]
    return summarize(
        [
            Recording(
                rank, "host", 0, 10, [RankRecording(rank, 10, began=began[rank])], sites, [""] * 3,
                [total(rank) for total in totals], [array], waits=[it for it in waits if it[1] == rank],
            )
            for rank, totals in enumerate(ranks)
        ]
    )  # fmt: skip


def rounds(each_s, count=10, blocked_s=0, unsampled_s=0, site=BARRIER):
    sample = [SampledRound(key, each_s, blocked_s, ACCESS) for key in range(min(count, 10))]
    return lambda rank: SiteTotal(site, rank, count * each_s + unsampled_s, count, rounds=sample)


def faults(seconds, *pages, **parts):
    return lambda rank: SiteTotal(ACCESS, rank, seconds, 1000, pages=list(pages), **parts)


def writes(*offsets, pages=range(1, 60), last=0, first_writes=40):
    """Each rank keeps writing to the same pages, from its own offset on."""
    return (
        [faults(5, *(SampledPage(key, 0.05, 40, 40, at, last, first_writes) for key in pages), write_s=5)]
        for at in offsets
    )


def causes(summary):
    return [(it.line, it.cause, round(it.seconds, 1)) for it in summary.findings]


def test_a_wait_at_a_barrier_is_charged_to_the_line_that_blocked_the_last_rank():
    summary = job([rounds(0.701)], [rounds(0.001, blocked_s=0.5), faults(5)])
    assert causes(summary) == [(1, "first use", 10), (2, "late rank", 2)]
    assert summary.findings[0].induced_s == pytest.approx(5)
    assert summary.headline == "10 s on 2 ranks: 40 % computing, 25 % waiting for pages, 35 % at barriers"


def test_ranks_may_enter_a_round_from_different_lines():
    (finding,) = job([rounds(0.001, site=OTHER_BARRIER)], [rounds(0.5)]).findings
    assert (finding.line, finding.explanation) == (2, "waiting for rank 0, the last in 100 % of the rounds")


@pytest.mark.parametrize(("fault_s", "is_advised"), [(0, True), (3, False)])
def test_a_late_rank_that_waits_much_for_pages_may_have_no_more_work(fault_s, is_advised):
    summary = job([rounds(0.25), faults(fault_s)], [rounds(0.001), faults(fault_s)])
    (late,) = [it for it in summary.findings if it.cause == "late rank"]
    assert "rank 1, the last in 100 %" in late.explanation
    assert ("divide the work" in late.remedy) == is_advised


def test_ranks_that_are_late_in_turn_are_not_advised_to_divide_the_work():
    def in_turn(rank):
        sample = [SampledRound(key, 0.8 if key % 2 == rank else 0.001, 0, None) for key in range(10)]
        return SiteTotal(BARRIER, rank, 4.005, 10, rounds=sample)

    (finding,) = job([in_turn], [in_turn]).findings
    assert (finding.explanation, finding.remedy) == ("waiting for the slowest rank, which varies", "")


def test_slightly_uneven_ranks_do_not_make_a_small_share_large():
    assert job([rounds(0.12), faults(0.6)], [rounds(0.001), faults(0.6)]).is_small


def test_equal_waits_blame_no_rank():
    assert causes(job(*[[rounds(1e-4, count=50_000)]] * 2)) == [(2, "latency", 10)]


def test_long_rounds_that_the_sample_missed_are_no_latency():
    summary = job([rounds(1e-4, count=5000, unsampled_s=6)], [rounds(1e-4, count=5000)])
    assert causes(summary) == [(2, "late rank", 6), (2, "latency", 1)]
    assert "rank 1" in summary.findings[0].explanation


def test_rare_pauses_are_not_charged_to_the_rank_that_is_usually_last():
    ranks = [rounds(3e-4, count=5000)], [rounds(1e-4, count=5000, unsampled_s=1.5)]
    first = job(*ranks, waits=[(BARRIER, 1, at, 0.5) for at in (2, 4, 6)]).findings[0]
    assert (first.explanation, first.remedy) == ("waiting for rank 0 in a few long rounds", "")


@pytest.mark.parametrize("count", [1, 100])
def test_the_wait_for_a_rank_to_start_gets_no_advice(count):
    ranks = [rounds(1e-4, count, unsampled_s=4)], [rounds(1e-4, count)]
    (finding,) = job(*ranks, waits=[(BARRIER, 0, 0, 4)], began=(0, 3.9)).findings
    assert (finding.explanation, finding.remedy) == ("waiting for rank 1 to start", "")


@pytest.mark.parametrize(("fault_s", "lines"), [(3, [1, 2]), (0.5, [2])])
def test_the_wait_at_the_end_hides_no_other_cost(fault_s, lines):
    summary = job([rounds(6, 1), faults(fault_s)], [rounds(0.001, 1)], waits=[(BARRIER, 0, 4, 6)])
    assert [it.line for it in summary.findings] == lines
    assert any("share is small" in it for it in summary.notes) == (lines == [2])


@pytest.mark.parametrize(("offset", "cause"), [(0, "true sharing"), (1, "false sharing")])
def test_the_first_written_bytes_tell_false_from_true_sharing(offset, cause):
    summary = job(*writes(0, offset))
    assert causes(summary) == [(1, cause, 10)]


@pytest.mark.parametrize(("moves", "cause"), [(1, "first use"), (50, "true sharing")])
def test_a_line_that_moves_the_array_many_times_is_no_first_use(moves, cause):
    ranks = ([faults(5, SampledPage(1, 5, 1, 0, 0), moved_bytes=moves * 720_000)] for _ in range(2))
    assert causes(job(*ranks)) == [(1, cause, 10)]


def test_one_border_page_does_not_make_an_exchange_false_sharing():
    read = [SampledPage(key, 0.01, 20, 0, 0) for key in range(2, 30)]
    summary = job(*([faults(5, SampledPage(1, 0.2, 20, 20, at), *read, hot_s=4)] for at in (0, 800)))
    assert causes(summary) == [(1, "true sharing", 10)]


@pytest.mark.parametrize("pages", [[1], range(60)])
def test_only_small_heap_blocks_are_advised_to_take_a_page_each(pages):
    (finding,) = job(*writes(0, 8, pages=pages), shape=None, name="(heap h)").findings
    assert ("heap.alloc(..., align=4096)" in finding.remedy) == (len(pages) == 1)


def test_short_rows_are_not_advised_to_take_a_page_each():
    (finding,) = job(*writes(0, 8), shape=(90_000,)).findings
    assert "node.part" in finding.remedy and "align" not in finding.remedy


@pytest.mark.parametrize("first_writes", [1, 20])
def test_random_writes_to_the_same_pages_get_no_remedy_for_interleaved_slices(first_writes):
    (finding,) = job(*writes(0, 8, last=4000, first_writes=first_writes), shape=(90_000,)).findings
    assert bool(finding.remedy) == (first_writes == 20)


def parts(shape, order, select):
    """Each of two ranks faults where its part of a page begins.  `select` returns the index of its part."""
    offsets = np.arange(90_000).reshape(shape, order=order) * 8
    for rank in range(2):
        own = np.sort(offsets[select(rank)], axis=None)
        firsts = own[np.unique(own // 4096, return_index=True)[1]].tolist()
        yield [faults(5, *(SampledPage(at // 4096, 0.02, 9, 9, at % 4096, 0, 9) for at in firsts), write_s=5)]


@pytest.mark.parametrize(
    ("shape", "order", "select", "explanation", "remedy"),
    [
        ((100, 900), "C", lambda it: np.s_[:, 450 * it : 450 * it + 450], "divide axis 1", 'order="F"'),
        ((900, 100), "F", lambda it: np.s_[450 * it : 450 * it + 450], "divide axis 0", 'order="C"'),
        ((9000, 10), "C", lambda it: np.s_[:, 5 * it + 2], "divide axis 1", 'order="F"'),
        (
            (3, 3, 100, 100), "C", lambda it: np.s_[:, :, 50 * it : 50 * it + 50], "divide axis 2",
            "(100, 3, 3, 100), ...).transpose(1, 2, 0, 3)",
        ),
        ((100, 900), "C", lambda it: np.s_[it::2], "indices of axis 0", 'align="rows"'),
        ((100, 900), "C", lambda it: np.s_[50 * it : 50 * it + 50], "borders", ""),
    ],
)  # fmt: skip
def test_the_advice_follows_the_divided_axis(shape, order, select, explanation, remedy):
    (finding,) = job(*parts(shape, order, select), shape=shape, order=order).findings
    assert explanation in finding.explanation
    assert remedy in finding.remedy and bool(remedy) == bool(finding.remedy)


@pytest.mark.parametrize("steps", [2, 100])
def test_release_is_advised_only_if_synchronization_separates_the_faults(steps):
    ranks = ([faults(5, SampledPage(1, 5, 200, 0, 0)), rounds(1e-5, steps)] for _ in range(2))
    assert ("--check-races" in job(*ranks).findings[0].remedy) == (steps == 100)


@pytest.mark.parametrize("active_s", [0.5, 10])
def test_a_line_is_judged_by_the_time_in_which_it_runs(active_s):
    summary = job(*([faults(0.3, SampledPage(1, 0.3, 200, 0, 0), active_s=active_s)] for _ in range(2)))
    assert [it.own_share for it in summary.findings] == [0.6] * (active_s < 1)


def test_a_rank_that_ends_early_is_mentioned():
    summary = summarize([Recording(0, "", 0, 10, [RankRecording(0, 10), RankRecording(1, 2)])])
    assert summary.notes[-1] == "Rank 1 ended after 20 % of the job's time."


def test_a_silent_node_has_not_ended_early():
    nodes = [Recording(n, "", 0, end, [RankRecording(n, end)]) for n, end in enumerate((10, 1))]
    assert not any("ended" in it for it in summarize(nodes, incomplete=[1]).notes)


def test_a_node_that_starts_late_has_not_ended_early():
    nodes = [Recording(n, "", at, 10, [RankRecording(n, 10 - at, began=at)]) for n, at in enumerate((0, 8))]
    assert not any("ended" in it for it in summarize(nodes).notes)


@pytest.mark.parametrize(
    "parts",
    [{"jump_s": 2.5, "backward_s": 1.2, "hot_s": 2}, {"indexed_s": 1, "jump_s": 3.5, "backward_s": 0.3}],
)
def test_random_writes_are_recognized_beside_plans_and_turns(parts):
    summary = job(*([faults(5, SampledPage(1, 0.1, 1, 1, at), write_s=0.5, **parts)] for at in (0, 800)))
    assert causes(summary) == [(1, "scattered writes", 10)]


def test_threads_cannot_wait_for_more_than_all_of_the_time():
    summary = job([faults(40)])
    assert (summary.seconds["computing"], summary.seconds["pages"], summary.findings[0].share) == (0, 10, 1)


def test_an_empty_job_is_small():
    assert summarize([]).is_small


def test_the_summary_fits_on_a_screen_and_cannot_control_it():
    text = "\x1b[2J\n" * 40
    sites = [Site("\x1b.py", line, "lock", text) for line in range(15)]
    totals = [SiteTotal(number, 0, 0.6, 1) for number in range(15)]
    recording = Recording(0, "", 0, 10, [RankRecording(0, 10)], sites, [text] * 15, totals)
    lines = render_screen(summarize([recording])).split("\n")
    assert len(lines) <= 20 and all(it.isprintable() and len(it) <= 120 for it in lines)


@pytest.mark.parametrize(
    ("nodes", "expected"),
    [
        ([(range(7), [0, 2]), (range(3, 8), [4])], [range(4), range(4, 8)]),
        ([(range(8), [0]), (range(8), [0])], [range(8), range(8)]),
        ([(range(8), [0, 7]), (range(2, 4), [2])], [range(8), range(2, 4)]),
        ([(range(8), [5])], [range(8)]),
    ],
)
def test_mapped_neighbours_count_as_written_unless_another_node_faulted_there(nodes, expected):
    arrays = [
        ArrayRecording("a", None, 0, 8, "", written=bitmap(mapped), write_faults=bitmap(faulted))
        for mapped, faulted in nodes
    ]
    trim_written([Recording(0, "", 0, 0, arrays=[it]) for it in arrays])
    assert [it.written for it in arrays] == list(map(bitmap, expected))
