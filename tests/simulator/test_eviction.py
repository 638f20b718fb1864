"""Random evictions and crashes keep `sequential` and `bounded` regions correct."""

from collections import Counter
from dataclasses import replace

import pytest

from dsm.manager.peers.validation import page_message
from dsm.protocol.coherence.messages import Message
from helpers.matrix import repeats
from simulator import report, run_seed
from simulator.eviction import AlwaysEvictions, CrashesOfKeepers
from simulator.node import SimulatedNode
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
    class ValidatingNode(SimulatedNode):
        def _message(self, what):
            sender, message = what
            region = isinstance(message, Message) and self.engine.regions.get(message.region)
            if region and sender not in self.closed:
                assert (region.check(message) or page_message(region, message, sender)) is None
            super()._message(what)

    seen = simulate("sequential", evictions=CrashesOfKeepers, node=ValidatingNode)
    assert "evictions undone by a death" in seen
