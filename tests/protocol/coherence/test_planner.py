"""The planner learns accesses that repeat, drops those that stop, and pauses if nothing repeats."""

from itertools import pairwise
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dsm.protocol.coherence.prefetch.access_sets import NOTHING, Access, AccessSet
from dsm.protocol.coherence.prefetch.planner import MAX_PERIOD, Planner, RunKind

RUNS = st.lists(
    st.builds(Access, st.integers(1, 2), st.integers(0, 40), st.integers(1, 8), st.booleans()), max_size=8
)


def pages_of(accesses):
    return {(it.region, page, it.write) for it in accesses for page in range(it.page, it.page + it.pages)}


def reads(page, pages=10):
    return AccessSet.of([Access(1, page, pages, False)])


def writes(page, pages=10):
    return AccessSet.of([Access(1, page, pages, True)])


def planned(planner, step, kind=RunKind.PLANNED):
    due = [it for it in planner.runs() if step % it.period == it.phase]
    return AccessSet.of(Access(*it[:4]) for it in due if it.kind == kind)


def run(planner, needs, steps):
    """Play C for a program that uses ``needs(step)``; return the steps whose steps were reported."""
    reported = []
    for step in steps:
        fetched = planned(planner, step)
        used = needs(step) - fetched if step >= planner.quiet_until else NOTHING
        if used or fetched - needs(step):
            planner.learn(step, used, fetched - needs(step))
            reported.append(step)
    return reported


@given(RUNS, RUNS)
def test_access_sets_behave_like_sets_of_pages(first, second):
    one, other = AccessSet.of(first), AccessSet.of(second)
    ours, theirs = pages_of(first), pages_of(second)
    for found, expected in (
        (one, ours),
        (one | other, ours | theirs),
        (one & other, ours & theirs),
        (one - other, ours - theirs),
    ):
        assert pages_of(found) == expected and len(found) == len(expected)
        for left, right in pairwise(found):
            assert (left.region, left.write) != (
                right.region,
                right.write,
            ) or left.page + left.pages < right.page
    assert [it in one for it in second] == [(it.region, it.page, it.write) in ours for it in second]


@given(RUNS)
def test_a_write_implies_a_read(runs):
    pages = pages_of(runs)
    implied = {(region, page, False) for region, page, write in pages if write}
    assert pages_of(AccessSet.of(runs).with_reads()) == pages | implied
    assert pages_of(AccessSet.of(runs).without_implied_reads()) == pages - implied


def test_only_short_gaps_between_reads_are_bridged():
    assert list((reads(0) | reads(11) | reads(100)).bridged()) == list(reads(0, 21) | reads(100))
    assert list((writes(0) | writes(11)).bridged()) == list(writes(0) | writes(11))


@pytest.mark.parametrize("period", range(1, MAX_PERIOD + 1))
def test_a_periodic_program_is_planned_after_two_periods(period):
    def needs(step):
        return reads(100 * (step % period)) | writes(100 * (step % period) + 50)

    assert run(Planner(), needs, range(1, 200)) == list(range(1, 2 * period + 1))


def test_each_run_has_its_own_period():
    def needs(step):
        return reads(0) | reads(100 + 20 * (step % 3)) | writes(500 + 20 * (step % 4))

    assert max(run(Planner(), needs, range(1, 200))) <= 12


def test_a_longer_period_is_never_planned():
    planner = Planner()
    run(planner, lambda step: reads(100 * (step % (MAX_PERIOD + 1))), range(1, 200))
    assert planner.runs() == []


def test_a_small_overlap_must_happen_twice():
    planner = Planner()
    for step in 1, 2, 3:
        assert planner.runs() == []
        planner.learn(step, reads(0, 1) | reads(100 * step), NOTHING)
    assert list(planned(planner, 4)) == list(reads(0, 1))


@pytest.mark.parametrize(
    ("pages", "gap", "is_whole"), [(64, 1, True), (64, 4, True), (64, 5, False), (63, 1, False)]
)
def test_a_long_run_is_planned_whole_although_its_first_step_had_short_gaps(pages, gap, is_whole):
    planner, first = Planner(), writes(0, pages) - writes(20, gap) - writes(pages - gap, gap)
    planner.learn(1, first, NOTHING)
    planner.learn(2, writes(0, pages), NOTHING)
    assert planned(planner, 3) == (writes(0, pages) if is_whole else first)


def test_writes_come_first():
    planner = Planner()
    run(planner, lambda _: reads(0) | writes(100), range(1, 5))
    assert [row[:4] for row in planner.runs()] == [(1, 100, 10, True), (1, 0, 10, False)]


def test_a_new_pattern_replaces_the_old_one():
    planner = Planner()
    run(planner, lambda _: reads(0), range(1, 50))
    assert run(planner, lambda _: writes(100), range(50, 100)) == [50, 51]
    assert [row[:4] for row in planner.runs()] == [(1, 100, 10, True)]


def test_only_the_unused_part_of_a_run_is_dropped():
    planner = Planner()
    run(planner, lambda _: reads(0, 30), range(1, 10))
    run(planner, lambda _: reads(0, 12), range(10, 20))
    assert list(planned(planner, 20)) == list(reads(0, 12))


def test_rejected_pages_are_not_planned_in_the_same_way_again():
    def needs(step):
        return reads(0) if step % 3 else NOTHING  # twice in a row, which looks like period 1

    planner = Planner()
    assert max(run(planner, needs, range(1, 300))) < 30
    assert [bool(planned(planner, step)) for step in (300, 301, 302)] == [False, True, True]


def test_a_planned_page_that_faults_anyway_is_contested():
    planner = Planner()
    run(planner, lambda _: writes(7, 1), range(1, 5))
    planner.learn(5, writes(7, 1), NOTHING)
    assert not planned(planner, 6)
    assert list(planned(planner, 6, RunKind.CONTESTED)) == list(writes(7, 1))


def test_a_single_page_is_not_planned_with_a_period_that_appeared_by_chance():
    planner = Planner()
    reported = run(planner, lambda step: writes(7, 1) if step % 5 in (0, 2) else NOTHING, range(1, 100))
    assert reported == [2, 5, 7, 10, 12, 15]
    assert {it.period for it in planner.runs()} == {5}


def test_reports_become_rare_if_nothing_repeats():
    random = Random(1)
    reported = run(Planner(), lambda _: reads(random.randrange(1 << 30)), range(1, 10_000))
    pauses = [later - earlier for earlier, later in pairwise(reported) if later - earlier > 1]
    assert len(reported) < 300 and pauses == sorted(pauses) and len(pauses) > 3


def test_a_paused_planner_learns_again():
    planner = Planner()
    run(planner, lambda step: reads(100 * step), range(1, 200))
    run(planner, lambda _: reads(0), range(200, 600))
    assert list(planned(planner, 600)) == list(reads(0))


def lose(planner, lost, steps):
    """Plan 400 pages for writing, and report that some had to be fetched again in further steps."""
    run(planner, lambda step: writes(0, 400), range(1, 3))
    for step in range(3, 3 + steps):
        planner.learn(step, lost, NOTHING)
    return list(planned(planner, 0, RunKind.RELAYED))


SCATTERED = AccessSet.of(Access(1, page, 5, True) for page in range(0, 400, 10)) | writes(395, 5)


def test_a_long_run_that_two_steps_have_lost_is_relayed():
    planner = Planner()
    assert lose(planner, SCATTERED, 2) == list(writes(0, 400))
    assert not planned(planner, 0)


def test_a_run_is_not_relayed_after_one_loss():
    assert lose(Planner(), SCATTERED, 1) == []


def test_a_relay_leaves_out_the_pages_that_are_never_lost():
    assert lose(Planner(), writes(336, 64), 5) == list(writes(336, 64))


def test_two_losses_that_are_far_apart_relay_nothing():
    planner = Planner()
    lose(planner, SCATTERED, 1)
    planner.learn(100, SCATTERED, NOTHING)
    assert not planned(planner, 0, RunKind.RELAYED)


def test_a_relayed_run_drops_only_long_unused_parts():
    planner = Planner()
    lose(planner, SCATTERED, 2)
    planner.learn(5, NOTHING, writes(0, 64) | writes(200, 3))
    assert list(planned(planner, 0, RunKind.RELAYED)) == list(writes(64, 336))


def test_a_relay_ends_when_the_node_uses_only_its_own_half():
    planner = Planner()
    lose(planner, SCATTERED, 2)
    planner.learn(5, NOTHING, writes(200, 200))
    assert not planned(planner, 0, RunKind.RELAYED)


def test_a_relayed_run_grows_by_the_writes_next_to_it():
    planner = Planner()
    lose(planner, SCATTERED, 2)
    planner.learn(5, writes(404, 2) | writes(450, 2) | writes(900, 2), NOTHING)
    assert planned(planner, 0, RunKind.RELAYED) == writes(0, 406) | writes(450, 2)


def test_losses_of_single_pages_relay_their_run():
    singles = AccessSet.of(Access(1, page, 1, True) for page in range(0, 400, 2))
    assert lose(Planner(), singles, 2) == list(writes(0, 399))


def test_two_arrays_that_are_written_in_turn_are_both_relayed():
    planner = Planner()
    for step in range(1, 9):
        planner.learn(step, writes(1000 * (step % 2), 400), NOTHING)
    for step in 0, 1:
        assert list(planned(planner, step, RunKind.RELAYED)) == list(writes(1000 * step, 400))
        assert not planned(planner, step)


def test_private_writes_nearby_do_not_prevent_a_relay():
    planner = Planner()
    run(planner, lambda step: writes(0, 64) | writes(94, 1000), range(1, 3))
    for step in 3, 4:
        planner.learn(step, writes(0, 64), NOTHING)
    assert not writes(0, 64) - planned(planner, 0, RunKind.RELAYED)


@pytest.mark.parametrize(("is_overtaken", "is_relayed"), [((True, False), True), ((False, True), False)])
def test_only_overtaken_writes_hide_the_loss_of_writes(is_overtaken, is_relayed):
    planner = Planner()
    lose(planner, SCATTERED, 1)
    planner.learn(4, SCATTERED, NOTHING, is_overtaken)
    assert bool(planned(planner, 0, RunKind.RELAYED)) == is_relayed


def test_an_overtaken_plan_has_no_contested_pages():
    planner = Planner()
    run(planner, lambda step: reads(0), range(1, 3))
    planner.learn(3, reads(0, 1), NOTHING, is_overtaken=(True, False))
    assert not planned(planner, 4, RunKind.CONTESTED)
    planner.learn(4, reads(0, 1), NOTHING)
    assert planned(planner, 5, RunKind.CONTESTED)


@pytest.mark.parametrize(("step", "pages"), [(2, 19), (4, 10)])
def test_only_gaps_that_waste_few_bytes_are_bridged(step, pages):
    assert len(AccessSet.of(Access(1, each * step, 1, False) for each in range(10)).bridged()) == pages


def test_a_destroyed_region_leaves_neither_runs_nor_a_pause():
    planner = Planner()
    run(planner, lambda step: reads(0) | writes(100 * step), range(1, 40))
    planner.forget(2)
    assert planner.runs() and planner.quiet_until
    planner.forget(1)
    assert not planner.runs() and not planner.quiet_until
