"""Read-ahead stays inside a short run that moves on with each step."""

from __future__ import annotations

import pytest

from dsm.base.types import RegionInfo, RegionOptions
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.messages import Kind
from dsm.protocol.coherence.prefetch.moving_runs import MovingRun


def follow(pages, wait=1, requested=((0, 10_000, -1),)):
    """Return a run whose steps have begun with faults on these pages, and the last step's `calls`."""
    run = MovingRun()
    run.requested.append(requested)
    for step, page in enumerate(pages, 1):
        run.fault(page, step * wait, False)
    return run, len(pages) * wait


@pytest.mark.parametrize("move", [10, -10])
def test_windows_grow_and_end_with_the_run(move):
    run, calls = follow([1000 - move * step for step in reversed(range(4))])
    assert run.fault(1001, calls, False) == [(1002, 4, -1)]
    assert run.fault(1002, calls, True) == ()
    assert run.fault(1006, calls, False) == [(1007, 3, -1)]
    assert run.fault(1011, calls, False) == ()
    assert run.fault(1012, calls, False) is None
    assert run.fault(999, calls, False) is None


@pytest.mark.parametrize("pages", [[1000, 1004, 1012, 1016, 1024], [1008, 1015, 1016, 1020, 1024]])
def test_a_skipped_or_partial_row_does_not_change_the_length(pages):
    run, calls = follow(pages)
    assert run.fault(1025, calls, False) == [(1026, 2, -1)]


@pytest.mark.parametrize(("page", "reads_ahead"), [(1016, False), (1100, True)])
def test_the_engine_opens_no_window_for_the_next_row(page, reads_ahead):
    engine = Engine(0)
    engine.add_region(RegionInfo(1, RegionOptions(nbytes=2000 * 4096, page_size=4096), 1 << 40, (1,)))
    engine.regions[1].read_ahead.moving_run, _ = follow([1000, 1004, 1008, 1012])
    for waiter in range(2):
        engine.fault(1, page + waiter, False, waiter, 0, 0, 0)
    assert any(send.message.kind == Kind.AHEAD for send in engine.take()) == reads_ahead


def test_a_jump_within_the_run_opens_no_window():
    run, calls = follow(range(1000, 1256, 64))
    assert run.fault(1192 + 12, calls, False) == ()


@pytest.mark.parametrize(
    ("pages", "wait"),
    [
        pytest.param(range(1000, 1030, 10), 1, id="two moves"),
        pytest.param(range(1000, 2000, 65), 1, id="long moves"),
        pytest.param(range(1000, 1200, 10), 9, id="rare moves"),
        pytest.param([1000] * 20, 1, id="no moves"),
        pytest.param([1000, 1010, 1020] * 5, 1, id="a ring"),
        pytest.param(range(1000, 1000 + 258 * 10, 10), 1, id="a restart"),
    ],
)
def test_other_faults_are_left_to_walks(pages, wait):
    run, calls = follow(pages, wait)
    assert run.fault(pages[-1] + 1, calls, False) is None


def test_moves_that_lose_no_page_are_left_to_walks():
    run, calls = follow(range(1000, 1200, 10), requested=[(page, 9, -1) for page in range(1001, 1200, 10)])
    assert run.fault(1191, calls, False) is None


def test_a_fault_on_a_page_in_flight_does_not_count_as_a_move():
    run, _ = follow([])
    assert [run.fault(10 * step, step, True) for step in range(1, 20)] == [None] * 19
