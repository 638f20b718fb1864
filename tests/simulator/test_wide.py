"""High node numbers and large clusters.  `make scale` compares 250 with 1,000 nodes."""

import pytest

from helpers.scale import compare
from simulator.runner import WIDE, report, run_seed


@pytest.mark.parametrize("model", WIDE)
def test_the_rules_hold_with_high_node_numbers(model):
    for seed in range(3):
        outcome = run_seed(seed, model=f"wide_{model}", min_events=500)
        assert outcome.ok, report(outcome)


@pytest.mark.parametrize("consistency", ["sequential", "release"])
def test_costs_grow_no_faster_than_the_cluster(consistency):
    compare(80, consistency)
