"""Random clients of versioned pages: every check holds, and the seeds reach every outcome."""

from collections import Counter

from helpers.matrix import EVERYTHING
from simulator import report, run_seed

REACHED = {
    "client killed", "client stopped", "store stopped", "connection broken", "call interrupted",
    "session closed", "node declared dead", "read: UsageError", "resize: done", "lock: LeaseExpiredError",
    *(
        f"{kind}: {outcome}"
        for kind in ("lock", "update", "transact")
        for outcome in ("done", "ConflictError", "WaitTimeoutError", "NodeLostError", "UsageError")
    ),
}  # fmt: skip


def test_versioned_pages_are_strictly_serializable_and_their_locks_are_fair():
    tally = Counter()
    for seed in range(40):
        outcome = run_seed(seed, model="pages")
        assert outcome.ok, report(outcome)
        tally.update(outcome.faults)
        if not EVERYTHING and seed >= 10 and set(tally) >= REACHED:
            break
    assert REACHED - set(tally) == set()
