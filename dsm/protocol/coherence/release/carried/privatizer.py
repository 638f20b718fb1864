"""Makes exchanged pages private to their only writer, many at a time and while they stay writable.

The writer sends its twins in a `PRIVATIZE`.  If the partner is the home of a page and has the same contents,
the two swap roles (ordering rule 88).  The partner then evicts its copies and leaves their copysets, and the
writer's `carrier` drops the twins.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import numpy.typing as npt

from dsm.protocol.coherence.messages import Message
from dsm.protocol.coherence.page_table.states import State
from dsm.protocol.coherence.release.acquirer import Acquirer
from dsm.protocol.coherence.release.carried.exchanges import answer
from dsm.protocol.coherence.release.eviction import ReleaseEvictor
from dsm.protocol.coherence.release.flushes import Flush
from dsm.protocol.coherence.release.requester import ReleaseRequester
from dsm.protocol.coherence.release.runs import Pages

_SHARED = int(State.SHARED)


class Privatizer:
    """Moves the homes for the `PRIVATIZE` messages of one region, on both sides."""

    __slots__ = ("_acquirer", "_evictor", "_requester", "_twinned", "_writer", "region")

    def __init__(self, requester: ReleaseRequester, acquirer: Acquirer, evictor: ReleaseEvictor) -> None:
        self.region = requester.region
        self._requester = requester
        self._acquirer = acquirer
        self._evictor = evictor
        self._writer = evictor.writer
        self._twinned = np.asarray(self._writer.home_twins)

    def receive(self, message: Message, pages: Pages, is_equal: Callable[[int], bool]) -> None:
        """Hand over homes and drop copies.  `is_equal` compares a page with the sender's twin."""
        region, writer = self.region, message.node
        is_idle = np.zeros(message.count, np.bool_)
        is_idle[self._evictor.idle(message.page, message.page + message.count) - message.page] = True
        is_idle = is_idle[pages - message.page]
        given = pages[is_idle & self._may_give(writer, pages)]
        if region.keeps_homes(message.page, message.count):  # ordering rule 91
            given = given[:0]
        given = np.fromiter(filter(is_equal, given.tolist()), np.int64)
        region.placement.set_each(given, writer)
        region.table.copysets.words[given] = region.sources[given] = 0
        self._twinned[given] = False
        self._requester.in_copyset[given] = True
        self._writer.carrier.request_review()
        is_copy = region.placement.directories(pages) == writer
        answer(region, message, len(pages), pages[~is_copy])
        self._acquirer.vacate(pages[is_copy & is_idle])

    def _may_give(self, writer: int, pages: Pages) -> npt.NDArray[np.bool_]:
        """Return whether each page is read-only or has a twin, and only `writer` has a copy."""
        is_tracked = (self.region.table.states[pages] == _SHARED) | self._twinned[pages]
        may_give: npt.NDArray[np.bool_] = is_tracked & self.region.has_sole_copy(writer, pages)
        return may_give

    def accepted(self, flush: Flush) -> None:
        """Become the home of the pages of a `PRIVATIZE`, except those that the partner has refused."""
        region = self.region
        pages = np.delete(flush.pages, flush.pages.searchsorted(list(flush.detours)))
        pages = pages[~region.placement.mine(pages)]
        self._requester.take_homes(pages, flush.home)
        self._twinned[pages] = True
