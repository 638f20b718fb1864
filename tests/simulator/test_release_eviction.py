"""Release consistency holds while nodes evict pages, offer them to others and crash."""

from dataclasses import replace

import pytest

from simulator import report, run_seed
from simulator.mutants.release import BusyCrashes
from simulator.release.cluster import BackedShape, SmallPages
from simulator.release.eviction import CRAMPED_PARTS


@pytest.mark.parametrize("shape", [SmallPages, BackedShape])
def test_no_read_misses_a_released_write(shape):
    parts = replace(CRAMPED_PARTS, shape=shape, faults=BusyCrashes)
    outcomes = [run_seed(seed, model="release_eviction", parts=parts) for seed in range(20)]
    assert [report(outcome) for outcome in outcomes if not outcome.ok] == []
    for event in ("SHARED copies evicted", "EXCLUSIVE copies evicted", "offers taken"):
        assert any(outcome.faults.get(event) for outcome in outcomes), event
