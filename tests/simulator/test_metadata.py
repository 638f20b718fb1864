"""Coordinators fail while etcd is unreliable: every check holds, and the seeds reach every failure."""

from collections import Counter

from simulator import report, run_seed


def test_nothing_is_decided_twice_and_no_decision_is_lost():
    tally = Counter()
    for seed in range(15):
        outcome = run_seed(seed, model="metadata")
        assert outcome.ok, report(outcome)
        tally.update(outcome.faults)
    assert {"takeover", "crash", "pause", "partition", "link cut", "answer lost", "keys expired"} <= set(
        tally
    )


def test_a_seed_determines_the_run():
    assert run_seed(3, model="metadata").digest == run_seed(3, model="metadata").digest
