"""Pages with backup batches survive random failures, and the seeds reach the interesting cases."""

from collections import Counter

import pytest

from simulator import report, run_seed


@pytest.mark.parametrize("model", ["backup_batches", "bounded_backup_batches"])
def test_a_death_undoes_only_writes_that_were_neither_seen_nor_released(model):
    tally = Counter()
    for seed in range(8):
        outcome = run_seed(seed, model=model)
        assert outcome.ok, report(outcome)
        tally.update(outcome.faults)
    assert {"crashes declared", "zombies", "writes undone", "pages restored locally"} <= set(tally)
