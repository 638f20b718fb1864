"""The checker: compares each change with the last write to the same bytes.

A change belongs to its node's open interval.  An earlier write of another node happened before it only if the
change's vector time includes that write's interval.  Changes arrive in an order that respects happens-before.
So if any two writes to a byte are concurrent, two consecutive ones are, and the last write is enough.

No node waits for the result, so the checker collects batches in a backlog, and checks many together.
"""

from collections import defaultdict
from collections.abc import Callable, Collection
from typing import NamedTuple

from dsm.base.types import RegionInfo
from dsm.errors import WireError
from dsm.protocol.races.history import NodeChanges, WriteHistory
from dsm.protocol.races.recorder import BLOCK_BYTES, CHANGE, blocks_and_places
from dsm.protocol.vector_time import join
from dsm.protocol.wire.races import Author, ChangeBatch, Places

#: The backlog is full at either limit.
_BACKLOG_BATCHES, _BACKLOG_BYTES = 256, 8 << 20
#: It is also due whenever the highest interval passes a multiple of this.  Nodes that synchronize see that
#: in the same step, so they check in parallel instead of waiting for each other in turn.
_PERIOD_INTERVALS = 64
_END_OF_TIME = (1 << 63) - 1


class Conflict(NamedTuple):
    """The offsets of the first and last byte in which two authors race."""

    first: int
    last: int
    authors: tuple[Author, Author]


class Checker:
    """Checks this node's parts of all regions.  `dead` is the engine's set of dead nodes."""

    def __init__(self, new_history: Callable[[RegionInfo], WriteHistory], dead: Collection[int]) -> None:
        self._new_history = new_history
        self._dead = dead
        self._histories: dict[int, WriteHistory] = {}
        #: Node -> its sets of places, by number.
        self._places: defaultdict[int, dict[int, Places]] = defaultdict(dict)
        #: Region -> its description and its unchecked batches, in order of arrival.
        self.backlog: dict[int, tuple[RegionInfo, list[NodeChanges]]] = {}
        self._batches = self._bytes = 0
        #: The period of the highest interval that a batch has named, now and at the last check.
        self._period = self._checked_period = 0

    @property
    def is_due(self) -> bool:
        """True if it is time to `check` all regions in the backlog."""
        is_full = self._batches >= _BACKLOG_BATCHES or self._bytes >= _BACKLOG_BYTES
        return is_full or self._period > self._checked_period

    def drop_region(self, number: int) -> None:
        """Forget the checked writes to a region."""
        self._histories.pop(number, None)

    def receive(self, info: RegionInfo, node: int, batch: ChangeBatch) -> None:
        """Add the changes of a node to the backlog; raise `WireError` if they are malformed."""
        changes, time = batch.changes, batch.time
        is_whole = changes and len(changes) % CHANGE.itemsize == 0
        if not is_whole or max(blocks_and_places(changes)[0]) * BLOCK_BYTES >= info.size:
            raise WireError(f"malformed changes of region {info.region}")
        self._period = max(self._period, max(time, default=0) // _PERIOD_INTERVALS)
        for dead in self._dead:  # survivors may repeat the work that it never released
            time = join(time, (0,) * dead + (_END_OF_TIME,))
        self._places[node].update(batch.places)
        _, batches = self.backlog.setdefault(info.region, (info, []))
        batches.append(NodeChanges(node, time, batch.is_addition, changes))
        self._batches += 1
        self._bytes += len(changes)

    def check(self, number: int) -> list[Conflict]:
        """Remove a region from the backlog, and return the conflicts of its changes."""
        info, batches = self.backlog.pop(number)
        self._checked_period = self._period
        self._batches -= len(batches)
        self._bytes -= sum(len(batch.changes) for batch in batches)
        if number not in self._histories:
            self._histories[number] = self._new_history(info)
        found = self._histories[number].add(batches)[["block", "first", "last", "earlier", "later"]]
        spans: dict[tuple[tuple[int, int, int], ...], tuple[int, int]] = {}
        for block, first, last, *authors in found.tolist():
            first, last = block * BLOCK_BYTES + first, block * BLOCK_BYTES + last
            low, high = spans.get(tuple(authors), (first, last))
            spans[tuple(authors)] = min(low, first), max(high, last)
        return [Conflict(*span, (self._author(*a), self._author(*b))) for (a, b), span in spans.items()]

    def _author(self, places: int, node: int, is_addition: int) -> Author:
        return Author(node, self._places[node].get(places, ()), bool(is_addition))
