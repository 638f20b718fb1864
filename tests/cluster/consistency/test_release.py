"""Release consistency on real managers and workers over loopback TCP: programs without data races."""

from __future__ import annotations

import multiprocessing
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from dsm.errors import UsageError
from helpers import release_programs as programs

HOMES = ["first-touch", "block", "cyclic", 0]


@pytest.fixture(params=["moving homes", "kept homes"])
def run(request, cluster):
    """``run(array, program, *arguments)`` runs a program in all workers, with each kind of homes."""
    return partial(cluster.all, programs.under, request.param)


def test_no_increment_under_a_lock_is_lost(cluster, run):
    assert set(run("cells", programs.increments, 60)) == {60 * len(cluster.workers)}


def test_bytes_of_many_writers_in_one_page_are_merged(run):
    run("columns", programs.own_columns, 10)


def test_a_barrier_makes_writes_of_other_nodes_visible(run):
    run("rotating", programs.rotating_blocks, 12, 40)


def test_a_home_follows_its_only_writer_and_nothing_is_lost(run):
    run("sole", programs.sole_writer, 10)


def test_a_record_under_a_lock_is_always_whole(run):
    run("record", programs.handed_over, 40)


def test_an_atomic_makes_the_writes_before_it_visible(run):
    run("published", programs.published, 20)


@pytest.mark.parametrize("page_size", [8192, 65536, 2 << 20])
def test_every_page_size_and_placement(four, page_size):
    for home in HOMES:
        four.all(programs.own_columns, 2, page_size, home)
        four.workers[0].call(_destroy, "columns")


def test_a_program_moves_homes(four):
    results = four.all(programs.rehomed, 40)
    before, _, after = results[0]
    assert before == [0] * 40 and after == [1] * 20 + [0] * 20
    assert [moved for _, moved, _ in results] == [0, 0, 0, 20]


def test_untouched_pages_have_no_home_yet(four):
    assert set().union(*four.all(programs.untouched)) == {-1}


def test_homes_move_only_under_release(four):
    with pytest.raises(UsageError, match='it has consistency="sequential"'):
        four.workers[0].call(programs.rehome_refused)


def test_a_thread_that_holds_a_pin_cannot_acquire(four):
    said = four.workers[0].call(programs.acquires_in_a_pin)
    assert "has pinned pages" in said and "Leave the `with node.pin(...)` block" in said


def _pin_between_barriers(node):
    pin = node.pin(node.array(None, 10, consistency="release"))
    barrier = partial(node.barrier, "around a pin", 1)
    for _ in range(10):
        barrier()
    pin.__enter__()
    with pytest.raises(UsageError, match="has pinned pages"):
        barrier()
    with ThreadPoolExecutor(1) as other:
        other.submit(pin.__exit__, None, None, None).result()
        return barrier(), other.submit(barrier).result()


def test_a_pin_forbids_a_repeated_barrier_until_any_thread_ends_it(four):
    assert four.workers[0].call(_pin_between_barriers) == (0, 0)


def _fork_in_a_pin(node):
    counter = node.atomic("forked in a pin")
    child = multiprocessing.get_context("fork").Process(target=counter.fetch_add)
    with node.pin(node.array(None, 10, consistency="release")):
        child.start()
    child.join()
    return child.exitcode, counter.load()


def test_a_child_that_was_forked_in_a_pin_may_acquire(four):
    assert four.workers[0].call(_fork_in_a_pin) == (0, 1)


def _destroy(node, name):
    node.destroy(name)
