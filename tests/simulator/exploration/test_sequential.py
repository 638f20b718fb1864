"""No interleaving of a small case breaks the sequential engine, and the search finds planted bugs."""

import pytest

from dsm.errors import InternalError
from helpers.matrix import EVERYTHING
from simulator.exploration import engines
from simulator.exploration.search import Counterexample, explore, replay
from simulator.exploration.sequential import Case, SequentialWorld
from simulator.mutants import Mutants, eviction
from simulator.world import Violation

SMALL_CASES = [
    Case(2, 4, evictions=True, holds=True),
    Case(2, 4, evictions=True, mortal=0),
    Case(2, 4, evictions=True, mortal=1),
    Case(3, 3, evictions=True),
    Case(3, 2, mortal=2),
]
LARGER_CASES = [
    Case(2, 6, evictions=True),
    Case(2, 5, evictions=True, mortal=1, holds=True),
    Case(3, 5, evictions=True),
    Case(3, 4, evictions=True, holds=True),
    Case(3, 3, evictions=True, mortal=0),
    Case(3, 4, evictions=True, mortal=2),
]
if EVERYTHING:
    LARGER_CASES += [Case(2, 8, evictions=True), Case(3, 4, evictions=True, mortal=2, holds=True), Case(4, 3)]

planted = Mutants()
planted.in_c(
    "read-ahead-not-voided", "An invalidation does not void the read-ahead that it overtakes", (1,),
    "if (in_flight) dsm_void_read_ahead(protocol, asked);", "",
)  # fmt: skip

#: `eviction` adds its mutants to those of the sequential model.
MUTANTS = eviction.mutant | planted
TWO_NODES, THREE_NODES = Case(2, 4, evictions=True), Case(3, 3)
CRASH = Case(3, 3, mortal=2)
#: Each mutant, and a case in which it shows.  The others break the driver, or need pins or several pages.
BUGS = {
    "claimed-twice": TWO_NODES,
    "forgotten-owner": TWO_NODES,
    "forgotten-read-ahead": TWO_NODES,
    "forgotten-reader": TWO_NODES,
    "idle-checked-once": TWO_NODES,
    "invalidated-too-early": TWO_NODES,
    "last-copy-evicted": TWO_NODES,
    "punched-too-early": TWO_NODES,
    "sent-before-protected": TWO_NODES,
    "stale-upgrade": TWO_NODES,
    "waiter-forgotten": TWO_NODES,
    "demands-out-of-order": THREE_NODES,
    "read-ahead-not-voided": THREE_NODES,
    "read-ahead-of-busy": THREE_NODES,
    "second-transaction": THREE_NODES,
    "transaction-closed-early": THREE_NODES,
    "copy-overlooked": CRASH,
    "dead-holder-awaited": CRASH,
    "dead-holder-remembered": CRASH,
    "dead-requester-kept": CRASH,
    "elected-unasked": CRASH,
    "installed-denied": CRASH,
    "lost-taken-for-fresh": CRASH,
    "present-unchecked": CRASH,
    "read-ahead-of-the-dead": CRASH,
    "void-ignored": CRASH,
}


@pytest.mark.parametrize("case", SMALL_CASES, ids=str)
def test_no_interleaving_of_a_small_case_breaks_an_invariant(case):
    assert explore(SequentialWorld(case)) > 500


@pytest.mark.parametrize("case", LARGER_CASES, ids=str)
@pytest.mark.timeout(300)  # it computes for up to a minute
def test_no_interleaving_of_a_larger_case_breaks_an_invariant(case):
    assert explore(SequentialWorld(case)) > 3000


def assert_found(name):
    with MUTANTS[name].active():
        with pytest.raises(Counterexample) as found:
            explore(SequentialWorld(BUGS[name]))
        with pytest.raises(Counterexample) as replayed:
            replay(SequentialWorld(BUGS[name]), found.value.trace)
    assert isinstance(found.value.__cause__, Violation | InternalError), "the mutant itself has failed"
    assert replayed.value.trace == found.value.trace


@pytest.mark.parametrize("name", [name for name in BUGS if BUGS[name] != CRASH])
def test_a_planted_bug_is_found_and_its_trace_replays(name):
    assert_found(name)


@pytest.mark.parametrize("name", [name for name in BUGS if BUGS[name] == CRASH])
def test_a_planted_bug_in_the_recovery_is_found_and_its_trace_replays(name):
    assert_found(name)


@pytest.mark.parametrize("holds", [False, True])
def test_engines_with_the_same_key_respond_alike(monkeypatch, holds):
    """Every known way to reach an engine state gives the same responses as the first one."""
    run, ways = engines.EngineStates.run, []

    def record(states, node, inputs):
        outcome = run(states, node, inputs)
        ways.append((states, inputs, outcome.state))
        return outcome

    monkeypatch.setattr(engines.EngineStates, "run", record)
    explore(SequentialWorld(Case(2, 4, evictions=True, mortal=1, holds=holds)))
    for states, inputs, state in ways:
        for given, expected in state.outcomes.items():
            found = run(states, state.node, (*inputs, given))
            assert (found.state, repr(found[1:])) == (expected.state, repr(expected[1:]))
