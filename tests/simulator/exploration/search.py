"""Visits every state that a small world can reach, and reports the shortest trace to a violation.

The search is breadth-first, and knows nothing about protocols.  It checks two kinds of properties:

* Safety: no action and no invariant raises an exception.
* Progress: from every state, some sequence of actions leads to an idle state.  This finds deadlocks, and
  cycles that have no exit.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable, Iterable, Sequence
from typing import Any, Protocol, Self

from simulator.world import Violation

#: Ends the search of a world that never stops growing, before it takes more than about a gigabyte.
MAX_STATES = 1_000_000


class ExplorableWorld(Protocol):
    """One state of a system.  An action is any value; a trace shows it with `str`."""

    def actions(self) -> Iterable[Any]:
        """Return everything that can happen next, always in the same order."""

    def after(self, action: Any) -> Self:
        """Return the state after an action, and leave this one unchanged.

        If a world cannot copy its parts, it can rebuild them by replaying their history.
        """

    def key(self) -> Hashable:
        """Return a value that is equal only for states with the same future.

        Leave out clocks and statistics.  Leaving out anything else can hide bugs.
        """

    def check(self) -> None:
        """Raise an exception if an invariant does not hold."""

    def is_idle(self) -> bool:
        """Return whether all work that has begun is complete."""


class Counterexample(Violation):
    """A violation, and the shortest sequence of actions that leads to it.  `replay` takes the `trace`."""

    def __init__(self, reason: str, trace: Sequence[Any]) -> None:
        steps = "".join(f"\n{number:4}. {action}" for number, action in enumerate(trace, 1))
        super().__init__(f"{reason}\nafter {len(trace)} steps:{steps}")
        self.reason = reason
        self.trace = tuple(trace)


class SearchTooLarge(Exception):
    """The search ended before it had seen all states, so it proves nothing."""


class _StateGraph:
    """The states found so far, numbered in the order of their distance from the start."""

    def __init__(self, start: Hashable) -> None:
        self.numbers = {start: 0}
        #: For each state, the states that lead to it.  The first one lies on a shortest path.
        self.sources: list[list[int]] = [[]]
        #: For each state, the action that leads to it from its first source.
        self._actions: list[Any] = [None]

    def add(self, source: int, action: Any, key: Hashable) -> bool:
        """Record a transition; return whether it leads to a new state."""
        number = self.numbers.setdefault(key, len(self.sources))
        if number < len(self.sources):
            self.sources[number].append(source)
            return False
        self.sources.append([source])
        self._actions.append(action)
        return True

    def trace(self, number: int) -> list[Any]:
        """Return the shortest sequence of actions from the start to a state."""
        actions = []
        while number:
            actions.append(self._actions[number])
            number = self.sources[number][0]
        return actions[::-1]

    def first_without_path(self, goals: list[int]) -> int | None:
        """Return the state nearest to the start from which none of `goals` can be reached."""
        reached, pending = set(goals), list(goals)
        while pending:
            found = set(self.sources[pending.pop()]) - reached
            reached |= found
            pending += found
        return next((number for number in range(len(self.sources)) if number not in reached), None)


def explore(start: ExplorableWorld, max_states: int = MAX_STATES) -> int:
    """Check all states that can be reached from `start`, and return their number.

    Raises
    ------
    Counterexample
        An action or an invariant has raised an exception, or a state can never become idle.
    SearchTooLarge
        The world has more than `max_states` states.
    """
    replay(start, ())
    graph, frontier, idle = _StateGraph(start.key()), deque([(0, start)]), []
    while frontier:
        number, world = frontier.popleft()
        if world.is_idle():
            idle.append(number)
        for action in world.actions():
            try:
                successor = world.after(action)
                if graph.add(number, action, successor.key()):
                    successor.check()
                    frontier.append((len(graph.sources) - 1, successor))
            except Exception as error:
                raise Counterexample(_reason(error), [*graph.trace(number), action]) from error
        if len(graph.sources) > max_states:
            raise SearchTooLarge(
                f"cannot explore the world: it has more than {max_states} states. Use a smaller case, or "
                "remove counters from its key"
            )
    if (stuck := graph.first_without_path(idle)) is not None:
        raise Counterexample("no sequence of actions completes the work that has begun", graph.trace(stuck))
    return len(graph.sources)


def replay(start: ExplorableWorld, trace: Sequence[Any]) -> ExplorableWorld:
    """Take the actions of a trace, and return the last state.

    Raises
    ------
    Counterexample
        An action or an invariant has raised an exception.
    ValueError
        An action of the trace is not possible in this world.
    """
    world = start
    for count in range(len(trace) + 1):
        if count and trace[count - 1] not in world.actions():
            raise ValueError(f"cannot replay step {count}: {trace[count - 1]} is not possible here")
        try:
            world = world.after(trace[count - 1]) if count else world
            world.check()
        except Exception as error:
            raise Counterexample(_reason(error), trace[:count]) from error
    return world


def _reason(error: Exception) -> str:
    return str(error) if isinstance(error, Violation) else f"{type(error).__name__}: {error}"
