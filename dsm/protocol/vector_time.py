"""Vector times, which record how many intervals of each node happened before an event.

This module compares and joins vector times, and keeps the times of synchronization objects.  The fence
counts the intervals, for the race check.  Synchronization only passes the times on.
"""

import functools
import itertools
import operator

#: The element at index n is the number of intervals of node n.  Missing elements count as 0.
type Time = tuple[int, ...]
#: Number of elements in each of the pieces that long times share.
_PIECE = 32


def join(a: Time, b: Time) -> Time:
    """Return the earliest time that includes everything that happened before `a` or `b`."""
    if not a or not b or a == b:
        return a or b
    if len(a) == len(b):
        return tuple(map(max, a, b))
    return (*map(max, a, b), *a[len(b) :], *b[len(a) :])


def covers(a: Time, b: Time) -> bool:
    """Return whether everything that happened before `b` also happened before `a`."""
    return a == b or (len(a) >= len(b) and all(map(operator.ge, a, b)))


def at(time: Time, node: int) -> int:
    """Return how many of a node's intervals happened before `time`."""
    return time[node] if node < len(time) else 0


@functools.lru_cache(maxsize=256)
def _shared(piece: Time) -> Time:
    """Return an equal piece that was seen recently, or else `piece` itself."""
    return piece


class PeerTimes:
    """A vector time for each other node.

    Nodes that synchronize have nearly equal times, so long times share their equal pieces.  Otherwise, the
    home of a barrier would keep a million numbers for a thousand nodes.
    """

    __slots__ = ("_pieces",)

    def __init__(self) -> None:
        self._pieces: dict[int, tuple[Time, ...]] = {}

    def of(self, node: int) -> Time:
        """Return a node's time; it is empty if there is none yet."""
        pieces = self._pieces.get(node, ((),))
        return pieces[0] if len(pieces) == 1 else tuple(itertools.chain.from_iterable(pieces))

    def join(self, node: int, time: Time) -> None:
        """Merge `time` into a node's time."""
        time = join(self.of(node), time)
        if len(time) <= 2 * _PIECE:
            self._pieces[node] = (time,)
        else:
            self._pieces[node] = tuple(_shared(time[i : i + _PIECE]) for i in range(0, len(time), _PIECE))

    def forget(self, node: int) -> None:
        """Drop a node's time."""
        self._pieces.pop(node, None)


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

    def forget(self, object: int) -> None:
        """Drop an object's time.  All objects inherit it, including the next one with the same name."""
        self.join_all(self._times.pop(object, ()))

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
