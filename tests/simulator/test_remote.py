"""Remote loads and stores are linearizable while pages move, nodes die and links are cut."""

from collections import Counter

import pytest

from helpers.matrix import repeats
from simulator import report, run_seed

_EVENTS = "loaded", "stored", "hop 4", "OK"


@pytest.mark.parametrize(
    ("faults", "events"), [("none", _EVENTS), ("all", (*_EVENTS, "PAGE_LOST", "PAGE_TIMEOUT"))]
)
def test_every_call_ends_and_reports_what_the_owners_did(faults, events):
    tally, expected = Counter(), {f"remote: {event}" for event in events}
    for seed in range(200):
        outcome = run_seed(seed, model="remote", faults=faults, min_events=1500)
        assert outcome.ok, report(outcome)
        tally.update(outcome.faults)
        if seed + 1 >= repeats(20) and expected <= tally.keys():
            break
    assert expected <= tally.keys()
