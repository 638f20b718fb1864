"""Memory stays correct when the manager's wait performs effects, with and without plans."""

from collections import Counter

import pytest

from helpers.matrix import repeats
from simulator import report, run_seed
from simulator.eviction import FIRST_EVICTING_SEED

_WORK = {"revocations that wait", "revocations that end at once"}
_PLANS = {
    "pages planned",
    "announced runs requested",
    "requests waiting for relayed runs",
    "steps with arbitrary plans",
    "steps with learned plans",
}


@pytest.mark.parametrize(
    ("model", "expected"),
    [
        ("fast_path", _WORK),
        ("plans", _WORK | _PLANS),
    ],
)
def test_the_rules_hold_with_every_kind_of_work_in_c(model, expected):
    tally = Counter()
    for seed in range(200):  # some kinds of work occur in less than a tenth of the runs
        outcome = run_seed(seed, model=model, min_events=1500)
        assert outcome.ok, report(outcome)
        tally.update(outcome.faults)
        if seed + 1 >= repeats(50) and all(tally[what] for what in expected):
            break
    assert {what for what in expected if not tally[what]} == set()


@pytest.mark.parametrize("model", ["fast_path", "plans"])
def test_the_rules_hold_with_crashes_and_evictions(model):
    for seed in range(FIRST_EVICTING_SEED, FIRST_EVICTING_SEED + repeats(30)):
        outcome = run_seed(seed, model=model, faults="all")
        assert outcome.ok, report(outcome)
