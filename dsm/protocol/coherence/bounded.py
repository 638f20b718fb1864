"""Bounded staleness: readers keep copies that expire, and only one node at a time may write to a page.

This model differs from sequential consistency as follows:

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

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import numpy.typing as npt
from msgspec.structs import replace

from dsm.base.limits import EXPIRY_GUARD_PART, READ_RETRY_NS
from dsm.base.types import RegionInfo
from dsm.protocol.coherence.base import EngineBase, RegionBase
from dsm.protocol.coherence.messages import Flag, Kind, Level, LowerRuns, Message, SendPages, SetExpiry
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.page_table.rows import Rows
from dsm.protocol.coherence.page_table.states import State
from dsm.protocol.coherence.page_table.table import LOST, PageTable
from dsm.protocol.coherence.runs import Pages, runs_of
from dsm.protocol.coherence.sequential.eviction import CopyEvictor, true_runs
from dsm.protocol.coherence.sequential.region import SequentialRegion
from dsm.protocol.coherence.sequential.requester import Request, Requester
from dsm.protocol.coherence.sequential.serving import Directory, Holder

_WRITE, _SPECULATIVE = int(Flag.WRITE), int(Flag.SPECULATIVE)
_GET, _AHEAD, _FETCH, _DATA = int(Kind.GET), int(Kind.AHEAD), int(Kind.FETCH), int(Kind.DATA)
_INVALIDATIONS = frozenset(map(int, (Kind.INVALIDATE, Kind.INVALIDATED, Kind.EVICT, Kind.PROBE, Kind.KEEPER)))
_SHARED, _UPGRADING, _EXCLUSIVE = int(State.SHARED), int(State.UPGRADING), int(State.EXCLUSIVE)
_READS = frozenset({int(State.READING), int(State.AHEAD)})


class ExpiryTable(PageTable):
    """A `PageTable` in which copies expire.

    An expired copy becomes INVALID at the next lookup, without a message, because the workers have already
    revoked the access.  A worker that unmaps its copy late may still read old bytes of an INVALID page, so
    only an eviction returns the page's frame to the system.

    Parameters
    ----------
    pages
        Number of pages.
    now
        Returns the engine's time in nanoseconds.
    """

    __slots__ = ("_now", "expiries", "expiry")

    def __init__(self, pages: int, now: Callable[[], int]) -> None:
        super().__init__(pages)
        self._now = now
        #: When this node's copy of each page expires, by the engine's clock; 0 if no worker can have a copy.
        self.expiries = sparse.zeros(pages, np.uint64)
        self.expiry = memoryview(self.expiries.data)

    def expire(self, page: int, end: int) -> None:
        """Make the expired copies among pages [page, end) INVALID."""
        now = self._now()
        if end - page == 1:
            if self.expiry[page] <= now and self.state[page] in (_SHARED, _UPGRADING):
                self.transition("expire", page, 1)
            return
        states = self.states[page:end]
        copies = (states == _SHARED) | (states == _UPGRADING)
        for first, count in true_runs(page, copies & (self.expiries[page:end] <= np.uint64(now))):
            self.transition("expire", first, count)

    def missing_runs(self, page: int, end: int, write: bool) -> list[tuple[int, int]]:
        """Return the missing runs as `PageTable` does, counting expired copies as missing."""
        self.expire(page, end)
        return super().missing_runs(page, end, write)

    def present_end(self, page: int, end: int, write: bool) -> int:
        """Return the first absent page as `PageTable` does, counting expired copies as absent."""
        self.expire(page, end)
        return super().present_end(page, end, write)

    def unreachable(self, page: int, count: int) -> npt.NDArray[np.uint8]:
        """Return the page states, reporting SHARED for pages that a slow worker may still have mapped."""
        return np.where(self.expiries[page:][:count] == 0, self.states[page:][:count], np.uint8(_SHARED))


class BoundedRequester(Requester):
    """A requester that fetches expiring copies and retries unanswered reads.

    A request for a copy carries the time at which it was sent, by this node's clock, and the answer echoes
    that time.  The contents are at least that recent, so the copy's lifetime is counted from that time, even
    if the request has since been repeated.
    """

    __slots__ = ("deadline", "retry_ns")

    region: BoundedRegion

    def __init__(self, region: RegionBase) -> None:
        super().__init__(region)
        #: How long to wait for an answer before the first retry.
        self.retry_ns = READ_RETRY_NS
        #: When to check for unanswered requests; None if there are none.
        self.deadline: int | None = None

    def fault(self, page: int, write: bool, waiter: int, worker: int, instruction: int) -> None:
        """Fetch a page for a thread whose copy may have expired."""
        self.region.table.expire(page, page + 1)
        super().fault(page, write, waiter, worker, instruction)

    def ask(self, page: int, count: int, write: bool) -> None:
        """Request pages.  For writing, always request their contents, as the local copy may be stale."""
        if write:
            self.post(_GET, "ask-write", page, count, _WRITE)
        else:
            self.post(_GET, "ask-read", page, count, 0)

    def post(self, kind: int, event: str, page: int, count: int, flags: int) -> None:
        """Send requests, and schedule a check for unanswered reads."""
        super().post(kind, event, page, count, flags)
        if self.deadline is None and not flags & _WRITE:
            self._set_deadline(self.region.engine.now + self.retry_ns)

    def _set_deadline(self, deadline: int | None) -> None:
        self.deadline = deadline
        if deadline is not None:
            self.region.engine.held_back.add(self.region.number)

    # -- retries -----------------------------------------------------------------------------------------

    def retry(self) -> None:
        """Repeat the read requests whose answers are overdue."""
        now = self.region.engine.now
        if self.deadline is not None and now >= self.deadline:
            reads = [(number, request) for number, request in self.requests.items() if self._is_read(request)]
            for number, request in reads:
                if self._retry_time(request) <= now:
                    self._repeat(number, request, request.page, request.count)
            self._set_deadline(min((self._retry_time(request) for _, request in reads), default=None))

    def _retry_time(self, request: Request) -> int:
        """Return when to repeat a request.  The intervals grow, because the answer may merely be slow."""
        return request.last_sent + max(self.retry_ns, request.last_sent - request.first_sent)

    def node_lost(self) -> None:
        """Repeat all requests for copies: a dead node may have been about to answer them."""
        for number, request in list(self.requests.items()):
            if self._is_read(request):
                self._repeat(number, request, request.page, request.count)

    def reads_of(self, pages: Pages) -> set[int]:
        """Return the numbers of the unanswered requests for copies of any of `pages` (ascending)."""
        return {
            number
            for number, it in self.requests.items()
            if self._is_read(it) and pages.searchsorted(it.page) < pages.searchsorted(it.page + it.count)
        }

    def _is_read(self, request: Request) -> bool:
        page = request.page if request.open is None else next(iter(request.open))
        return self.region.table.state[page] in _READS

    def _repeat(self, number: int, request: Request, page: int, count: int) -> None:
        """Resend a request under the same number.  Only the first unexpired copy to arrive is installed."""
        region = self.region
        directory = region.placement.directory(page)
        request.last_sent = now = region.engine.now
        kind = _AHEAD if request.speculative else _GET
        region.send(directory, Message(kind, region.number, page, count, number, region.node, 0, now))

    # -- answers -----------------------------------------------------------------------------------------

    def install(self, message: Message) -> None:
        """Let workers use the pages that have arrived, and set the expiry time of read-only copies."""
        request = self.requests.get(message.request)
        if request is None:
            return
        region = self.region
        if message.flags & _WRITE:
            for page, count in self.live_runs(message):
                region.table.expiries[page : page + count] = 0
            super().install(message)
            return
        expiry = (message.value or request.first_sent) + region.lifetime_ns
        if expiry <= region.engine.now:
            self._retry_expired(message, request)
            return
        for page, count in self.live_runs(message):
            region.table.expiries[page : page + count] = expiry
            region.effects.append(SetExpiry(region.number, page, count, expiry))
        super().install(message)

    def _retry_expired(self, message: Message, request: Request) -> None:
        """Repeat the request for the pages that threads are waiting to read, and abandon the others."""
        region = self.region
        is_latest = (message.value or request.first_sent) == request.last_sent
        for page, count in self.live_runs(message):
            self.bulks.skip(page, count)
            for each in range(page, page + count):
                waits = self.waiting.get(each)
                if waits and not any(wait.write for wait in waits):
                    if is_latest:
                        self._repeat(message.request, request, each, 1)
                elif request.awaits(each):
                    region.table.transition("abandon", each, 1)
                    self._close(message.request, request, each, 1)
                    self.serve_waiters(each, 1)


class BoundedDirectory(Directory):
    """A directory that keeps track of owners only, and passes requests for copies on to them.

    A copyset contains only the owner, so a write does not wait for readers.  A request for a copy is queued
    only while the page is moving from one writer to the next.
    """

    __slots__ = ()

    def _start(self, message: Message, page: int, count: int) -> None:
        owner = self.region.table.owner[page]
        if message.flags & _WRITE or owner == 0 or owner >= LOST:
            super()._start(message, page, count)
        elif owner != message.node + 1:
            fetch = replace(message, kind=_FETCH, page=page, count=count, flags=_SPECULATIVE)
            self.region.send(owner - 1, fetch)
        # Otherwise, the node has repeated a request whose first answer made it the owner.

    def _record(self, node: int, page: int, count: int, exclusive: bool) -> None:
        if exclusive:
            super()._record(node, page, count, True)

    def blocked_by(self, page: int) -> int:
        """Return a node whose answer `page` is waiting for.  Outside a transaction, return the owner."""
        blocking = super().blocked_by(page)
        owner = self.region.table.owner[page]
        return owner - 1 if blocking < 0 and 0 < owner < LOST else blocking


class BoundedHolder(Holder):
    """A holder that sends copies of frames while its workers are writing to them.

    Sending a copy does not wait for hold times or pins, and the workers keep their access.
    """

    __slots__ = ()

    requester: BoundedRequester
    #: A read copy cannot replace the page of a dead owner, because the copy may be stale.
    surviving = frozenset({_EXCLUSIVE})

    def revoke(self, message: Message) -> None:
        """Send a copy immediately, or hand over the page and its writer token as soon as that is allowed."""
        if message.flags & _WRITE:
            super().revoke(message)
            return
        region = self.region
        page, count = message.page, message.count
        owned = region.table.present_end(page, page + count, True)
        if owned < page + count:
            text = f"node {message.node} requested a copy of page {owned}, which this node does not own"
            raise region.error(owned, text)
        if message.node == region.node:
            raise region.error(page, f"this node requested a copy of page {page} from itself")
        self._send_copy(replace(message, kind=_DATA))

    def _send_copy(self, data: Message) -> None:
        self.region.effects.append(SendPages(data.node, data, live=True))

    def resume(self) -> None:
        """Start the revocations that no longer need to wait."""
        super().resume()
        if self.requester.deadline is not None:
            self.region.engine.held_back.add(self.region.number)


class BoundedEvictor(CopyEvictor):
    """An evictor that sends no messages, because the directory does not track copies."""

    __slots__ = ()

    region: BoundedRegion

    def _begin(self, page: int, count: int, ticket: int) -> None:
        table, pages = self.region.table, slice(page, page + count)
        copies = np.isin(table.states[pages], (State.INVALID, _SHARED)) & (table.expiries[pages] != 0)
        if runs := true_runs(page, copies & self.idle(page, count)):
            self._lower(ticket, runs, None)

    def _may_own(self, states: npt.NDArray[np.uint8]) -> npt.NDArray[np.bool_]:
        return np.isin(states, _EXCLUSIVE)

    def _discard(self, page: int, count: int) -> None:
        self.region.table.expiries[page : page + count] = 0
        super()._discard(page, count)


class BoundedRegion(SequentialRegion):
    """One region under `bounded` consistency."""

    __slots__ = ("_expiring", "lifetime_ns")

    requester_class = BoundedRequester
    directory_class = BoundedDirectory
    holder_class = BoundedHolder
    evictor_class = BoundedEvictor
    #: A pinned page must not become stale, so even a pin for reading takes the writer token.
    pins_for_writing = True

    table: ExpiryTable
    requester: BoundedRequester

    def __init__(self, engine: EngineBase, info: RegionInfo) -> None:
        staleness = info.options.max_staleness_ns
        #: Nanoseconds from sending a request to the expiry of the copy that arrives.
        self.lifetime_ns = staleness - staleness // EXPIRY_GUARD_PART
        #: Token of a `LowerRuns` of `expire_now` -> its callback.
        self._expiring: dict[int, Callable[[], None]] = {}
        super().__init__(engine, info)
        # Request one chunk at a time, or the first copies of a window would expire before the last ones
        # arrived.
        self.bulk_pages = self.placement.chunk_pages

    def make_table(self, pages: int) -> ExpiryTable:
        """Return a new page table."""
        engine = self.engine
        return ExpiryTable(pages, lambda: engine.now)

    def expire_now(self, pages: Pages, then: Callable[[], None]) -> None:
        """Let the copies of `pages` (ascending) expire early.  Call `then` once no worker can read them."""
        pages = pages[self.table.expiries[pages] != 0]
        if not len(pages):
            then()
            return
        self.table.expiries[pages] = 1
        runs = runs_of(pages[np.diff(pages, prepend=-1) > 0])
        for page, count in runs.tolist():
            self.table.expire(page, page + count)
        token = self.engine.next_token(self)
        self._expiring[token] = then
        self.effects.append(LowerRuns(self.number, runs, int(Level.NONE), token))

    def lowered(self, token: int) -> None:
        """Continue after every worker has acknowledged a `Lower` or `LowerRuns` of this region."""
        if token in self._expiring:
            self._expiring.pop(token)()
        else:
            super().lowered(token)

    def check(self, message: Message) -> str | None:
        """Return why a message from another node is invalid; None if it is valid."""
        if message.kind in _INVALIDATIONS:
            return "pages of a bounded region are never invalidated"
        if message.kind == _DATA and message.value and not message.flags & _WRITE:
            request = self.requester.requests.get(message.request)
            if request is not None and not request.first_sent <= message.value <= request.last_sent:
                return f"it answers a request sent at {message.value}, but no request was sent then"
        return super().check(message)

    @property
    def deadline(self) -> int | None:
        """When to call `resume` next; None if no retry is scheduled."""
        found = [at for at in (self.holder.deadline, self.requester.deadline) if at is not None]
        return min(found, default=None)

    def resume(self) -> None:
        """Retry the operations that were waiting for a pin, a hold time or an answer."""
        self.holder.resume()
        self.requester.retry()

    def node_lost(self, node: int) -> None:
        """Recover from the death of a node."""
        super().node_lost(node)
        self.requester.node_lost()

    def rows(self, page: int, count: int) -> Rows:
        """Return what this node knows about these pages.  Expired copies count as absent."""
        rows = super().rows(page, count)
        left = self.table.expiries[page : page + count].astype(np.int64) - self.engine.now
        state = rows["state"]
        copies = (state == State.SHARED) | (state == State.UPGRADING)
        expired = copies & (left <= 0)
        rows["level"][expired] = 0
        rows["expiry"][copies & ~expired] = left[copies & ~expired]
        rows["state"][expired] = np.where(state[expired] == State.SHARED, State.INVALID, State.WRITING)
        return rows

    def describe(self, page: int) -> str:
        """Describe a page in one line, for error messages and status reports."""
        left = self.table.expiry[page] - self.engine.now
        expiry = f", expires in {left / 1e6:.1f} ms" if left > 0 else ""
        return super().describe(page) + expiry
