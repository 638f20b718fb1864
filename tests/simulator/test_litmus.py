"""Litmus tests: no forbidden outcome is ever seen, wherever the threads run."""

from dataclasses import replace

import pytest

from dsm.errors import InternalError
from helpers.matrix import repeats
from simulator.cluster import Parts
from simulator.litmus import (
    LITMUS,
    NEVER_RELAXED,
    is_forbidden,
    placements,
    run_litmus,
    run_release_litmus,
)
from simulator.mutants.sequential import mutant as mutants
from simulator.plans import FAST_VARIANTS
from simulator.truth import Truth
from simulator.world import Violation

#: Number of threads -> seeds for each placement.
SEEDS = {2: repeats(12), 3: repeats(6), 4: repeats(2)}
RELEASE_SEEDS = {2: 5, 3: repeats(2), 4: 1}


class UncheckedTruth(Truth):
    """Checks nothing, so that only the outcomes count."""

    def raised(self, *_):
        pass

    def mapped(self, *_):
        pass

    def overwritten(self, *_):
        pass

    def read(self, *_):
        pass


UNCHECKED = Parts(truth=UncheckedTruth)


def outcomes(name, seeds):
    for placement in placements(len(LITMUS[name].threads)):
        for same_page in (False, True):
            for seed in range(seeds):
                yield from run_litmus(name, placement, seed, same_page=same_page, parts=UNCHECKED)


def release_outcomes(name, way, seeds):
    threads = len(LITMUS[name].threads)
    for placement in list(placements(threads))[:: 4 if threads > 3 else 1]:
        for same_page in (False, True):
            for seed in range(seeds):
                yield from run_release_litmus(name, placement, seed, way=way, same_page=same_page)


@pytest.mark.parametrize("name", LITMUS)
def test_sequential_consistency_never_shows_a_forbidden_outcome(name):
    seen = set(outcomes(name, SEEDS[len(LITMUS[name].threads)]))
    assert not [outcome for outcome in seen if is_forbidden(name, outcome)]
    assert len(seen) >= 3, "the threads never raced, so the test shows nothing"


@pytest.mark.parametrize("variant", FAST_VARIANTS)
@pytest.mark.parametrize("name", LITMUS)
def test_the_fast_path_never_shows_a_forbidden_outcome(name, variant):
    options = dict(parts=replace(FAST_VARIANTS[variant], truth=UncheckedTruth))
    threads = len(LITMUS[name].threads)
    chosen = list(placements(threads))[:: -6 if threads > 3 else -1] * repeats(6 if threads < 3 else 1)
    seen = set()
    for seed, placement in enumerate(chosen):
        seen.update(run_litmus(name, placement, seed, same_page=seed % 4 == 3, **options))
    assert not [outcome for outcome in seen if is_forbidden(name, outcome)]
    assert len(seen) >= 3, "the threads never raced, so the test shows nothing"


@pytest.mark.parametrize("way", ["locks", "atomics"])
@pytest.mark.parametrize("name", LITMUS)
def test_release_consistency_with_synchronization_never_shows_a_forbidden_outcome(name, way):
    seen = set(release_outcomes(name, way, RELEASE_SEEDS[len(LITMUS[name].threads)]))
    assert not [outcome for outcome in seen if is_forbidden(name, outcome)]
    assert len(seen) >= 2, "the threads never raced, so the test shows nothing"


@pytest.mark.parametrize("name", sorted(set(LITMUS) - NEVER_RELAXED))
def test_release_consistency_without_synchronization_shows_relaxed_outcomes(name):
    # Some placements never show one, so try a few seeds of each placement first.
    seen = (outcome for seeds in (2, 40) for outcome in release_outcomes(name, "plain", seeds))
    assert any(is_forbidden(name, outcome) for outcome in seen)


@pytest.mark.parametrize("name", sorted(NEVER_RELAXED))
def test_some_relaxed_outcomes_never_occur(name):
    assert not any(is_forbidden(name, outcome) for outcome in release_outcomes(name, "plain", 5))


@pytest.mark.parametrize("name", ["SB", "MP", "IRIW"])
def test_a_skipped_invalidation_shows_a_forbidden_outcome(name):
    def forbidden():
        for placement in placements(len(LITMUS[name].threads)):
            for seed in range(20):
                try:
                    for outcome in run_litmus(
                        name, placement, seed, same_page=False, parts=UNCHECKED, check=False
                    ):
                        yield is_forbidden(name, outcome)
                except Violation, InternalError:
                    pass  # the bug may also confuse the engine, which is not tested here

    with mutants["skipped-invalidation"].active():
        assert any(forbidden())


def test_placements_are_complete_and_different():
    assert len(list(placements(2))) == 3
    assert len(set(placements(3))) == len(list(placements(3)))
