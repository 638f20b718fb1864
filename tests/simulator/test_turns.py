"""Memory stays correct and every node makes progress while thrashing nodes take turns."""

from collections import Counter

import pytest

from helpers.matrix import repeats
from simulator import report, run_seed

_CHANGES = "PAUSED to WAITING", "WAITING to RUNNING", "RUNNING to PAUSED", "RUNNING to OFF"


@pytest.mark.parametrize(("faults", "changes"), [("none", _CHANGES), ("all", (*_CHANGES, "WAITING to OFF"))])
def test_all_programs_end_with_every_change_of_phase(faults, changes):
    tally = Counter()
    expected = {f"turns: {change}" for change in changes}
    for seed in range(200):
        outcome = run_seed(seed, model="turns", faults=faults, min_events=1500)
        assert outcome.ok, report(outcome)
        tally.update(outcome.faults)
        if seed + 1 >= repeats(30) and expected <= tally.keys():
            break
    assert expected <= tally.keys()
