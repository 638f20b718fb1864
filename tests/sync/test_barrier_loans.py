"""Lent barriers keep their rules in the simulator, which detects a bug in each rule."""

from collections import Counter

import pytest

from dsm.limits import BARRIER_FANOUT
from dsm.sync.plan import make_plans
from dsm.wire.calls import Parties, SyncKind
from helpers.barriermutants import mutant
from helpers.barriers import run_barriers
from simulator.world import Violation

SEEDS = range(40)


def test_lent_barriers_keep_their_rules():
    sent = sum((run_barriers(seed).sent for seed in SEEDS), Counter())
    assert sent[SyncKind.PROCEED] > sent[SyncKind.PLAN_ENDED] > len(SEEDS)


@pytest.mark.parametrize("name", mutant)
def test_mutant_of_barriers_is_detected(name):
    with mutant[name].active(), pytest.raises(Violation):
        for seed in SEEDS:
            run_barriers(seed)


def test_the_tree_of_a_thousand_nodes_is_narrow_and_shallow():
    plans = make_plans(500, [(node, 0, Parties.RANKS) for node in range(1000)], False)

    def walk(node, depth):
        assert depth <= 4 and len(plans[node].children) <= BARRIER_FANOUT
        return [node, *(each for child in plans[node].children for each in walk(child, depth + 1))]

    assert walk(500, 0) == list(plans) and plans[500].total == 1000
