"""Memory stays coherent under every model, whichever pages are read ahead.

``DSM_TEST_AHEAD_SEEDS=200 pytest tests/simulator/test_read_ahead.py`` runs more seeds.
"""

import os
from dataclasses import replace
from random import Random

import pytest

from dsm._native import lib
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.messages import Flag
from simulator.program import Style
from simulator.runner import MODELS, report, run_seed

SEEDS = range(int(os.environ.get("DSM_TEST_AHEAD_SEEDS", 3)))


class Walks(Style):
    """Threads walk down columns in both directions, or through a block in random order."""

    def __init__(self, random, pages):
        super().__init__(random, pages)
        self.weights = (2, 0, 6, 1, 1, 0.3)

    def scan(self, random, first, pages):
        step = random.choice((1, 1.5, 2, 3.125, 9, 10.4))
        walk = [int(first + row * step) for row in range(24) if first + row * step < pages]
        return random.choice((walk, walk[::-1], random.sample(walk, len(walk))))


@pytest.mark.parametrize("model", ["sequential", "bounded"])
def test_strided_and_dense_programs(model):
    for seed in SEEDS:
        outcome = run_seed(seed, model=model, parts=replace(MODELS[model].parts, style=Walks))
        assert outcome.ok, report(outcome)


@pytest.mark.parametrize(
    "model",
    ["sequential", "bounded", "backup_batches", "bounded_backup_batches", "plans"],
)
def test_arbitrary_guesses(model, monkeypatch):
    random = Random()

    fault = Engine.fault

    def fault_and_guess(engine, number, page, write, *arguments):
        predictor, region = engine.predictor.native, engine.regions[number]
        starts = [page + random.randint(-8, 8) for _ in range(random.choice((0, 0, 0, 1, 3)))]
        flags = Flag.FRESH if not region.native.savers and random.random() < 0.3 else write
        for start in (it for it in starts if 0 <= it < region.table.pages):
            end = min(start + random.randint(1, 6), region.table.pages)
            predictor.queued[predictor.queued_count] = number, flags, lib.FOR_READ_AHEAD, start, end
            predictor.queued_count += 1
        fault(engine, number, page, write, *arguments)

    monkeypatch.setattr(Engine, "fault", fault_and_guess)
    for seed in SEEDS:
        random.seed(seed)
        outcome = run_seed(seed, model=model)
        assert outcome.ok, report(outcome)
