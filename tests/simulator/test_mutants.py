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
#: Seeds to try first for bugs that are slow to find.  An outdated entry usually only costs time.
KNOWN_SEEDS = {
    ("sequential", "grant-after-revocation"): 38,
    ("sequential", "idle-checked-once"): 3,
    ("sequential", "pins-ignored"): 3,
    ("sequential", "demands-out-of-order"): 9,
    ("sequential", "copy-overlooked"): 14,
    ("sequential", "voided-installed"): 18,
    ("sequential", "late-bytes-stored"): 31,
    ("sequential", "late-bytes-of-local-void"): 214,
    ("sequential", "page-lock-overlooked"): 6,
    ("sequential", "handler-without-lock"): 5,
    ("sequential", "service-without-lock"): 20,
    ("sequential", "neighbours-without-lock"): 6,
    ("sequential", "installed-denied"): 153,
    ("sequential", "read-ahead-of-the-dead"): 14,
    ("sequential", "no-hold"): 64,
    ("sequential", "copyset-trusted"): 27,
    ("sequential", "pinned-copy-evicted"): 24,
    ("sequential", "unfinished-pin-not-told"): 17,
    ("release", "owed-release-forgotten"): 7,
    ("release", "crossed-call-forgotten"): 4,
    ("release", "released-before-safe"): 25,
    ("release", "saved-before-acknowledgements"): 3,
    ("release", "copies-outlive-death"): 2,
    ("release", "unsaved-change-stays"): 17,
    ("release", "lost-page-looks-untouched"): 22,
    ("release", "abandoned-message-handled"): 86,
    ("release", "left-copy-reported"): 1,
    ("races", "write-recorded-after-acquire"): 31,
    ("races", "write-joins-earlier-unlock"): 38,
    ("races", "checker-not-awaited"): 1463,
    ("bounded", "never-asked-again"): 1,
    ("bounded", "looked-once"): 5,
    ("bounded", "expiry-ignored"): 5,
    ("bounded", "expiry-too-late"): 5,
    ("bounded", "expired-discarded"): 3,
    ("bounded", "expiry-from-arrival"): 11,
    ("bounded", "ended-by-the-manager"): 46,
    ("bounded", "expired-mapped"): 9,
    ("backup_batches", "released-before-saved"): 21,
    ("backup_batches", "half-a-backup-batch"): 21,
    ("backup_batches", "pinned-page-counts-as-clean"): 4,
    ("backup_batches", "stale-message-is-handled"): 5,
    ("bounded_backup_batches", "copied-before-saved"): 17,
    ("plans", "deferred-forever"): 569,
    ("plans", "revocation-overtakes"): 1,
    ("turns", "turn-granted-twice"): 3,
    ("turns", "dead-node-keeps-turn"): 5,
    ("turns", "pause-never-ends"): 2,
    ("turns", "paused-faults-forgotten"): 3,
    ("rows_sequential", "death-reported-early"): 8,
    ("rows_sequential", "store-never-expires"): 38,
    ("rows_sequential", "timeout-before-expiry"): 21,
    ("rows_sequential", "unanswered-store-repeated"): 398,
    ("rows_bounded", "expired-copy-counts-as-writable"): 63,
    ("rows_bounded", "copy-outlives-call"): 1,
    ("rows_bounded", "copy-in-flight-ignored"): 220,
    ("updates", "page-not-reset"): 61,
    ("updates", "joined-during-reset"): 107,
    ("updates", "reset-not-awaited"): 11,
    ("updates", "recovered-before-the-news"): 11,
    ("updates", "orphan-stays-writable"): 364,
    ("updates", "early-change-repeated"): 68,
    ("updates", "owners-later-change-dropped"): 26,
    ("updates", "page-sent-while-behind"): 3118,
    ("updates", "cancelled-round-not-drained"): 11,
    ("updates", "dead-sender-ignored"): 180,
    ("updates", "change-in-flight-overlooked"): 24,
    ("metadata", "support-assumed"): 3,
    ("pages", "commit-timestamped-late"): 8,
    ("pages", "timestamp-of-last-arrival"): 24,
    ("pages", "revoked-while-committing"): 16,
    ("pages", "request-executed-again"): 12,
}
#: Options that keep the runs short.
EVENTS = {
    "sequential": dict(min_events=1500, max_events=60_000),
    "release": dict(min_events=1200, max_events=60_000),
    "races": dict(min_events=2000),
    "races_remote": dict(min_events=2000),
    "backup_batches": dict(min_events=1500, max_events=100_000),
    "bounded_backup_batches": dict(min_events=1500, max_events=200_000),
    "bounded": dict(min_events=1500, max_events=200_000),
    "fast_path": dict(min_events=500, max_events=60_000),
    "plans": dict(min_events=500, max_events=60_000),
    "turns": dict(min_events=1500, max_events=100_000),
    **{model: dict(min_events=1500) for model in MODELS if model.startswith("rows_")},
    "updates": dict(min_events=1500, max_events=30_000),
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
    for seed in dict.fromkeys((KNOWN_SEEDS.get((model, name), 0), *range(SEEDS))):
        if run_seed(seed, model=model, mutant=name, **EVENTS[model]).failure.startswith(FOUND):
            break
    else:
        pytest.fail(f"{SEEDS} seeds did not detect this bug: {MODELS[model].mutants[name].about}")
    print(f"detected by seed {seed}")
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
