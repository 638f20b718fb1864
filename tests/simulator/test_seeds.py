"""Random clusters of each consistency model: every check holds, whatever the interleaving."""

import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from dsm.protocol.wire.updates import UpdateKind
from helpers.matrix import EVERYTHING, repeats
from simulator import report, rows_not_taken, run_seed
from simulator.bounded import BoundedCluster, BoundedTruth
from simulator.mutants.release import Locking
from simulator.release.cluster import RELEASE_PARTS
from simulator.release.frames import UpdatingNode
from simulator.release.lending import LendingNode
from simulator.script import Script, replay

BLOCK = 10
#: Options that keep runs of release consistency short.
RELEASE = dict(model="release", min_events=1500, max_events=100_000)


def check(seeds, **options):
    for seed in seeds:
        outcome = run_seed(seed, **options)
        assert outcome.ok, report(outcome)
        assert outcome.events >= 1000


@pytest.mark.parametrize("first", range(0, repeats(150), BLOCK))
def test_sequential_consistency_holds(first):
    check(range(first, first + BLOCK))


@pytest.mark.parametrize("first", range(0, repeats(120), BLOCK))
def test_release_consistency_holds(first):
    check(range(first, first + BLOCK), **RELEASE)


@pytest.mark.parametrize("first", range(1000, 1000 + repeats(40), BLOCK))
def test_release_consistency_holds_while_nodes_and_workers_die(first):
    check(range(first, first + BLOCK), faults="all", **RELEASE)


@pytest.mark.parametrize("first", range(0, repeats(120), BLOCK))
def test_bounded_staleness_holds(first):
    check(range(first, first + BLOCK), model="bounded")


@pytest.mark.parametrize(("faults", "seeds"), [("none", repeats(25)), ("all", repeats(15))])
def test_release_consistency_holds_while_locks_are_lent(faults, seeds, monkeypatch):
    counts = dict.fromkeys(("accept_lock", "release_deferred"), 0)

    def counting(name):
        method = getattr(LendingNode, name)

        def count(*arguments):
            counts[name] += 1
            return method(*arguments)

        return count

    for name in counts:
        monkeypatch.setattr(LendingNode, name, counting(name))
    check(range(seeds), faults=faults, parts=replace(RELEASE_PARTS, style=Locking), **RELEASE)
    assert counts["accept_lock"] > 3 * seeds and counts["release_deferred"] > seeds


# -- a seed is always the same run ---------------------------------------------------------------------------


@pytest.mark.parametrize("model", ["sequential", "release", "bounded", "pages"])
def test_the_same_seed_is_the_same_run(model):
    first, second = run_seed(7, model=model), run_seed(7, model=model)
    assert (first.events, first.digest) == (second.events, second.digest)
    assert run_seed(8, model=model).digest != first.digest


@pytest.mark.parametrize("hash_seed", ["1", "2"])
def test_a_seed_does_not_depend_on_the_process(hash_seed):
    here = run_seed(11)
    code = "from simulator import run_seed; o = run_seed(11); print(o.events, o.digest)"
    done = subprocess.run(
        [sys.executable, "-c", code],
        env={**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONPATH": str(Path(__file__).parents[1])},
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )
    assert done.stdout.split() == [str(here.events), str(here.digest)]


# -- the seeds reach what they are meant to test -------------------------------------------------------------


def test_seeds_and_traces_use_every_row_of_the_transition_table():
    # A few rows are used by one seed in thousands, so they have traces of their own.
    coverage = {}
    for trace in sorted((Path(__file__).parent / "traces").glob("*.txt")):
        script = Script()
        replay(trace.read_text(), script)
        coverage |= script.coverage
    for seed in range(1000, 1200):
        outcome = run_seed(seed, min_events=2000)
        assert outcome.ok, report(outcome)
        coverage |= outcome.coverage
        if not rows_not_taken(coverage):
            return
    pytest.fail(f"not used: {rows_not_taken(coverage)}")


def test_release_programs_use_every_message_of_the_update_protocol(monkeypatch):
    kinds, arrived = set(), UpdatingNode._update_arrived
    monkeypatch.setattr(
        UpdatingNode, "_update_arrived", lambda *it: (kinds.add(it[2].header[4]), arrived(*it))
    )
    missing = set(UpdateKind) - {UpdateKind.PING, UpdateKind.PONG}  # these belong to counted rounds
    for seed in range(300):
        check([seed], faults="all", **RELEASE)
        if missing <= kinds:
            break
    assert not missing - kinds


def test_bounded_programs_read_old_values_and_copies_expire():
    old = 0
    rows = {}
    for seed in range(30):
        cluster = BoundedCluster(seed)
        cluster.run_random(1500, 400_000)
        old += sum(truth.old_reads for truth in cluster.truths.values() if isinstance(truth, BoundedTruth))
        rows |= cluster.coverage
        if not EVERYTHING and old > 100 and {("expire", 1), ("expire", 5)} <= set(rows):
            break
    assert old > 100
    assert {before for event, before in rows if event == "expire"} == {1, 5}
