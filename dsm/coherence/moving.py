"""Keeps read-ahead inside a short run that moves on with each step, such as the pivot row of a matrix.

Such faults look like a slow scan or stride.  But the rows ahead are still being written, so each copy that is
fetched for a later step is lost again, and costs its writer a fault.
"""

from __future__ import annotations

from dsm.coherence.streams import Proposal

#: A run counts as moving after this many moves.  A stream is found sooner, and ends the faults if it works.
_FEWEST_MOVES = 6
#: After this many moves, streams get another chance.
_MOST_MOVES = 256
#: A move takes at most this many synchronization calls, and covers at most this many pages.
_LONGEST_WAIT, _LONGEST_MOVE = 8, 64
#: A row that is not a whole number of pages can have this many more pages than its shortest move.
_SLACK = 2
#: A window is this many times as long as the distance covered.
_GROWTH = 4


class MovingRun:
    """Follows the first read fault of each step, for one node and one region."""

    __slots__ = ("_calls", "_first", "_moves", "_shortest")

    def __init__(self) -> None:
        #: The latest step's first fault, and how often its worker had synchronized before it.
        self._first = self._calls = 0
        #: The number of consecutive moves in one direction, and the shortest; negative if they descend.
        self._moves = self._shortest = 0

    def fault(self, page: int, calls: int, is_requested: bool) -> Proposal | None:
        """Record a read fault, and return the runs to fetch; None if it is not in a moving run."""
        if calls > self._calls and not is_requested:
            self._move(page, calls)
        covered, length = page - self._first, abs(self._shortest)
        if self._moves < _FEWEST_MOVES or calls < self._calls or not 0 <= covered < length + _SLACK:
            return None
        count = min(_GROWTH * covered, length - covered - 1)
        return [(page + 1, count, -1)] if count > 0 and not is_requested else ()

    def _move(self, page: int, calls: int) -> None:
        move = page - self._first
        is_near = 0 < abs(move) <= _LONGEST_MOVE and calls - self._calls <= _LONGEST_WAIT
        if is_near and move * self._shortest >= 0 and self._moves < _MOST_MOVES:
            self._moves += 1
            self._shortest = min(move, self._shortest or move, key=abs)
        else:
            self._moves = self._shortest = 0
        self._first, self._calls = page, calls
