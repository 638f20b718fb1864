"""The wait queue on which every synchronization object is built.

A queue contains the threads that are waiting for one object, in the order of their arrival.  It also removes
cancelled calls, and the threads of workers and nodes that departed.  ``records.c`` has the *fair* queues of
locks, in which nodes take turns.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import filterfalse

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
    """Threads that are waiting for one object."""

    def __init__(self) -> None:
        self._waiters: list[W] = []

    def __len__(self) -> int:
        return len(self._waiters)

    def __iter__(self) -> Iterator[W]:
        return iter(self._waiters)

    @property
    def first(self) -> W | None:
        """The waiter at the head; None if the queue is empty."""
        return next(iter(self), None)

    def add(self, waiter: W) -> None:
        """Queue a waiter."""
        self._waiters.append(waiter)

    def pop(self) -> W:
        """Remove and return the first waiter."""
        return self._waiters.pop(0)

    def remove_if(self, matches: Callable[[W], bool]) -> list[W]:
        """Remove and return the waiters that match."""
        removed = list(filter(matches, self._waiters))
        if removed:
            self._waiters = list(filterfalse(matches, self._waiters))
        return removed

    def clear(self) -> list[W]:
        """Remove and return all waiters."""
        return self.remove_if(lambda _: True)

    def remove(self, node: int, ticket: int) -> W | None:
        """Remove and return the waiter of a call; None if the call is not waiting here."""
        removed = self.remove_if(lambda waiter: waiter.ticket == ticket and waiter.node == node)
        return removed[0] if removed else None

    def remove_departed(self, departure: Departure) -> list[W]:
        """Remove and return the threads of workers that departed."""
        return self.remove_if(lambda waiter: departure.includes(waiter.node, waiter.owner[0]))

    def save(self) -> tuple[int, list[W]]:
        """Return the arguments for `restore`.  Only a fair queue counts handovers."""
        return 0, list(self)

    def restore(self, handovers: int, waiters: list[W]) -> None:
        """Make an empty queue equal to a saved one."""
        for waiter in waiters:
            self.add(waiter)


def parties(waiters: Iterable[Waiter]) -> tuple[Party, ...]:
    """Describe each waiter, in the given order."""
    return tuple(waiter.party() for waiter in waiters)
