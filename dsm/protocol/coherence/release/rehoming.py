"""Moves homes to this node at the request of a program, or of a node that is short of memory.

A single request fetches a page and makes this node its home.  The request is sent only while this node has no
diff in flight, so that no diff can reach the old home after the move.  If a worker of this node is writing to
a page at that moment, the page's home does not move.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from dsm.errors import Status
from dsm.protocol.coherence.messages import Wake
from dsm.protocol.coherence.page_table.states import State
from dsm.protocol.coherence.release.base import ReleaseBase
from dsm.protocol.coherence.release.writer import Writer

_MISSING = (int(State.INVALID), int(State.SHARED))


class RehomeRequest:
    """A worker's request to move the homes of a range of pages to this node."""

    __slots__ = ("age", "count", "page", "requests", "waiter", "write")

    def __init__(self, page: int, count: int, waiter: int, age: int, write: bool) -> None:
        self.page = page
        self.count = count
        self.waiter = waiter
        self.age = age
        #: False if the pages should arrive read-only, so that they need no twins.
        self.write = write
        #: Numbers of the unanswered requests; None until they are sent.
        self.requests: set[int] | None = None


class RehomeRequests:
    """The rehoming requests of one node's workers in one region.

    Parameters
    ----------
    region
        The region.
    writer
        The region's writer, which knows the diffs in flight.
    pulls
        Numbers of all unanswered requests for homes; the requester maintains the set.
    pull
        `ReleaseRequester.pull`, which requests homes.
    """

    __slots__ = ("_pull", "_pulls", "_writer", "active", "region")

    def __init__(
        self, region: ReleaseBase, writer: Writer, pulls: set[int], pull: Callable[[int, int, bool], None]
    ) -> None:
        self.region = region
        self._writer = writer
        self._pulls = pulls
        self._pull = pull
        self.active: list[RehomeRequest] = []

    def begin(self, page: int, count: int, waiter: int, write: bool = True) -> None:
        """Move the homes of a range of pages to this node.

        Ends with a `Wake` whose result is the number of pages in the range whose home is now this node.
        """
        self.active.append(RehomeRequest(page, count, waiter, self.region.engine.ages, write))
        self.advance()

    def advance(self) -> None:
        """Resume the rehoming requests that are waiting for a reply or for a diff to be acknowledged."""
        if self.region.placement.phase:
            return
        for each in list(self.active):
            if each.requests is None:
                if self._writer.flushes:
                    continue
                each.requests = self._send(each)
            each.requests.intersection_update(self._pulls)
            if not each.requests and each in self.active:
                self._end([each], Status.OK)

    def _send(self, each: RehomeRequest) -> set[int]:
        region = self.region
        table, placement = region.table, region.placement
        before = set(self._pulls)
        for low, count in placement.requests(each.page, each.count):
            end = low + count
            if placement.claim_here(low) or placement.directory(low) in region.engine.dead:
                continue
            while low < end:
                state, high = table.state[low], low + 1
                while high < end and table.state[high] == state:
                    high += 1
                if state in _MISSING:
                    self._pull(low, high - low, each.write)
                low = high
        return self._pulls - before

    def cancel(self, waiter: int) -> bool:
        """End the call of `waiter` with `CANCELLED`; return False if there is no such call."""
        return self._end([each for each in self.active if each.waiter == waiter], Status.CANCELLED)

    def forget(self, owns: Callable[[int], bool]) -> None:
        """Drop the rehoming requests of a worker that has left."""
        self.active = [each for each in self.active if not owns(each.waiter)]

    def expire(self, age: int) -> None:
        """Time out the requests that began at or before `age`.  A late reply still moves the homes here."""
        self._end([each for each in self.active if each.age <= age], Status.PAGE_TIMEOUT)

    def end_all(self, status: Status) -> None:
        """End every rehoming request with `status`."""
        self._end(list(self.active), status)

    def _end(self, ended: list[RehomeRequest], status: Status) -> bool:
        for each in ended:
            self.active.remove(each)
            here = 0
            if status == Status.OK:
                pages = np.arange(each.page, each.page + each.count)
                here = int(self.region.placement.mine(pages).sum())
            self.region.effects.append(Wake(each.waiter, int(status), here - 1))
        return bool(ended)
