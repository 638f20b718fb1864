"""The planner learns accesses that repeat, drops those that stop, and pauses if nothing repeats."""

from itertools import pairwise
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dsm.protocol.coherence.prefetch.planner import MAX_PERIOD, Access, AccessSet, Planner, RunKind

RUNS = st.lists(
    st.builds(Access, st.integers(1, 2), st.integers(0, 40), st.integers(1, 8), st.booleans()), max_size=8
)
NOTHING = AccessSet()


def pages_of(accesses):
    return {(it.region, page, it.write) for it in accesses for page in range(it.page, it.page + it.pages)}


def reads(page, pages=10):
    return AccessSet.of([Access(1, page, pages, False)])


def writes(page, pages=10):
    return AccessSet.of([Access(1, page, pages, True)])


def planned(planner, grant, kind=RunKind.PLANNED):
    due = [it for it in planner.runs() if grant % it.period == it.phase]
    return AccessSet.of(Access(*it[:4]) for it in due if it.kind == kind)


def run(planner, needs, grants):
    """Play C for a program that uses ``needs(grant)``; return the grants whose steps were reported."""
    reported = []
    for grant in grants:
        fetched = planned(planner, grant)
        used = needs(grant) - fetched if grant >= planner.quiet_until else NOTHING
        if used or fetched - needs(grant):
            planner.learn(grant, used, fetched - needs(grant))
            reported.append(grant)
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
    def needs(grant):
        return reads(100 * (grant % period)) | writes(100 * (grant % period) + 50)

    assert run(Planner(), needs, range(1, 200)) == list(range(1, 2 * period + 1))


def test_each_run_has_its_own_period():
    def needs(grant):
        return reads(0) | reads(100 + 20 * (grant % 3)) | writes(500 + 20 * (grant % 4))

    assert max(run(Planner(), needs, range(1, 200))) <= 12


def test_a_longer_period_is_never_planned():
    planner = Planner()
    run(planner, lambda grant: reads(100 * (grant % (MAX_PERIOD + 1))), range(1, 200))
    assert planner.runs() == []


def test_a_small_overlap_must_happen_twice():
    planner = Planner()
    for grant in 1, 2, 3:
        assert planner.runs() == []
        planner.learn(grant, reads(0, 1) | reads(100 * grant), NOTHING)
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
    def needs(grant):
        return reads(0) if grant % 3 else NOTHING  # twice in a row, which looks like period 1

    planner = Planner()
    assert max(run(planner, needs, range(1, 300))) < 30
    assert [bool(planned(planner, grant)) for grant in (300, 301, 302)] == [False, True, True]


def test_a_planned_page_that_faults_anyway_is_contested():
    planner = Planner()
    run(planner, lambda _: writes(7, 1), range(1, 5))
    assert planner.learn(5, writes(7, 1), NOTHING) == [Access(1, 7, 1, True)]
    assert not planned(planner, 6)
    assert list(planned(planner, 6, RunKind.SHARED)) == list(writes(7, 1))


def test_a_single_page_is_not_planned_with_a_period_that_appeared_by_chance():
    planner = Planner()
    reported = run(planner, lambda grant: writes(7, 1) if grant % 5 in (0, 2) else NOTHING, range(1, 100))
    assert reported == [2, 5, 7, 10, 12, 15]
    assert {it.period for it in planner.runs()} == {5}


def test_reports_become_rare_if_nothing_repeats():
    random = Random(1)
    reported = run(Planner(), lambda _: reads(random.randrange(1 << 30)), range(1, 10_000))
    pauses = [later - earlier for earlier, later in pairwise(reported) if later - earlier > 1]
    assert len(reported) < 300 and pauses == sorted(pauses) and len(pauses) > 3


def test_a_paused_planner_learns_again():
    planner = Planner()
    run(planner, lambda grant: reads(100 * grant), range(1, 200))
    run(planner, lambda _: reads(0), range(200, 600))
    assert list(planned(planner, 600)) == list(reads(0))


def test_a_single_page_that_is_lacked_at_irregular_times_is_contested():
    planner = Planner()
    found = [planner.learn(grant, reads(5, 1), NOTHING) for grant in (1, 12, 30, 47, 60, 80)]
    assert found == [[]] * 5 + [[Access(1, 5, 1, False)]]
    assert list(planned(planner, 81, RunKind.IRREGULAR)) == list(reads(5, 1))


def lose(planner, lost, grants):
    """Plan 400 pages for writing, and report that some had to be fetched again in further steps."""
    run(planner, lambda grant: writes(0, 400), range(1, 3))
    for grant in range(3, 3 + grants):
        planner.learn(grant, lost, NOTHING)
    return list(planned(planner, 0, RunKind.RELAYED))


SCATTERED = AccessSet.of(Access(1, page, 5, True) for page in range(0, 400, 10))


def test_a_long_run_that_two_steps_have_lost_is_relayed():
    planner = Planner()
    assert lose(planner, SCATTERED, 2) == list(writes(0, 400))
    assert not planned(planner, 0)


@pytest.mark.parametrize(("lost", "grants"), [(SCATTERED, 1), (writes(336, 64), 5)], ids=["once", "its end"])
def test_a_run_is_not_relayed_after_small_losses(lost, grants):
    assert lose(Planner(), lost, grants) == []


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
    assert lose(Planner(), singles, 2) == list(writes(0, 400))


def test_two_arrays_that_are_written_in_turn_are_both_relayed():
    planner = Planner()
    for grant in range(1, 9):
        planner.learn(grant, writes(1000 * (grant % 2), 400), NOTHING)
    for grant in 0, 1:
        assert list(planned(planner, grant, RunKind.RELAYED)) == list(writes(1000 * grant, 400))
        assert not planned(planner, grant)


def test_one_page_that_every_step_writes_does_not_relay_its_run_in_every_step():
    planner = Planner()
    run(planner, lambda grant: writes(7, 1), range(1, 5))
    for grant in 6, 8:
        planner.learn(grant, SCATTERED, NOTHING, taken=SCATTERED)
    assert planned(planner, 10, RunKind.RELAYED) and not planned(planner, 11, RunKind.RELAYED)


@pytest.mark.parametrize("period", [1, 2, MAX_PERIOD])
@pytest.mark.parametrize(("taken_pages", "is_relayed"), [(2, True), (1, False)])
def test_scattered_writes_that_other_nodes_take_are_relayed_at_once(period, taken_pages, is_relayed):
    planner = Planner()
    used, taken = (
        AccessSet.of(Access(1, page, pages, True) for page in range(0, 4000, 10))
        for pages in (5, taken_pages)
    )
    for grant in 1, 1 + period:
        planner.learn(grant, used, NOTHING, taken=taken)
    assert list(planned(planner, 1 + 2 * period, RunKind.RELAYED)) == list(used) * is_relayed


def columns(pages, rows=100, first=0):
    """Return some pages of each row, for rows of 40 pages."""
    return AccessSet.of(Access(1, 40 * row, pages, True) for row in range(first, first + rows))


def plan_columns():
    planner = Planner()
    run(planner, lambda grant: columns(20), range(1, 3))
    return planner


@pytest.mark.parametrize(("nodes", "is_relayed"), [(2, True), (4, True), (5, False)])
def test_few_nodes_relay_their_columns_of_long_rows_without_the_gaps(nodes, is_relayed):
    planner = plan_columns()
    for grant in 3, 4:
        planner.learn(grant, columns(1), NOTHING, nodes=nodes)
    assert list(planned(planner, 0, RunKind.RELAYED)) == list(columns(20)) * is_relayed


def test_small_losses_add_up_although_c_hides_their_later_faults():
    planner = plan_columns()
    for grant, first_row in (3, 0), (4, 20), (5, 20):
        planner.learn(grant, columns(1, 20, first_row), NOTHING)
    assert planned(planner, 0, RunKind.RELAYED) == columns(20)
    assert not planned(planner, 0, RunKind.SHARED)


def test_shared_pages_alone_start_no_relay():
    planner = plan_columns()
    planner.learn(3, columns(1, 20), NOTHING)
    planner.learn(40, columns(1, 20, 20), NOTHING)
    planner.learn(80, columns(1, 20, 20), NOTHING, nodes=5)
    assert len(planned(planner, 0, RunKind.SHARED)) == 40
    for grant in 120, 121:
        planner.learn(grant, reads(9000, 50), NOTHING)
    assert not planned(planner, 0, RunKind.RELAYED)


def test_private_writes_nearby_do_not_prevent_a_relay():
    planner = Planner()
    run(planner, lambda grant: writes(0, 64) | writes(94, 1000), range(1, 3))
    for grant in 3, 4:
        planner.learn(grant, writes(0, 64), NOTHING)
    assert not writes(0, 64) - planned(planner, 0, RunKind.RELAYED)


def test_losses_among_many_unplanned_writes_relay_nothing():
    planner = plan_columns()
    for grant in range(3, 9):
        strays = AccessSet.of(Access(1, 40 * row + 21 + 3 * (grant - 3), 3, True) for row in range(100))
        planner.learn(grant, columns(1) | strays, NOTHING)
    assert not planned(planner, 0, RunKind.RELAYED)


@pytest.mark.parametrize(("is_overtaken", "is_relayed"), [((True, False), True), ((False, True), False)])
def test_only_overtaken_writes_hide_the_loss_of_writes(is_overtaken, is_relayed):
    planner = Planner()
    lose(planner, SCATTERED, 1)
    planner.learn(4, SCATTERED, NOTHING, is_overtaken)
    assert bool(planned(planner, 0, RunKind.RELAYED)) == is_relayed


def test_an_overtaken_plan_has_no_contested_pages():
    planner = Planner()
    run(planner, lambda grant: reads(0), range(1, 3))
    assert not planner.learn(3, reads(0, 1), NOTHING, is_overtaken=(True, False))
    assert planner.learn(4, reads(0, 1), NOTHING)


@pytest.mark.parametrize(("step", "pages"), [(2, 19), (4, 10)])
def test_only_gaps_that_waste_few_bytes_are_bridged(step, pages):
    assert len(AccessSet.of(Access(1, each * step, 1, False) for each in range(10)).bridged()) == pages


def test_a_destroyed_region_leaves_neither_runs_nor_a_pause():
    planner = Planner()
    run(planner, lambda grant: reads(0) | writes(100 * grant), range(1, 40))
    planner.forget(2)
    assert planner.runs() and planner.quiet_until
    planner.forget(1)
    assert not planner.runs() and not planner.quiet_until


def test_misses_do_not_pile_up_while_regions_come_and_go():
    planner = Planner()
    for region in range(1, 50):
        planner.learn(1, AccessSet.of([Access(region, 0, 1, True)]), NOTHING)
        planner.forget(region)
    assert not planner._misses
