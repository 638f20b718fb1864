"""The search, on worlds that are plain graphs."""

from typing import NamedTuple

import pytest

from simulator.exploration.search import Counterexample, SearchTooLarge, explore, replay
from simulator.world import Violation


class Walk(NamedTuple):
    """A position in a graph of letters.  "x" breaks an invariant, "!" cannot be entered, and "z" is idle."""

    edges: dict[str, str]
    at: str = "a"

    def actions(self):
        return list(self.edges.get(self.at, ""))

    def after(self, action):
        if action == "!":
            raise KeyError(action)
        return Walk(self.edges, action)

    def key(self):
        return self.at

    def check(self):
        if self.at == "x":
            raise Violation("x is forbidden")

    def is_idle(self):
        return self.at == "z"


def counterexample(world):
    with pytest.raises(Counterexample) as caught:
        explore(world)
    return caught.value


def test_each_state_counts_once():
    assert explore(Walk({"a": "bc", "b": "az", "c": "bz"})) == 4


def test_the_trace_is_the_shortest_one():
    found = counterexample(Walk({"a": "bd", "b": "c", "c": "x", "d": "x"}))
    assert str(found) == "x is forbidden\nafter 2 steps:\n   1. d\n   2. x"


def test_the_start_is_checked():
    assert counterexample(Walk({}, "x")).trace == ()


def test_an_exception_in_an_action_is_a_violation():
    found = counterexample(Walk({"a": "b", "b": "!"}))
    assert (found.reason, found.trace) == ("KeyError: '!'", ("b", "!"))


@pytest.mark.parametrize("trap", [{}, {"c": "d", "d": "c"}], ids=["deadlock", "cycle"])
def test_a_state_that_cannot_become_idle_is_a_violation(trap):
    assert counterexample(Walk({"a": "b", "b": "cz", **trap})).trace == ("b", "c")


def test_an_incomplete_search_does_not_pass():
    with pytest.raises(SearchTooLarge, match="more than 2 states"):
        explore(Walk({"a": "b", "b": "z"}), max_states=2)


def test_a_trace_can_be_replayed():
    world = Walk({"a": "b", "b": "xz"})
    assert replay(world, "bz").at == "z"
    with pytest.raises(Counterexample, match="x is forbidden"):
        replay(world, "bx")
    with pytest.raises(ValueError, match="cannot replay step 2"):
        replay(world, "ba")
