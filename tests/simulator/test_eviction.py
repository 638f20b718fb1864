"""Random evictions and crashes keep `sequential` and `bounded` regions correct."""

from collections import Counter
from dataclasses import replace

import pytest

from helpers.matrix import repeats
from simulator import report, run_seed
from simulator.eviction import AlwaysEvictions, CrashesOfKeepers
from simulator.runner import MODELS


def simulate(model, **parts):
    tally = Counter()
    for seed in range(repeats(15)):
        outcome = run_seed(seed, model=model, parts=replace(MODELS[model].parts, **parts), faults="all")
        assert outcome.ok, report(outcome)
        tally.update(outcome.faults)
    return set(tally)


@pytest.mark.parametrize(
    "model", ["sequential", "bounded", "backup_batches", "bounded_backup_batches", "fast_path"]
)
def test_consistency_holds_while_nodes_evict_and_die(model):
    assert {"evictions of a run", "hand-overs"} <= simulate(model, evictions=AlwaysEvictions)


def test_managers_accept_every_message_while_keepers_crash():
    seen = simulate("sequential", evictions=CrashesOfKeepers)
    assert "evictions undone by a death" in seen
