"""Keeps read-ahead inside a short run that moves on with each step, such as the pivot row of a matrix.

Such faults look like a slow scan or stride.  But other nodes are still writing the later rows, so they must
invalidate each prefetched copy before it is used.
"""

from __future__ import annotations

from collections import deque

from dsm.protocol.coherence.prefetch.strides import Proposal

#: A run counts as moving once this many of its moves have ended on a page that was prefetched and lost.
_FEWEST_LOSSES = 3
#: After this many moves, the count restarts, because the other nodes may have stopped writing.
_MOST_MOVES = 256
#: A move takes at most this many synchronization calls, and covers at most this many pages.
_LONGEST_WAIT, _LONGEST_MOVE = 8, 64
#: A row that is not page-aligned can span this many pages more than a typical move.
_SLACK = 2
#: A window is this many times as long as the distance covered.
_GROWTH = 4
#: Number of recent proposals in which to look for a lost page.
_PROPOSALS = 8
#: The length of a run is the lower median of this many moves, because some skip a row or begin inside one.
_RECENT_MOVES = 6
#: The run may have moved this many times unseen, while the engine served its faults.
_NEAR_MOVES = 3


class MovingRun:
    """Follows the first read fault of each step, for one node and one region."""

    __slots__ = ("_calls", "_first", "_losses", "_moves", "_next", "_recent", "requested")

    def __init__(self) -> None:
        #: The latest runs that read-ahead has requested for reading.  The caller appends them.
        self.requested: deque[Proposal] = deque(maxlen=_PROPOSALS)
        #: The latest step's first fault, and how often its worker had synchronized before it.
        self._first = self._calls = 0
        #: The number of consecutive moves in one direction.
        self._moves = 0
        #: The distances of the latest of these moves, in pages; negative if they descend.
        self._recent: deque[int] = deque(maxlen=_RECENT_MOVES)
        #: How many of these moves have ended on a page in `requested`.
        self._losses = 0
        #: The page after the run's latest fault or window.  Only a fault there opens a window.
        self._next = -1

    def fault(self, page: int, calls: int, is_requested: bool) -> Proposal | None:
        """Record a read fault, and return the runs to fetch; None if the fault is outside a moving run."""
        if calls > self._calls and not is_requested:
            self._move(page, calls)
        if self._losses < _FEWEST_LOSSES or calls < self._calls:
            return None
        covered, length = page - self._first, sorted(map(abs, self._recent))[(len(self._recent) - 1) // 2]
        if not 0 <= covered < length + _SLACK:
            return None
        if is_requested:
            return ()
        count = max(0, min(_GROWTH * covered, length - covered - 1)) if page == self._next else 0
        self._next = page + 1 + count
        return [(page + 1, count, -1)] if count else ()

    def is_near(self, page: int) -> bool:
        """Return whether a fault from an unknown step is probably in a moving run."""
        reach = _NEAR_MOVES * max(map(abs, self._recent), default=0) + _SLACK
        return self._losses >= _FEWEST_LOSSES and abs(page - self._first) < reach

    def _move(self, page: int, calls: int) -> None:
        move = page - self._first
        is_short = 0 < abs(move) <= _LONGEST_MOVE and calls - self._calls <= _LONGEST_WAIT
        if is_short and move * sum(self._recent) >= 0 and self._moves < _MOST_MOVES:
            self._moves += 1
            self._recent.append(move)
            if self._losses < _FEWEST_LOSSES:
                self._losses += any(0 <= page - run[0] < run[1] for runs in self.requested for run in runs)
        else:
            self._moves = self._losses = 0
            self._recent.clear()
        self._first, self._calls = page, calls
