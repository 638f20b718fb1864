"""The short path in C and the engine make the same decisions on the same schedules."""

from collections import Counter

import pytest

from simulator import report, run_seed

_BOTH = {"fault", "GET", "DATA", "lowered"}


@pytest.mark.parametrize(
    ("model", "events"),
    [("short", _BOTH | {"FETCH", "INVALIDATE", "GRANT", "CONFIRM"}), ("short_release", _BOTH)],
)
def test_both_paths_agree_on_every_kind_of_event_that_c_takes(model, events):
    tally = Counter()
    for seed in range(8):
        outcome = run_seed(seed, model=model, min_events=500)
        assert outcome.ok, report(outcome)
        tally.update(outcome.faults)
    assert {event for event in events if not tally[f"C took {event}"]} == set()
    assert tally["operations adopted"]
