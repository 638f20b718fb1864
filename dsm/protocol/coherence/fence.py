"""The fence: the steps of a node's memory releases and acquires that only Python performs.

The update protocol sends the changes to `release` regions first.  The fence then saves the dirty pages of
`sequential` and `bounded` regions with replicas.  For the race check, it also keeps the node's vector time.

A release covers the whole node, and closes the *interval* that contains the writes of all its workers.
Releases and acquires run in order of arrival, and never overlap.  Releases that arrive during one share the
next, because only that is sure to include their writes.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from dsm.protocol.coherence.base import EngineBase
from dsm.protocol.coherence.messages import Acquired, Released
from dsm.protocol.coherence.runs import Pages
from dsm.protocol.vector_time import Time, at, join


class Ticket(NamedTuple):
    """One requested release or acquire."""

    number: int
    #: The time to acquire; None for a release.
    time: Time | None


class Fence:
    """Orders the releases and acquires of one node."""

    def __init__(self, engine: EngineBase) -> None:
        self._engine = engine
        #: The node's vector time: the intervals of all nodes that happened before its next access.
        self.time: Time = ()
        self._queue: deque[Ticket] = deque()
        #: The releases in progress.
        self._current: list[Ticket] = []
        self._is_advancing = False
        #: Set while any region has replicas: ``backup_batch(then)`` makes a backup batch.
        self.backup_batch: Callable[[Callable[[], None]], None] | None = None
        self._is_saving = False
        #: The numbers of the `release` regions that are checked for races.
        self.checked: set[int] = set()
        #: The region and pages of each checked addition that this node has yet to release.
        self.additions: dict[object, tuple[int, Pages]] = {}
        #: True if the open interval has recorded changes.
        self._has_changes = False
        #: True until the checkers have acknowledged all recorded changes.
        self._awaits_checkers = False
        #: Everything that happened before the additions that this node has served.
        self.adders_time: Time = ()

    def count_synchronization(self) -> None:
        """Advance `EngineBase.sync_count`, because workers have synchronized without a call."""
        count = self._engine.sync_count
        count[0] = (count[0] + 1) & 0xFFFFFFFF

    # -- the race check ------------------------------------------------------------------------------------

    def note_changes(self) -> None:
        """Make the next release close an interval."""
        self._has_changes = True

    def note_additions(self, region: int, pages: Pages) -> Callable[[], None]:
        """List pages in `additions` until the returned function is called."""
        key = object()
        self.additions[key] = region, pages
        return partial(self.additions.__delitem__, key)

    def note_adder(self, time: Time) -> None:
        """Record the vector time of a node that asks this one to add values."""
        self.adders_time = join(self.adders_time, time)

    def await_checkers(self, is_waiting: bool) -> None:
        """Keep releases from ending while recorded changes are in flight, or let them continue."""
        self._awaits_checkers = is_waiting
        self._advance()

    # -- releases and acquires -----------------------------------------------------------------------------

    @property
    def is_idle(self) -> bool:
        """True while no release or acquire is waiting or in progress."""
        return not self._queue and not self._current

    def release(self, ticket: int, now: int) -> None:
        """Make a backup batch and close the open interval; ends with `Released`."""
        self._engine.now = now
        self._queue.append(Ticket(ticket, None))
        self._advance()

    def acquire(self, ticket: int, time: Time, now: int) -> None:
        """Advance the node's time after the earlier releases; ends with `Acquired`."""
        self._engine.now = now
        self._queue.append(Ticket(ticket, time))
        self._advance()

    def _advance(self) -> None:
        if self._is_advancing:
            return
        self._is_advancing = True
        try:
            while not self.is_idle:
                if not self._current:
                    self._begin()
                elif self._is_saving or self._awaits_checkers:
                    return
                else:
                    self._finish()
        finally:
            self._is_advancing = False

    def _begin(self) -> None:
        """Perform the first acquire in the queue, or start the releases before it."""
        queue = self._queue
        if (target := queue[0].time) is not None:
            self.time = join(self.time, target)
            self._engine.effects.append(Acquired(queue.popleft().number))
            return
        while queue and queue[0].time is None:
            self._current.append(queue.popleft())
        if self.backup_batch:  # ordering rule 27
            self._is_saving = True
            self.backup_batch(self._saved)

    def _saved(self) -> None:
        self._is_saving = False
        self._advance()

    def _finish(self) -> None:
        if self._has_changes:
            self._has_changes, node = False, self._engine.node
            self.time = join(self.time, (0,) * node + (at(self.time, node) + 1,))
        self._engine.effects += [Released(ticket.number, self.time) for ticket in self._current]
        self._current = []
