"""The wait queue on which every synchronization object is built.

A queue contains the threads that are waiting for one object, and decides which of them is next.  It also
removes cancelled calls, and the threads of workers and nodes that departed.

A queue consists of lines, and each line is served first come, first served.  Most objects have a single line.
A *fair* queue (locks, and the writers of a readers-writer lock) has one line for each node, in the order in
which the nodes began to wait.  A released lock goes to the next waiter on the *same* node, because the pages
that it protects are there, but at most `LOCAL_HANDOVERS` times in a row while other nodes are waiting.  Then
the line of that node moves to the end, and the first line is served.  In a cluster of n nodes, the first
thread of a line is overtaken by at most ``(n - 1) * (LOCAL_HANDOVERS + 1)`` other threads.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator

import msgspec

#: Identifies a thread on its node: number of the worker, and token of the thread.
type Owner = tuple[int, int]

#: Maximum number of handovers in a row within one node while other nodes are waiting.
LOCAL_HANDOVERS = 16
#: Means "no node" where a node's number is expected.
NO_NODE = -1


class Party(msgspec.Struct, frozen=True):
    """A thread that holds or is waiting for an object, for status reports and error messages."""

    node: int
    worker: int
    token: int
    #: When the thread began to wait or acquired the object, by the driver's clock.
    since_ns: int


class Departure(msgspec.Struct, frozen=True, gc=False):
    """A worker that died or left, or a node that died with all its workers."""

    node: int
    #: None for every worker of the node.
    worker: int | None
    #: False if the worker closed its connection to the node or reached the end of its program.
    died: bool
    #: The result of calls that end because of the departure, encoded by `dsm.protocol.wire.calls.cause_word`.
    cause: int
    #: Time in nanoseconds.
    now: int

    def includes(self, node: int, worker: int) -> bool:
        """Whether a worker is among those that departed."""
        return node == self.node and self.worker in (None, worker)


class Waiter(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=True):
    """A thread that is waiting for the reply to a call."""

    node: int
    #: Identifies the call among the calls from its node.
    ticket: int
    owner: Owner
    since: int

    def party(self) -> Party:
        """Describe the thread."""
        return Party(self.node, *self.owner, self.since)


class WaitQueue[W: Waiter]:
    """Threads that are waiting for one object.

    Parameters
    ----------
    fair
        True if nodes take turns.  Otherwise, the queue is served strictly in order of arrival.
    """

    __slots__ = ("_fair", "_handovers", "_lines")

    def __init__(self, fair: bool = False) -> None:
        self._fair = fair
        #: Waiters by node (or all under key 0), starting with the next line.  No line is empty.
        self._lines: dict[int, deque[W]] = {}
        #: Number of handovers within the current node since the lock arrived there.
        self._handovers = 0

    def __bool__(self) -> bool:
        return bool(self._lines)

    def __len__(self) -> int:
        return sum(map(len, self._lines.values()))

    def __iter__(self) -> Iterator[W]:
        """Iterate over the waiters line by line, starting with the line that is served next."""
        return (waiter for line in self._lines.values() for waiter in line)

    @property
    def first(self) -> W | None:
        """The waiter at the head of the next line; None if the queue is empty."""
        return next(iter(self), None)

    def add(self, waiter: W) -> None:
        """Append a waiter to its line."""
        key = waiter.node if self._fair else 0
        line = self._lines.get(key)
        if line is None:
            self._lines[key] = deque((waiter,))
        else:
            line.append(waiter)

    def pop(self, last_node: int = NO_NODE) -> W:
        """Remove and return the waiter whose turn it is; the queue must not be empty.

        `last_node` is the node whose thread last had the lock.  A fair queue prefers waiters on that node.
        """
        lines = self._lines
        key, line = last_node, lines.get(last_node)
        if line is not None and (self._handovers < LOCAL_HANDOVERS or len(lines) == 1):
            self._handovers += 1
        else:
            if line is not None:
                # This node has used up its handovers: move its line behind all others.
                lines[key] = lines.pop(key)
            key, line = next(iter(lines.items()))
            self._handovers = 0
        waiter = line.popleft()
        if not line:
            del lines[key]
        return waiter

    def clear(self) -> list[W]:
        """Remove and return all waiters."""
        waiters = list(self)
        self._lines = {}
        return waiters

    def remove(self, node: int, ticket: int) -> W | None:
        """Remove and return the waiter of a call; None if the call is not waiting here."""
        removed = self._remove(node, lambda waiter: waiter.ticket == ticket and waiter.node == node)
        return removed[0] if removed else None

    def remove_departed(self, departure: Departure) -> list[W]:
        """Remove and return the threads of workers that departed."""
        return self._remove(departure.node, lambda waiter: departure.includes(waiter.node, waiter.owner[0]))

    def _remove(self, node: int, matches: Callable[[W], bool]) -> list[W]:
        key = node if self._fair else 0
        line = self._lines.get(key, ())
        removed = [waiter for waiter in line if matches(waiter)]
        if removed:
            left = deque(waiter for waiter in line if not matches(waiter))
            if left:
                self._lines[key] = left
            else:
                del self._lines[key]
        return removed

    def save(self) -> tuple[int, list[W]]:
        """Return the arguments for `restore`."""
        return self._handovers, list(self) if self._lines else []

    def restore(self, handovers: int, waiters: list[W]) -> None:
        """Make the queue equal to a saved one."""
        self._handovers, self._lines = handovers, {}
        for waiter in waiters:
            self.add(waiter)

    # -- turns of nodes (fair queues) --------------------------------------------------------------------

    def reset_handovers(self) -> None:
        """Reset the handover count after a thread has taken the lock while it was free."""
        self._handovers = 0

    def has_other_nodes(self, node: int) -> bool:
        """Whether a thread on any node other than `node` is waiting."""
        return len(self._lines) > (node in self._lines)

    def remove_node(self, node: int) -> None:
        """Remove all waiters of a node."""
        self._lines.pop(node, None)


def parties(waiters: Iterable[Waiter]) -> tuple[Party, ...]:
    """Describe each waiter, in the given order."""
    return tuple(waiter.party() for waiter in waiters)
