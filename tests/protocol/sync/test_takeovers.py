"""Synchronization objects survive simulated takeovers, and the simulation detects a bug in each rule."""

import pytest

from helpers.takeovermutants import takeovers
from helpers.takeovers import run_takeovers
from simulator.world import Violation


def test_objects_survive_their_homes():
    clusters = map(run_takeovers, range(120))
    assert sum(any(cluster.absent.values()) for cluster in clusters) > 40


@pytest.mark.parametrize("name", takeovers)
def test_mutant_of_takeovers_is_detected(name):
    with takeovers[name].active(), pytest.raises(Violation):
        for seed in range(120):
            run_takeovers(seed)


def test_the_same_seed_is_the_same_run():
    assert run_takeovers(3).world.digest == run_takeovers(3).world.digest != run_takeovers(4).world.digest
