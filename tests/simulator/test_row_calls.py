"""No addition or remote store is lost or repeated while pages move and nodes die."""

from collections import Counter

import pytest

from helpers.matrix import repeats
from simulator import report, run_seed
from simulator.runner import WITH_ROWS


@pytest.mark.parametrize("model", WITH_ROWS)
def test_every_call_ends_and_adds_to_the_latest_value(model):
    tally = Counter()
    for seed in range(max(3, repeats(6))):
        outcome = run_seed(seed, model=f"rows_{model}")
        assert outcome.ok, report(outcome)
        tally.update(outcome.faults)
    assert tally["rows: OK"]


def test_remote_access_is_served_redirected_and_fails():
    events = "load", "store", "redirected", "CANCELLED", "PAGE_LOST", "PAGE_TIMEOUT"
    missing = {f"rows: {event}" for event in events}
    for seed in range(200):
        outcome = run_seed(seed, model="rows_sequential", faults="all", min_events=1500)
        assert outcome.ok, report(outcome)
        if not (missing := missing - {event for event, count in outcome.faults.items() if count}):
            break
    assert not missing
