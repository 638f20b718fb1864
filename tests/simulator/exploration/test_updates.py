"""No interleaving of a small case breaks the update protocol, and the search finds planted bugs."""

import pytest

from helpers.matrix import EVERYTHING
from simulator.exploration.search import Counterexample, explore, replay
from simulator.exploration.updates import Case, world_of
from simulator.mutants.updates import mutant as MUTANTS
from simulator.updates.program import Program, Step
from simulator.world import Violation

RELEASE, BARRIER, WAIT, EVICT, READ_AHEAD = map(Step, ("release", "barrier", "wait", "evict", "read_ahead"))


def store(offset, value):
    return Step("store", offset=offset, value=value)


def load(offset, value):
    return Step("load", offset=offset, value=value)


def signal(node):
    return Step("signal", count=node)


def program(*threads, directory=0, **options):
    """Return a program on one page.  Each node has a list of steps, or a tuple with one for each thread."""
    by_node = {node: list(it) if isinstance(it, tuple) else [it] for node, it in enumerate(threads)}
    parties = tuple(node for node, (first, *_) in by_node.items() if BARRIER in first)
    return Program(by_node, parties, members=(directory,), **options)


def rounds(*threads, **options):
    """Like `program`, but the barrier counts its rounds."""
    return program(*threads, is_warm=True, **options)


def subscribed(*, writers, readers=()):
    """Return a prologue after which these nodes have the page.  The first writer owns it."""
    return (*((it, store(9, 1)) for it in writers), *((it, load(9, 1)) for it in readers))


CASES = {
    "two writers": Case(program([store(0, 1), BARRIER, load(1, 2)], [store(1, 2), BARRIER, load(0, 1)])),
    "two racing writers": Case(
        program([store(0, 1), RELEASE], [store(0, 2), RELEASE], [], has_races=True),
        subscribed(writers=(0, 1), readers=(2,)),
    ),
    "a join during a release": Case(
        program([], [store(0, 1), signal(2)], [READ_AHEAD, WAIT, load(0, 1)]), subscribed(writers=(0, 1))
    ),
    "a join during two releases": Case(
        program([WAIT, store(0, 2), RELEASE], [store(0, 1), signal(0)], [READ_AHEAD], directory=2),
        subscribed(writers=(0, 1)),
    ),
    "a join during an undone store": Case(
        program([store(0, 1), store(0, 0), RELEASE], [], [load(1, 0)]), subscribed(writers=(0, 1))
    ),
    "a join of a large private page": Case(
        program([store(0, 1), store(1, 2), signal(1)], [READ_AHEAD, WAIT, load(1, 2)], page_size=32768),
        subscribed(writers=(0,)),
    ),
    "a join during a race": Case(
        program([store(0, 1), RELEASE], [store(0, 2), RELEASE], [READ_AHEAD], has_races=True),
        subscribed(writers=(1, 0)),
    ),
    "a join during a race of two later authors": Case(
        program([store(0, 1), RELEASE], [store(0, 2), RELEASE], [READ_AHEAD], has_races=True),
        (*subscribed(writers=(1, 0)), (0, store(8, 1)), (0, RELEASE)),
    ),
    "the owner leaves during a join": Case(program([READ_AHEAD], [EVICT], []), subscribed(writers=(1, 2))),
    "a writer leaves": Case(
        program([WAIT, load(1, 2)], ([EVICT], [store(1, 2), signal(0)])),
        subscribed(writers=(0, 1)),
    ),
    "a writer leaves before a join": Case(
        program([], [], ([store(0, 1), EVICT], [RELEASE]), [READ_AHEAD]), subscribed(writers=(1, 2))
    ),
    "a node leaves and returns": Case(
        program([], ([store(0, 1), RELEASE], [WAIT, store(0, 2), RELEASE]), [EVICT, signal(1), READ_AHEAD]),
        subscribed(writers=(1,), readers=(2,)),
    ),
    "two nodes touch a page with a home": Case(
        program([store(0, 1), signal(1)], [store(1, 2), WAIT, load(0, 1), RELEASE], home="cyclic")
    ),
    "counted rounds": Case(
        rounds([store(0, 1), BARRIER, load(1, 2), BARRIER], [store(1, 2), BARRIER, store(0, 3), BARRIER]),
        subscribed(writers=(0, 1)),
    ),
    "a counted round overtakes an update": Case(
        rounds([], [store(0, 1), BARRIER], [BARRIER, load(0, 1)]), subscribed(writers=(1,), readers=(2,))
    ),
    "a join during a counted round": Case(
        rounds([], [store(0, 1), BARRIER], [READ_AHEAD, BARRIER, load(0, 1)], directory=1),
        subscribed(writers=(1,)),
    ),
    "a signal overtakes a counted round": Case(
        rounds([WAIT, signal(2)], ([BARRIER], [store(0, 1), signal(0)]), [WAIT, load(0, 1), BARRIER]),
        subscribed(writers=(1,), readers=(2,)),
    ),
    "a counted round of two nodes is closed": Case(
        rounds([BARRIER, load(0, 1)], [store(0, 1), BARRIER]),
        subscribed(writers=(1,), readers=(0,)),
        closers=(0, 1),
    ),
    "the owner crashes during a join": Case(
        program([READ_AHEAD], [], []), subscribed(writers=(1,), readers=(2,)), mortal=1
    ),
    "a writer crashes during a release": Case(
        program([store(0, 1), signal(2)], [], [WAIT, load(0, 1)]), subscribed(writers=(0, 1)), mortal=1
    ),
    "the directory crashes during a join": Case(
        program([store(0, 1), RELEASE], [], [READ_AHEAD], directory=1), subscribed(writers=(2,)), mortal=1
    ),
}
CASES["a sender crashes in a counted round"] = CASES["a counted round overtakes an update"]._replace(mortal=1)
#: The recall gives this case 670,000 states, so only `make matrix` completes it.
CLOSED_ROUND = CASES["a counted round overtakes an update"]._replace(closers=(2,))
if EVERYTHING:
    CASES["a counted round of three nodes is closed"] = CLOSED_ROUND
#: Each mutant, and a case in which it shows.  The others need larger cases, or a manager that is busy.
BUGS = {
    "markers-not-awaited": "a join during a release",
    "early-change-dropped": "a join during a release",
    "frame-sent-instead-of-twin": "a join during an undone store",
    "sent-before-revocation": "a join of a large private page",
    "departure-overtakes-join": "the owner leaves during a join",
    "joining-node-becomes-owner": "the owner crashes during a join",
    "left-with-twin": "a writer leaves",
    "left-while-mapped": "a writer leaves",
    "left-before-acknowledgement": "a writer leaves before a join",
    "early-change-acknowledged": "a join during two releases",
    "owners-change-repeated": "a node leaves and returns",
    "owners-later-change-dropped": "a join during a counted round",
    "never-behind": "a counted round overtakes an update",
    "counted-update-unconfirmed": "a signal overtakes a counted round",
    "closing-not-reported": "a counted round of two nodes is closed",
    "cancelled-round-not-drained": "a counted round of three nodes is closed",
    "dead-sender-ignored": "a sender crashes in a counted round",
    "racing-changes-unordered": "two racing writers",
    "timestamps-not-sent": "a join during a race of two later authors",
}


@pytest.mark.parametrize("name", CASES)
def test_no_interleaving_misses_a_store_or_gets_stuck(name):
    with world_of(CASES[name]) as world:
        assert explore(world) > 50


@pytest.mark.parametrize("name", BUGS)
def test_a_planted_bug_is_found_and_its_trace_replays(name):
    case = CASES.get(BUGS[name], CLOSED_ROUND)
    with MUTANTS[name].active():
        with world_of(case) as world, pytest.raises(Counterexample) as found:
            explore(world)
        with world_of(case) as world, pytest.raises(Counterexample) as replayed:
            replay(world, found.value.trace)
    assert isinstance(found.value.__cause__, Violation), "the mutant itself has failed"
    assert replayed.value.trace == found.value.trace
