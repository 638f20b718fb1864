"""Read-ahead stays inside a short run that moves on with each step."""

from __future__ import annotations

import pytest

from dsm.coherence.moving import MovingRun


def follow(pages, wait=1):
    """Return a run whose steps have begun with faults on these pages, and the last step's `calls`."""
    run = MovingRun()
    for step, page in enumerate(pages, 1):
        run.fault(page, step * wait, False)
    return run, len(pages) * wait


@pytest.mark.parametrize("move", [10, -10])
def test_windows_grow_and_end_with_the_run(move):
    run, calls = follow([1000 - move * step for step in reversed(range(7))])
    assert run.fault(1001, calls, False) == [(1002, 4, -1)]
    assert run.fault(1002, calls, True) == ()
    assert run.fault(1006, calls, False) == [(1007, 3, -1)]
    assert run.fault(1011, calls, False) == ()
    assert run.fault(1012, calls, False) is None
    assert run.fault(999, calls, False) is None


def test_the_shortest_move_is_the_length():
    run, calls = follow([1000, 1004, 1012, 1016, 1024, 1028, 1036])
    assert run.fault(1037, calls, False) == [(1038, 2, -1)]


@pytest.mark.parametrize(
    ("pages", "wait"),
    [
        pytest.param(range(1000, 1060, 10), 1, id="five moves"),
        pytest.param(range(1000, 2000, 65), 1, id="long moves"),
        pytest.param(range(1000, 1200, 10), 9, id="rare moves"),
        pytest.param([1000] * 20, 1, id="no moves"),
        pytest.param([1000, 1010, 1020, 1030] * 5, 1, id="a ring"),
        pytest.param(range(1000, 1000 + 258 * 10, 10), 1, id="another chance"),
    ],
)
def test_other_faults_are_left_to_streams(pages, wait):
    run, calls = follow(pages, wait)
    assert run.fault(pages[-1] + 1, calls, False) is None


def test_catching_up_with_read_ahead_is_no_move():
    run = MovingRun()
    assert [run.fault(10 * step, step, True) for step in range(1, 20)] == [None] * 19
