"""Replicated `release` regions under failures that random seeds rarely draw."""

from dataclasses import replace
from random import Random

import pytest

from simulator import report, run_seed
from simulator.mutants.release import CrashesWhileSaving, DeathsInQuickSuccession, LaggingBackups, Rehoming
from simulator.release.cluster import RELEASE_PARTS, BackedShape


@pytest.mark.parametrize("faults", [CrashesWhileSaving, LaggingBackups, DeathsInQuickSuccession])
def test_no_read_misses_a_released_write(faults):
    parts = replace(RELEASE_PARTS, shape=BackedShape, style=Rehoming, faults=faults)
    outcomes = [run_seed(seed, model="release", parts=parts) for seed in range(12)]
    assert [report(outcome) for outcome in outcomes if not outcome.ok] == []
    assert any(outcome.faults.get("pages restored") for outcome in outcomes)


def test_a_replicated_region_omits_only_nodes_that_could_have_joined_later():
    shapes = [BackedShape.draw(Random(seed)) for seed in range(200)]
    omitted = [
        (node, region.members)
        for shape in shapes
        for region in shape.regions
        for node in range(shape.nodes)
        if node not in region.members
    ]
    assert omitted
    assert [(node, members) for node, members in omitted if node < max(members)] == []
