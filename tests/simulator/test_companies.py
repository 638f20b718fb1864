"""Companies under random failures: every check holds, and the seeds reach every kind of failure."""

from collections import Counter

from simulator import report, run_seed


def test_no_acknowledged_change_is_lost():
    tally = Counter()
    for seed in range(25):
        outcome = run_seed(seed, model="companies")
        assert outcome.ok, report(outcome)
        tally.update(outcome.faults)
    assert set(+tally) >= {"crash", "stop", "stop too long", "partition", "drain", "takeover"}
