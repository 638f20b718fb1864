"""Memory stays correct and every node makes progress while partners exchange diffs and swap homes."""

from unittest import mock

import pytest

from dsm.protocol.coherence.release.carried.privatizer import Privatizer
from dsm.protocol.coherence.release.flushes import Flushes
from helpers.matrix import repeats
from simulator import report, run_seed


def _spy(owner, name):
    return mock.patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))


@pytest.mark.parametrize("faults", ["none", "all"])
def test_all_programs_end_despite_refusals_and_moving_homes(faults):
    with _spy(Flushes, "_end_exchange") as refused, _spy(Privatizer, "accepted") as privatized:
        for seed in range(max(12, repeats(40))):
            outcome = run_seed(seed, model="exchanges", faults=faults)
            assert outcome.ok, report(outcome)
    assert refused.called and privatized.called


def test_a_page_is_lost_with_a_writer_that_dies_while_privatizing_it():
    outcome = run_seed(50167, model="exchanges", min_events=3000)
    assert outcome.ok, report(outcome)
