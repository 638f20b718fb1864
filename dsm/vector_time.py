"""Vector times, which record how many intervals of each node happened before an event.

This module compares and joins vector times, and keeps the times of synchronization objects.  The coherence
protocol counts the intervals.  Synchronization only passes the times from one thread to the next.
"""

from __future__ import annotations

import itertools
from typing import TypeAlias

#: The element at index n is the number of intervals of node n.  Missing elements count as 0.
Time: TypeAlias = tuple[int, ...]


def join(a: Time, b: Time) -> Time:
    """Return the earliest time that includes everything that happened before `a` or `b`."""
    return tuple(itertools.starmap(max, itertools.zip_longest(a, b, fillvalue=0)))


def covers(a: Time, b: Time) -> bool:
    """Return whether everything that happened before `b` also happened before `a`."""
    return len(a) >= len(b) and all(x >= y for x, y in zip(a, b, strict=False))


def at(time: Time, node: int) -> int:
    """Return how many of a node's intervals happened before `time`."""
    return time[node] if node < len(time) else 0


class ObjectTimes:
    """The vector time of each synchronization object whose home is this node.

    A release operation joins its node's time into the object's time.  The reply to an acquire operation
    contains the object's time.
    """

    __slots__ = ("_for_all", "_times")

    def __init__(self) -> None:
        self._times: dict[int, Time] = {}
        #: A vector time that is joined into the time of every object.
        self._for_all: Time = ()

    def join(self, object: int, time: Time) -> None:
        """Merge `time` into the vector time that later acquires of `object` receive."""
        before = self._times.get(object)
        if before is None:
            self._times[object] = time
        elif before != time:
            self._times[object] = join(before, time)

    def join_all(self, time: Time) -> None:
        """Merge `time` into the vector time that later acquires of any object receive."""
        if time:
            self._for_all = join(self._for_all, time)

    def of(self, object: int) -> Time:
        """Return the vector time that an acquire of `object` receives; it is empty if there is none yet."""
        time = self._times.get(object, ())
        return join(time, self._for_all) if self._for_all else time

    def save(self) -> tuple[dict[int, Time], Time]:
        """Return the arguments for `restore`."""
        return self._times, self._for_all

    def restore(self, times: dict[int, Time], for_all: Time) -> None:
        """Add saved times."""
        self._times |= times
        self._for_all = for_all
