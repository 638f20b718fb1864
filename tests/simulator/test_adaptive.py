"""Release consistency holds while regions switch to multiple writers, and nodes crash and join."""

from dataclasses import replace

import pytest

from helpers.matrix import repeats
from simulator import report, run_seed
from simulator.failures import AlwaysFaults
from simulator.release.adaptive import ADAPTIVE_PARTS, BUSY_PARTS


@pytest.mark.parametrize("parts", [ADAPTIVE_PARTS, BUSY_PARTS], ids=["any", "busy"])
def test_no_read_misses_a_released_write(parts):
    parts = replace(parts, faults=AlwaysFaults)
    outcomes = [run_seed(seed, model="adaptive", parts=parts) for seed in range(repeats(75))]
    assert [report(outcome) for outcome in outcomes if not outcome.ok] == []
    for event in ("switches", "deaths in FREEZE", "deaths in HAND_OVER", "joins during a switch"):
        assert any(outcome.faults.get(event) for outcome in outcomes), event
