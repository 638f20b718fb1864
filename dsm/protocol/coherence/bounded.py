"""Bounded staleness: readers keep copies that expire, and only one node at a time may write to a page.

The steps are those of sequential consistency, with these differences:

* A page has one owner, which has the exclusive right to write to the page (the writer token) and needs no
  messages to do so.  The token moves the way a page does under `sequential`, and the previous owner keeps no
  copy.
* Other nodes read copies that expire `max_staleness` after the request was *sent*, minus a safety margin that
  gives the workers time to revoke their own access (ordering rule 11).  Workers find the expiry times in
  shared memory, so they stop reading even if the manager is stopped or a connection is lost (after Gray and
  Cheriton, 1989).  Writers do not notify readers.
* Reads do not start a transaction.  The directory passes their requests on to the owner and forgets them, so
  a stopped reader does not delay any other node.  A request can be lost if the owner dies, so the reader
  repeats it at increasing intervals.
"""

from collections.abc import Callable

import numpy as np
import numpy.typing as npt

from dsm._native import ffi, lib
from dsm.base.limits import EXPIRY_GUARD_PART
from dsm.base.types import RegionInfo
from dsm.protocol.coherence.base import EngineBase
from dsm.protocol.coherence.messages import Flag, Level, LowerRuns, Message, SendPages, SetExpiry
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.page_table.rows import Rows
from dsm.protocol.coherence.page_table.states import ILLEGAL, WRITABLE, State, next_states
from dsm.protocol.coherence.page_table.table import LOST, PageTable
from dsm.protocol.coherence.runs import Pages, runs_of
from dsm.protocol.coherence.sequential.eviction import CopyEvictor, true_runs
from dsm.protocol.coherence.sequential.region import SequentialRegion

#: A page's state after its copy expires, by the state before; `ILLEGAL` if it has no copy.
_AFTER_EXPIRY = np.array(next_states("expire"), np.uint8)


class ExpiryTable(PageTable):
    """A `PageTable` in which copies expire.

    A worker that unmaps its copy late may still read old bytes of an INVALID page, so only an eviction
    returns the page's frame to the system.
    """

    __slots__ = ("expiries",)

    def __init__(self, pages: int) -> None:
        super().__init__(pages)
        #: When this node's copy of each page expires, by the engine's clock; 0 if no worker can have a copy.
        self.expiries = sparse.zeros(pages, np.uint64)

    def unreachable(self, page: int, count: int) -> npt.NDArray[np.uint8]:
        """Return the page states, reporting SHARED for pages that a slow worker may still have mapped."""
        return np.where(self.expiries[page:][:count] == 0, self.states[page:][:count], np.uint8(State.SHARED))


class BoundedEvictor(CopyEvictor):
    """An evictor that sends no messages, because the directory does not track copies."""

    region: BoundedRegion
    may_own = WRITABLE

    def _begin(self, page: int, count: int, ticket: int) -> None:
        table, pages = self.region.table, slice(page, page + count)
        copies = np.isin(table.states[pages], (State.INVALID, State.SHARED)) & (table.expiries[pages] != 0)
        if runs := true_runs(page, copies & self.idle(page, count)):
            self._lower(ticket, runs, None)

    def _discard(self, page: int, count: int) -> None:
        self.region.table.expiries[page : page + count] = 0
        super()._discard(page, count)


class BoundedRegion(SequentialRegion):
    """One region under `bounded` consistency."""

    evictor_class = BoundedEvictor
    #: A pinned page must not become stale, so even a pin for reading takes the writer token.
    pins_for_writing = True
    #: A read copy cannot replace the page of a dead owner, because the copy may be stale.
    surviving = WRITABLE

    table: ExpiryTable

    def __init__(self, engine: EngineBase, info: RegionInfo) -> None:
        super().__init__(engine, info)
        staleness = info.options.max_staleness_ns
        self.native.lifetime_ns = staleness - staleness // EXPIRY_GUARD_PART
        self.native.expiries = ffi.from_buffer("uint64_t[]", self.table.expiries)
        self.performers[lib.DSM_DO_SEND_COPY] = self._send_copy
        self.performers[lib.DSM_DO_SET_EXPIRY] = lambda it, time: self.effects.append(
            SetExpiry(it.region, it.page, it.count, time)
        )
        #: Token of a `LowerRuns` of `expire_now` -> its callback.
        self._expiring: dict[int, Callable[[], None]] = {}
        # Request one chunk at a time, or the first copies of a window would expire before the last ones
        # arrived.
        self.bulk_pages = self.placement.chunk_pages

    def make_table(self, pages: int) -> ExpiryTable:
        """Return a new page table."""
        return ExpiryTable(pages)

    def _send_copy(self, data: Message, node: int) -> None:
        self.effects.append(SendPages(node, data, live=True))

    # -- ending copies early -----------------------------------------------------------------------------

    def reads_of(self, pages: Pages) -> set[int]:
        """Return the numbers of the unanswered requests for copies of any of `pages` (ascending)."""
        reads = (it for it in self.requests() if not it.flags & Flag.WRITE)
        return {
            it.request for it in reads if pages.searchsorted(it.page) < pages.searchsorted(it.page + it.count)
        }

    def poll_requests(self, numbers: set[int]) -> bool:
        """Return whether these requests have ended.  If not, the next change of pages wakes Python."""
        if numbers.isdisjoint(it.request for it in self.requests()):
            return True
        self.waits.watch()
        return False

    def expire_now(self, pages: Pages, then: Callable[[], None]) -> None:
        """Let the copies of `pages` (ascending) expire early.  Call `then` once no worker can read them."""
        pages = pages[self.table.expiries[pages] != 0]
        if not len(pages):
            then()
            return
        self.table.expiries[pages] = 1
        pages = pages[np.diff(pages, prepend=-1) > 0]
        for run in runs_of(pages[_AFTER_EXPIRY[self.table.states[pages]] != ILLEGAL]).tolist():
            self.transition("expire", *run)
        token = self.engine.next_token(self)
        self._expiring[token] = then
        self.effects.append(LowerRuns(self.number, runs_of(pages), int(Level.NONE), token))

    def lowered(self, token: int) -> None:
        """Continue after every worker has acknowledged a `LowerRuns` of this region."""
        if token in self._expiring:
            self._expiring.pop(token)()
        else:
            super().lowered(token)

    def node_lost(self, node: int) -> None:
        """Recover, and repeat all requests for copies: the dead node may have been about to answer them."""
        super().node_lost(node)
        lib.dsm_repeat_reads(self.steps.native, self.native)

    # -- reports -----------------------------------------------------------------------------------------

    def blocked_by(self, page: int) -> int:
        """Return the node whose answer `page` is waiting for.  Outside a transaction, that is the owner."""
        blocking, owner = super().blocked_by(page), self.table.owner[page]
        return owner - 1 if blocking < 0 and 0 < owner < LOST else blocking

    def rows(self, page: int, count: int) -> Rows:
        """Return what this node knows about these pages.  Expired copies count as absent."""
        rows = super().rows(page, count)
        left = self.table.expiries[page : page + count].astype(np.int64) - self.engine.now
        after = _AFTER_EXPIRY[rows["state"]]
        copies = after != ILLEGAL
        expired = copies & (left <= 0)
        rows["level"][expired] = 0
        rows["expiry"][copies & ~expired] = left[copies & ~expired]
        rows["state"][expired] = after[expired]
        return rows

    def describe(self, page: int) -> str:
        """Describe a page in one line, for error messages and status reports."""
        left = int(self.table.expiries[page]) - self.engine.now
        expiry = f", expires in {left / 1e6:.1f} ms" if left > 0 else ""
        return super().describe(page) + expiry
