"""A `release` region while it uses the single-writer protocol.

Sequential consistency is a valid implementation of release consistency, and it needs no twins, fences or
vector times.  So most `release` arrays start with that protocol, and `switch` converts them to the
multiple-writer protocol when they need it (Amza, Cox, Dwarkadas and Zwaenepoel, 1997).

`AdaptiveRegion` asks for the switch when a worker pins pages or moves homes, and when too many pages move
for writing in one interval.  Four kinds of events change this *contention*:

* A *write conflict* takes a page that this node has itself obtained for writing since its workers last
  synchronized.  Such pages are falsely shared.  A page from read-ahead may never have been written, so it
  counts only if it arrived as zeros and C finds other bytes in it and in both its neighbours.
* A single page that this node takes for writing is part of a scattered write, which no read-ahead can
  combine with others.  Untouched and planned pages do not count.
* A single page that a worker has announced lowers it, because only the single writer can fetch such pages
  together.  Only the fast path serves announcements.
* A short window of read-ahead lowers it too, if the fast path has requested it.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import numpy as np

from dsm.base.limits import CONFLICT_WEIGHT, CONTENTION_LIMIT
from dsm.base.types import RegionInfo, RegionOptions
from dsm.protocol.coherence.base import EngineBase
from dsm.protocol.coherence.messages import GUESSED, Flag, Kind, Message, Runs, SwitchWanted
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.page_table.rows import UNKNOWN, Rows
from dsm.protocol.coherence.sequential.bulk import BulkRequest, BulkRequests
from dsm.protocol.coherence.sequential.region import SequentialRegion
from dsm.protocol.coherence.sequential.requester import Requester
from dsm.protocol.coherence.sequential.serving import Holder
from dsm.protocol.coherence.sequential.transactions import Revocation

_WRITE, _PLANNED, _INVALIDATE = int(Flag.WRITE), int(Flag.PLANNED), int(Kind.INVALIDATE)
_FRESH = int(Flag.FRESH)
#: Added to the timestamp of pages that read-ahead has obtained untouched.  C checks whether they have
#: changed.
_FRESH_BIT = 128


def can_start_single(options: RegionOptions) -> bool:
    """Return whether a region with these options may start with the single-writer protocol."""
    is_plain = options.use == "array" and options.home == "first-touch" and not options.replicas
    return is_plain and options.consistency == "release"


class AdaptiveBulks(BulkRequests):
    """Fetches the pages of prefetches.  Pins and rehomings wait for the switch (ordering rule 75)."""

    __slots__ = ("rehomings",)

    region: AdaptiveRegion

    def __init__(self, region: AdaptiveRegion, ask: Callable[[int, int, bool], None]) -> None:
        super().__init__(region, ask)
        #: The waiting pins that stand for a rehoming.
        self.rehomings: set[BulkRequest] = set()

    def rehome(self, page: int, count: int, waiter: int, write: bool) -> None:
        """Let a rehoming wait for the switch.  It times out and can be cancelled like a pin."""
        self.begin(page, count, write, waiter, True)
        self.rehomings.add(self.active[-1])

    def _request_window(self, bulk: BulkRequest) -> None:
        if bulk.pin:
            self.region.want_switch()
        else:
            super()._request_window(bulk)

    def _advance(self, bulk: BulkRequest) -> None:
        if not bulk.pin:
            super()._advance(bulk)


class AdaptiveRequester(Requester):
    """Timestamps the pages that arrive for writing, and sends no requests while the region is frozen."""

    __slots__ = ()

    region: AdaptiveRegion
    bulks: AdaptiveBulks

    def __init__(self, region: AdaptiveRegion) -> None:
        super().__init__(region)
        self.bulks = AdaptiveBulks(region, self.ask)

    def post(self, kind: int, event: str, page: int, count: int, flags: int) -> None:
        """Request pages, unless the region is frozen (ordering rule 71).  Their threads keep waiting."""
        if not self.region.withholds_requests:
            super().post(kind, event, page, count, flags)

    def ask_runs(self, runs: Runs, write: bool) -> None:
        """Request pages for `Node.add_at`.  Its upgrades move no page, so they are not contention."""
        if write:
            self.region.add_contention(-int(np.count_nonzero(self.region.table.states[runs[:, 0]])))
        super().ask_runs(runs, write)

    def install(self, message: Message) -> None:
        """Let workers use pages, and timestamp those that are needed for writing or untouched."""
        region = self.region
        pages = slice(message.page, message.page + message.count)
        # A guess: an answer may have lost its flag, and read-ahead may overlap with a prefetch.
        is_needed = message.count == 1 or message.flags & _PLANNED or self.bulks.active
        if message.flags & _WRITE and is_needed:
            region.timestamps[pages] = region.current_timestamp
        elif message.flags & _FRESH:
            region.timestamps[pages] = region.current_timestamp | _FRESH_BIT
            region.fresh_interval[0] = region.engine.interval[0]
        if message.count == 1 and message.flags & (_WRITE | _FRESH | _PLANNED) == _WRITE:
            region.add_contention(1)
        super().install(message)
        if region.is_frozen:
            region.engine.resume_later(region)


class AdaptiveHolder(Holder):
    """Counts write conflicts."""

    __slots__ = ()

    region: AdaptiveRegion

    def _must_wait(self, message: Message) -> bool:
        # A page may be held for an instruction whose other page arrives only after the switch.
        return not self.region.is_frozen and super()._must_wait(message)

    def _start(self, revocation: Revocation) -> None:
        message, region = revocation.message, self.region
        takes_all = message.flags & _WRITE or message.kind == _INVALIDATE
        timestamps = region.timestamps[message.page : message.page + message.count]
        if takes_all and message.value != GUESSED and region.current_timestamp in timestamps:
            region.add_contention(CONFLICT_WEIGHT)
        super()._start(revocation)


class AdaptiveRegion(SequentialRegion):
    """One `release` region under the single-writer protocol."""

    __slots__ = (
        "contention",
        "contention_limit",
        "fresh_interval",
        "info",
        "is_frozen",
        "is_handed_over",
        "is_wanted",
        "on_progress",
        "postponed_evictions",
        "timestamps",
    )

    requester_class = AdaptiveRequester
    holder_class = AdaptiveHolder
    requester: AdaptiveRequester

    def __init__(self, engine: EngineBase, info: RegionInfo) -> None:
        super().__init__(engine, info)
        self.info = info
        #: For each page, the timestamp that `install` or C last gave it; 0 if neither has.
        self.timestamps = sparse.zeros(info.pages, np.uint8)
        #: The last interval in which untouched pages arrived, shared with C.
        self.fresh_interval = np.zeros(1, np.uint32).data
        #: The contention and the interval that it belongs to, shared with C.
        self.contention = np.zeros(2, np.int64).data
        #: The contention that calls for the switch.
        self.contention_limit = CONTENTION_LIMIT
        #: True once this node has asked for the switch, or the switch has begun.
        self.is_wanted = False
        #: True once this node sends no more requests.
        self.is_frozen = False
        #: True once the directory has reported its entries, which must not change afterwards.
        self.is_handed_over = False
        #: Called after each event of a frozen region.
        self.on_progress: Callable[[], None] = lambda: None
        #: The arguments of the calls to `evict` while the region is frozen.
        self.postponed_evictions: list[tuple[int, int, bool, int]] = []

    # -- asking for the switch -----------------------------------------------------------------------------

    @property
    def current_timestamp(self) -> int:
        """The timestamp of the current interval, which is above 0 and below `_FRESH_BIT`."""
        return self.engine.interval[0] % (_FRESH_BIT - 1) + 1

    def add_contention(self, weight: int) -> None:
        """Add to the contention of the current interval, and ask for the switch at the limit."""
        contention, interval = self.contention, self.engine.interval[0]
        contention[0] = (contention[0] if contention[1] == interval else 0) + weight
        contention[1] = interval
        if contention[0] >= self.contention_limit:
            self.want_switch()

    def want_switch(self) -> None:
        """Ask the coordinator for the switch, once."""
        if not self.is_wanted:
            self.is_wanted = True
            self.effects.append(SwitchWanted(self.number))

    # -- during the switch ---------------------------------------------------------------------------------

    @property
    def withholds_requests(self) -> bool:
        """True once the region is frozen."""
        return self.is_frozen

    def freeze(self, on_progress: Callable[[], None]) -> None:
        """Stop sending requests, but keep answering those of other nodes."""
        self.is_wanted = self.is_frozen = True
        self.on_progress = on_progress
        self.handlers = {kind: partial(self._handle, handler) for kind, handler in self.handlers.items()}
        self.engine.resume_later(self)

    def _handle(self, handler: Callable[[Message], None], message: Message) -> None:
        handler(message)
        self.engine.resume_later(self)

    def lowered(self, token: int) -> None:
        """Continue after every worker has acknowledged a `Lower` of this region."""
        super().lowered(token)
        if self.is_frozen:
            self.engine.resume_later(self)

    def resume(self) -> None:
        """Retry the operations that were waiting for a hold time, and continue the switch."""
        super().resume()
        self.on_progress()

    def evict(self, page: int, count: int, flush: bool, ticket: int) -> None:
        """Drop the copies in a range that other nodes also have, now or after the switch."""
        if self.is_frozen:
            self.postponed_evictions.append((page, count, flush, ticket))
        else:
            super().evict(page, count, flush, ticket)

    def node_lost(self, node: int) -> None:
        """Recover from the death of a node.  Reported pages get no new owner (ordering rule 74)."""
        if self.is_handed_over:
            self.requester.directory_lost(node)
            self.holder.directory_lost(node)
        else:
            super().node_lost(node)
        if self.is_frozen:
            self.engine.resume_later(self)

    def blocked_by(self, page: int) -> int:
        """Return the node whose answer `page` is waiting for; -1 if it may be waiting for any node."""
        return -1 if self.is_wanted else super().blocked_by(page)

    def rows(self, page: int, count: int) -> Rows:
        """Return what this node knows about these pages.  An untouched page has no home yet."""
        rows = super().rows(page, count)
        rows["home"][(rows["home"] == self.node) & (rows["owner"] == UNKNOWN)] = UNKNOWN
        return rows

    def describe(self, page: int) -> str:
        """Describe a page in one line, for error messages and status reports."""
        return super().describe(page) + ", switching to multiple writers" * self.is_wanted
