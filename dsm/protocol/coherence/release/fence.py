"""The fence: orders the releases and acquires of one node across all its `release` regions.

The protocol treats all workers of a node as one writer.  So a release covers the whole node in a single
*round*, which closes the interval that contains the writes of all workers.  Rounds and acquires never
overlap, and run in order of arrival.  Releases that arrive during a round share the next one, because only
the next round is sure to include their writes.

`Fence` also keeps the node's vector time and its log of write notices.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from dsm.base.types import RegionInfo
from dsm.protocol.coherence.base import EngineBase
from dsm.protocol.coherence.messages import Acquired, Released, Runs
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.release.eviction import ReleaseEvictions
from dsm.protocol.coherence.release.home_table import Phase
from dsm.protocol.coherence.release.intervals import Interval, Log
from dsm.protocol.coherence.release.region import ReleaseRegion
from dsm.protocol.coherence.release.runs import NONE, Pages, union
from dsm.protocol.vector_time import Time, at, join

#: The number of a ticket that no call is waiting for.
_INTERNAL = -1


class Ticket(NamedTuple):
    """One requested release or acquire."""

    number: int
    #: The time up to which an acquire must make all writes visible; None for a release.
    time: Time | None


class Fence:
    """Orders one node's releases and acquires.

    Parameters
    ----------
    engine
        The node's engine.
    """

    def __init__(self, engine: EngineBase) -> None:
        self._engine = engine
        self.log = Log()
        #: The node's vector time: the intervals of all nodes whose writes this node's workers can see.
        self.time: Time = ()
        self.regions: dict[int, ReleaseRegion] = {}
        #: Numbers of the regions that have distrusted copies.
        self._distrusting: set[int] = set()
        self._queue: deque[Ticket] = deque()
        #: The tickets that the current round or acquire will complete.
        self._current: list[Ticket] = []
        self._target: Time = ()
        self._is_advancing = False
        #: ``backup_batch(then)`` saves the dirty pages of replicated `sequential` and `bounded` regions.
        self.backup_batch: Callable[[Callable[[], None]], None] | None = None
        self._is_saving = False
        self._phase = Phase.RUNNING
        self.evictions = ReleaseEvictions()
        self._batch_bytes: int | None = None
        #: For the race check: the numbers of the regions that use the update protocol.
        self.checked: set[int] = set()
        #: For the race check: the region and pages of each addition that this node has yet to release.
        self.additions: dict[object, tuple[int, Pages]] = {}
        #: For the race check: whether the open interval has recorded changes, and unacknowledged ones.
        self.has_changes = self._awaits_checkers = False
        #: For the race check: everything that happened before the additions that this node has served.
        self.adders_time: Time = ()

    def limit_diffs(self, nbytes: int) -> None:
        """Flush at most `nbytes` of a region's pages at a time.  The limit can only decrease."""
        self._batch_bytes = min(nbytes, self._batch_bytes or nbytes)
        for region in self.regions.values():
            region.limit_diffs(nbytes)

    def pause_rounds(self, is_paused: bool) -> None:
        """Hold back or resume the later batches of a round, so that their receivers can make room."""
        for region in self.regions.values():
            region.is_paused = is_paused
            region.continue_round()
        self.advance()

    def add_region(self, info: RegionInfo) -> ReleaseRegion:
        """Create a region.  It takes part in any running home recovery."""
        region = ReleaseRegion(self._engine, info, self.advance, self.evictions)
        self.regions[info.region] = region
        if self._batch_bytes is not None:
            region.limit_diffs(self._batch_bytes)
        if region.replica:
            region.placement.phase, region.is_active = self._phase, True
        return region

    def drop_region(self, number: int) -> None:
        """Forget a region, if it uses release consistency."""
        region = self.regions.pop(number, None)
        for numbers in (self._engine.active, self._distrusting, self.checked):
            numbers.discard(number)
        self.evictions.drop_region(number)
        if region and region.replica:
            region.replica.is_dropped = True

    def enter(self, phase: Phase) -> None:
        """Move all replicated regions to a phase of home recovery."""
        self._phase = phase
        for region in self.regions.values():
            if region.replica:
                region.placement.phase, region.is_active = phase, True

    def distrust_copies(self) -> None:
        """Drop all copies of replicated pages, because a node has died (ordering rule 35)."""
        for region in self.regions.values():
            if region.replica:
                region.acquirer.distrusted = sparse.nonzero(region.table.states)
                self._distrusting.add(region.number)
        self._queue.append(Ticket(_INTERNAL, ()))
        self._run()

    def count_synchronization(self) -> None:
        """Advance `EngineBase.sync_count`, because workers have synchronized without a call."""
        count = self._engine.sync_count
        count[0] = (count[0] + 1) & 0xFFFFFFFF

    def note_changes(self) -> None:
        """Make the next round close an interval even without write notices, to order its changes."""
        self.has_changes = True

    def note_additions(self, region: int, pages: Pages) -> Callable[[], None]:
        """List pages in `additions` until the returned function is called."""
        key = object()
        self.additions[key] = region, pages
        return partial(self.additions.__delitem__, key)

    def note_adder(self, time: Time) -> None:
        """Record the vector time of a node that asks this one to add values."""
        self.adders_time = join(self.adders_time, time)

    def await_checkers(self, is_waiting: bool) -> None:
        """Keep rounds from ending while recorded changes are in flight, or let them continue."""
        self._awaits_checkers = is_waiting
        if not is_waiting:
            self.advance()

    def orders(self, region: int) -> bool:
        """Return whether vector times order the writes to a region."""
        return region in self.regions or region in self.checked

    @property
    def needs_times(self) -> bool:
        """True if vector times order the writes to any region."""
        return bool(self.regions or self.checked)

    @property
    def is_idle(self) -> bool:
        """True while no release or acquire is waiting or in progress."""
        return not self._queue and not self._current

    def release(self, ticket: int, now: int) -> None:
        """Send the writes of this node to the homes of their pages; ends with `Released`."""
        self._engine.now = now
        self._queue.append(Ticket(ticket, None))
        self._run()

    def acquire(self, ticket: int, time: Time, now: int) -> None:
        """Invalidate all copies that are stale at `time`; ends with `Acquired`.

        Before calling this, add the notices up to `time` to the log, except those that the sender has already
        discarded.
        """
        self._engine.now = now
        self._queue.append(Ticket(ticket, time))
        self._run()

    def advance(self) -> None:
        """Continue if the round or acquire in progress is complete.  Then continue the evictions."""
        if self._current:
            self._run()
        if self.evictions:
            self.evictions.advance()

    def active(self) -> list[ReleaseRegion]:
        """Return the regions that take part in the next round."""
        return [self.regions[number] for number in sorted(self._engine.active) if number in self.regions]

    def _run(self) -> None:
        if self._is_advancing:
            return
        self._is_advancing = True
        try:
            while True:
                if self._current:
                    if self._must_wait():
                        return
                    self._finish()
                if not self._queue:
                    return
                self._begin()
        finally:
            self._is_advancing = False

    def _must_wait(self) -> bool:
        if self._is_saving or (self._awaits_checkers and self._current[0].time is None):
            return True
        regions = self.regions
        return any(regions[number].is_busy for number in self._engine.active if number in regions)

    def _begin(self) -> None:
        """Start the first ticket in the queue, together with those of the same kind directly behind it."""
        queue = self._queue
        is_release = queue[0].time is None
        while queue and (queue[0].time is None) == is_release:
            self._current.append(queue.popleft())
        if is_release:
            for region in self.active():
                region.begin_round()
            if self.backup_batch:  # ordering rule 36
                self._is_saving = True
                self.backup_batch(self._saved)
            return
        self._target = ()
        for ticket in self._current:
            assert ticket.time is not None
            self._target = join(self._target, ticket.time)
        if not self.log.is_complete(self.time, self._target):  # ordering rule 14
            for region in self.regions.values():
                region.acquirer.invalidate(None)
            self.log.skip(self._target)
            return
        intervals = self.log.since(self.time, self._target)
        named = {number for each in intervals for number in each.pages if number in self.regions}
        for number in sorted(named | self._distrusting):
            region = self.regions[number]
            runs = union(each.pages.get(number, NONE) for each in intervals)
            if len(runs) or region.acquirer.distrusted is not None:
                region.acquirer.invalidate(runs)
            if region.acquirer.distrusted is None:
                self._distrusting.discard(number)

    def _saved(self) -> None:
        self._is_saving = False
        self.advance()

    def _finish(self) -> None:
        current, self._current = self._current, []
        effects = self._engine.effects
        if current[0].time is None:
            regions = self.active()
            self._close_interval({it.number: it.end_round() for it in regions})
            # A new set, because iterating over a set takes as long as at its largest.
            self._engine.active = {it.number for it in regions if it.is_active}
            effects += [
                Released(ticket.number, self.time) for ticket in current if ticket.number != _INTERNAL
            ]
        else:
            self.time = join(self.time, self._target)
            effects += [Acquired(ticket.number) for ticket in current if ticket.number != _INTERNAL]

    def _close_interval(self, changed: dict[int, Runs]) -> None:
        pages = {number: runs for number, runs in changed.items() if len(runs)}
        if pages or self.has_changes:
            self.has_changes = False
            node = self._engine.node
            number = at(self.time, node) + 1
            self.log.learn([Interval(node, number, pages)])
            self.time = join(self.time, (0,) * node + (number,))
