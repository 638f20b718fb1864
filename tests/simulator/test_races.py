"""The race check reports exactly the bytes on which an oracle finds unordered writes of two nodes."""

import pytest

from helpers.matrix import EVERYTHING
from simulator import report, run_seed


@pytest.mark.parametrize(("model", "seeds"), [("races", 30), ("races_remote", 30)])
def test_there_is_no_false_report_and_no_missed_race(model, seeds):
    outcomes = [
        run_seed(seed, model=model, faults="none") for seed in range(seeds * (10 if EVERYTHING else 1))
    ]
    assert [report(outcome) for outcome in outcomes if not outcome.ok] == []
    assert sum(outcome.faults.get("racing bytes compared", 0) for outcome in outcomes) > 0


def test_failures_cause_no_false_report_and_no_endless_wait():
    outcomes = [run_seed(seed, model="races", faults="all") for seed in range(100 if EVERYTHING else 10)]
    assert [report(outcome) for outcome in outcomes if not outcome.ok] == []
