"""The simulator detects every mutant, and reports nothing for the same seed without the bug."""

from dataclasses import replace

import pytest

from dsm.errors import InternalError
from simulator import Violation, report, run_seed
from simulator.deaths import MORTAL_PARTS, run_deaths
from simulator.mutants import Mutants, sync
from simulator.runner import MODELS, conditions
from simulator.sync import run_objects, run_sync

#: Seeds within which a bug must show.
SEEDS = 400
#: Options that keep the runs short.
EVENTS = {
    "sequential": dict(min_events=1500, max_events=60_000),
    "release": dict(min_events=1200, max_events=60_000),
    "savepoints": dict(min_events=1500, max_events=100_000),
    "bounded_savepoints": dict(min_events=1500, max_events=200_000),
    "bounded": dict(min_events=1500, max_events=200_000),
    "companies": dict(min_events=1000, max_events=60_000),
    "metadata": dict(min_events=1500),
    "pages": dict(min_events=300, max_events=20_000),
}
#: The errors of a check, in the simulator or the engine.  Any other exception proves nothing.
FOUND = ("Violation", "InternalError")


@pytest.mark.parametrize(
    ("model", "name"), [(model, name) for model in MODELS for name in MODELS[model].mutants]
)
def test_mutant_is_detected(model, name):
    for seed in range(SEEDS):
        if run_seed(seed, model=model, mutant=name, **EVENTS[model]).failure.startswith(FOUND):
            break
    else:
        pytest.fail(f"{SEEDS} seeds did not detect this bug: {MODELS[model].mutants[name].about}")
    outcome = run_seed(seed, model=model, parts=conditions(model, name), **EVENTS[model])
    assert outcome.ok, report(outcome)


@pytest.mark.parametrize(
    ("run", "mutant"),
    [
        pytest.param(run, mutant, id=mutant.name)
        for run, mutants in (
            (run_sync, sync.basic),
            (run_objects, sync.objects),
            (lambda seed, **parts: run_deaths(seed, replace(MORTAL_PARTS, **parts)), sync.deaths),
        )
        for mutant in mutants.values()
    ],
)
def test_mutant_of_synchronization_is_detected(run, mutant):
    with mutant.active(), pytest.raises((Violation, InternalError)):
        for seed in range(60):
            run(seed, **mutant.conditions)


def test_a_mutant_replaces_a_method_only_while_it_is_active():
    class Counter:
        value = 1

        def next(self, step):
            return self.value + step

        @property
        def double(self):
            return 2 * self.value

    mutant = Mutants()
    owner = vars(Counter)

    @mutant(5, breaks=(Counter, "next"))
    def next_is_late(following, counter, step):
        """It returns the number before."""
        return following(counter, step) - 1

    next_is_late.also((Counter, "double"))(lambda double, counter: double(counter) + 1)
    next_is_late.also((Counter, "value"))(lambda value: value + 10)
    before = dict(owner)
    with mutant["next-is-late"].active():
        assert (Counter().next(1), Counter().double) == (11, 23)
    assert (Counter().next(1), Counter().double) == (2, 2)
    assert dict(owner) == before
    assert (next_is_late.about, next_is_late.rules) == ("It returns the number before", (5,))
