"""The requester under release consistency: asks the home for missing pages.

It differs from `dsm.protocol.coherence.sequential.requester` as follows:

* A present page becomes writable without a message, and pages whose home is this node need no request.
* An acquire voids the data in flight for a page that a write notice names (ordering rule 5): the data may
  have left the home before the write arrived there.  The exception is an answer that also makes this node the
  page's home, because its data cannot be stale.
* A request may be passed on from an old home to the current one.  A new home announces itself to the
  first home, and to all nodes after a death, because the dead node may have been on the path to it.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from dsm.errors import Status
from dsm.protocol.coherence.base import Handlers
from dsm.protocol.coherence.messages import Fill, Flag, Kind, Level, Message, Raise, Runs
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.page_table.copysets import MESSAGE_MASK
from dsm.protocol.coherence.page_table.states import State
from dsm.protocol.coherence.prefetch.read_ahead import Guess
from dsm.protocol.coherence.release.base import ReleaseBase
from dsm.protocol.coherence.release.rehoming import RehomeRequests
from dsm.protocol.coherence.release.runs import Pages, run_around, runs_of
from dsm.protocol.coherence.release.writer import Writer
from dsm.protocol.coherence.sequential.requester import Request, Requester

_INVALID, _SHARED = int(State.INVALID), int(State.SHARED)
_WRITE, _FRESH, _HOME = int(Flag.WRITE), int(Flag.FRESH), int(Flag.HOME)
_GET, _AHEAD = int(Kind.GET), int(Kind.AHEAD)
_FOR_WRITING = (int(State.WRITING), int(State.UPGRADING))
_READ_LEVEL, _WRITE_LEVEL = int(Level.READ), int(Level.WRITE)


class ReleaseRequester(Requester):
    """Fetches the pages of one `release` region for this node's workers."""

    __slots__ = (
        "_forwarded_by",
        "_pulled",
        "_work",
        "_writer",
        "pulls",
        "rehomings",
    )

    region: ReleaseBase

    def __init__(self, region: ReleaseBase, writer: Writer) -> None:
        super().__init__(region)
        self._writer = writer
        #: Numbers of the unanswered requests for homes.
        self.pulls: set[int] = set()
        #: True for pages whose home this node has ever requested.
        self._pulled = sparse.zeros(region.table.pages, np.bool_)
        #: With replicas: the number of pages asked for since the last pause.
        self._work = 0
        self.rehomings = RehomeRequests(region, writer, self.pulls, self.pull)
        #: Number of a request that was passed on -> nodes that passed it on or received it.
        self._forwarded_by: dict[int, set[int]] = {}

    @property
    def has_waits(self) -> bool:
        """True while a fault, prefetch, pin or rehoming is waiting."""
        return super().has_waits or bool(self.rehomings.active)

    def handlers(self) -> Handlers:
        """Return the handlers of the home's answers; `DATA` comes through `Engine.received`."""
        return {
            Kind.GRANT: self.install,
            Kind.LOST: self.lost,
            Kind.MOVED: self.moved,
            Kind.REHOMED: self.rehomed,
        }

    # -- from a fault to a request -------------------------------------------------------------------------

    def ask(self, page: int, count: int, write: bool) -> None:
        """Get access to pages that are all INVALID, or (for writing) all SHARED.

        Serving one of these pages may wake threads that then request other pages in the range.
        """
        region = self.region
        table = region.table
        end = page + count
        if region.placement.phase:
            return
        if region.replica:
            if self._work >= region.bulk_pages:
                return
            self._work += count
            if self._work >= region.bulk_pages:  # a large prefetch of local pages must not block the manager
                region.replica.soon(self._end_pause)
            self._restore(page, end)
        while page < end:
            state = table.state[page]
            if state not in (_INVALID, _SHARED) or (state == _SHARED and not write):
                page += 1
            elif state == _SHARED:
                stop = self._run_end(page, end)
                if count == 1:
                    self._open_or_pull(page)
                else:
                    self._open(page, stop - page)
                page = stop
            elif region.placement.claim_here(page):
                page = self._open_fresh(page, end, write)
            else:
                stop = min(end, region.placement.request_end(page))
                missing = self._run_end(page, stop) - page
                event = "ask-write" if write else "ask-read"
                self.post(_GET, event, page, missing, _WRITE if write else 0)
                page += missing

    def _run_end(self, page: int, end: int) -> int:
        """Return the first page before `end` whose state differs from that of `page`, or else `end`."""
        states = bytes(self.region.table.state[page:end])
        return end - len(states.lstrip(states[:1]))

    def _end_pause(self) -> None:
        self._work = 0
        self.serve_waiters(0, self.region.table.pages)

    def ask_ahead(self, guess: Guess, write: bool) -> None:
        """Fetch pages that no thread needs yet, or make them writable."""
        region = self.region
        if region.placement.phase:
            return
        if region.replica:
            self._restore(guess.page, guess.page + guess.pages)
        super().ask_ahead(guess, write)

    def pull(self, page: int, count: int, write: bool = True) -> None:
        """Ask to become the home of pages.  They must have one home, and be all INVALID or all SHARED."""
        self._pulled[page : page + count] = True
        before = self.region.engine.last_request
        if write or self.region.table.state[page] == _SHARED:  # a present page can only be upgraded
            self.post(_GET, "ask-write", page, count, _WRITE | _HOME)
        else:
            self.post(_GET, "ask-read", page, count, _HOME)
        self.pulls.update(range(before + 1, self.region.engine.last_request + 1))

    def is_pulling(self, page: int, count: int) -> bool:
        """Return whether the home of one of these pages may be on its way to this node."""
        return any(self.requests[n].awaits(each) for n in self.pulls for each in range(page, page + count))

    # -- pages that need no request ------------------------------------------------------------------------

    def _restore(self, page: int, end: int) -> None:
        """Move pages that this node has taken over into their frames, in whole blocks."""
        region = self.region
        first, last = region.placement.block(page)[0], region.placement.block(end - 1)[1]
        if region.replica and region.replica.restore(np.arange(first, last)):
            self.serve_waiters(first, last - first)

    def _open_or_pull(self, page: int) -> None:
        """Make a SHARED page writable, or ask for its home if this node has been its only writer."""
        for low, count in self._writer.wanted_homes(page):
            self.pull(low, count)
        if self.region.table.state[page] == _SHARED:
            self._open(page, 1)

    def _open(self, page: int, count: int) -> None:
        """Make SHARED pages writable."""
        region = self.region
        region.table.transition("upgrade", page, count)
        self._writer.made_writable(page, count)
        region.effects.append(Raise(region.number, page, count, _WRITE_LEVEL))
        self.serve_waiters(page, count)

    def _open_fresh(self, page: int, end: int, write: bool) -> int:
        """Give workers access to an untouched page whose home is this node, and to untouched neighbours.

        Returns the first page after that range.
        """
        region = self.region
        table = region.table
        first, last = region.placement.block(page)
        last = max(last, min(end, page + region.placement.chunk_pages))
        pages = np.arange(first, min(last, table.pages))
        fresh = (table.states[pages] == _INVALID) & region.placement.mine(pages)
        low, high = run_around(fresh, page - first)
        start, count = first + low, high - low
        region.effects.append(Fill(region.number, start, count))
        table.transition("claim" if write else "receive", start, count)
        if write:
            self._writer.made_writable(start, count)
        region.effects.append(Raise(region.number, start, count, _WRITE_LEVEL if write else _READ_LEVEL))
        self.serve_waiters(start, count)
        return start + count

    # -- answers -------------------------------------------------------------------------------------------

    def install(self, message: Message) -> None:
        """Let workers use pages once their `DATA` is stored in the frames or their `GRANT` has arrived."""
        request = self.requests.get(message.request)
        if request is None:
            return
        region = self.region
        write = message.flags & _WRITE
        runs = self.live_runs(message)
        self._close(message.request, request, message.page, message.count)
        if message.flags & _HOME and region.replica:
            region.replica.take(message, bool(message.flags & _FRESH))
        for page, count in runs:
            if message.flags & _HOME:
                self._become_home(page, count, message.value)
            elif message.value:
                region.placement.set(page, count, message.value - 1)
            if message.flags & _FRESH:
                region.effects.append(Fill(region.number, page, count))
            region.table.versions.run(page, count)
            if write:
                region.table.transition("install-exclusive", page, count)
                self._writer.made_writable(page, count)
            else:
                region.table.transition("install-shared", page, count)
            region.effects.append(Raise(region.number, page, count, _WRITE_LEVEL if write else _READ_LEVEL))
            self.serve_waiters(page, count)
        self.rehomings.advance()

    def _become_home(self, page: int, count: int, copyset: int) -> None:
        region = self.region
        first = region.placement.founders.directory(page)
        if not region.replica and region.placement.directory(page) not in (first, region.node):
            self._announce(first, page, count)
        region.placement.set(page, count, region.node)
        absent = sum(1 << node for node in region.engine.dead) | 1 << region.node
        pages = slice(page, page + count)
        region.table.copysets.remove(pages, MESSAGE_MASK | absent)  # keep the nodes from HOLDERS messages
        region.table.copysets.add(pages, copyset & ~absent)

    def _announce(self, node: int, page: int, count: int) -> None:
        region = self.region
        if node != region.node and node not in region.engine.dead:
            region.send(node, Message(Kind.REHOMED, region.number, page, count, 0, region.node))

    def rehomed(self, message: Message) -> None:
        """Record a new home, except for pages whose home this node may have had more recently."""
        placement = self.region.placement
        pages = np.arange(message.page, message.page + message.count)
        pages = pages[~self._pulled[pages] & (placement.directories(pages) != self.region.node)]
        for number, request in self.requests.items():
            asked = pages[(pages >= request.page) & (pages < request.page + request.count)]
            self._forwarded_by.setdefault(number, set()).update(placement.directories(asked).tolist())
        placement.set_each(pages, message.node)

    def serve_pages(self, pages: Pages) -> None:
        """Call `serve_waiters` for the range of these pages (ascending), whose states have changed."""
        if len(pages) and (self.waiting or self.bulks.active):
            low = int(pages[0])
            self.serve_waiters(low, int(pages[-1]) - low + 1)

    def rewind_pins(self, runs: Runs) -> None:
        """Make unfinished pins fetch these pages again, because this node is losing them."""
        if self.bulks.active:
            for page, count in runs.tolist():
                self.bulks.rewind(page, count)

    def moved(self, message: Message) -> None:
        """Record the home that a MOVED message names, which may be this node."""
        region = self.region
        home = message.value
        page, count = message.page, message.count
        if home == region.node:
            region.placement.set(page, count, home)
            region.placement.on_claimed(page, count)
        elif message.request in self.requests:
            passed_by = self._forwarded_by.setdefault(message.request, set())
            passed_by.add(home)
            for low, number in self.live_runs(message):  # this node may be the home of the other pages
                passed_by.add(region.placement.directory(low))
                region.placement.set(low, number, home)
            if home in region.engine.dead:
                self.directory_lost(home)

    # -- data that is no longer wanted ---------------------------------------------------------------------

    def void_pages(self, pages: Pages) -> None:
        """Mark pages (ascending; all READING, WRITING or AHEAD) as void, so their data is not installed."""
        wanted = set(pages.tolist())
        for number, request in list(self.requests.items()):
            if number in self.pulls:
                continue
            for page in range(request.page, request.page + request.count):
                if page in wanted and request.awaits(page):
                    self._abandon(number, request, page)

    def _abandon(self, number: int, request: Request, page: int) -> None:
        self._close(number, request, page, 1)
        self.region.table.transition("abandon", page, 1)

    def _close(self, number: int, request: Request, page: int, count: int) -> None:
        super()._close(number, request, page, count)
        if number not in self.requests:
            self.pulls.discard(number)
            self._forwarded_by.pop(number, None)

    # -- waits that end without a page ---------------------------------------------------------------------

    def cancel(self, waiter: int) -> bool:
        """End a wait with `CANCELLED`; return False if `waiter` is not waiting in this region."""
        return super().cancel(waiter) or self.rehomings.cancel(waiter)

    def worker_left(self, owns: Callable[[int], bool], worker: int) -> None:
        """Forget the threads of a worker.

        `owns` returns whether a waiter belongs to that worker.
        """
        super().worker_left(owns, worker)
        self.rehomings.forget(owns)

    def expire_waits(self, age: int) -> None:
        """Time out the waits that began at or before `age`.  Their requests stay open."""
        super().expire_waits(age)
        self.rehomings.expire(age)

    def end_all(self, status: Status) -> None:
        """End every wait with `status`; late answers are ignored."""
        super().end_all(status)
        self.rehomings.end_all(status)

    # -- when a node dies ----------------------------------------------------------------------------------

    def lost(self, message: Message) -> None:
        """Abandon pages after another node has reported that their home is dead."""
        super().lost(message)
        self.rehomings.advance()

    def abandon_all(self) -> None:
        """Cancel all requests for home recovery.  Faults, prefetches, pins and rehomings keep waiting."""
        for number, request in list(self.requests.items()):
            for page, count in request.open_runs(request.page, request.count):
                self._close(number, request, page, count)
                self.region.table.transition("abandon", page, count)
        for each in self.rehomings.active:
            each.requests = None

    def announce_homes(self) -> None:
        """Tell all nodes which homes have moved to this node."""
        pages = sparse.nonzero(self._pulled)
        for page, count in runs_of(pages[self.region.placement.mine(pages)]).tolist():
            for node in self.region.engine.nodes:
                self._announce(node, page, count)

    def directory_lost(self, node: int) -> None:
        """Abandon the requests to a dead home, and repeat those that it may have failed to pass on."""
        region = self.region
        directory = region.placement.directory
        for number, request in list(self.requests.items()):
            for page in range(request.page, request.page + request.count):
                if request.awaits(page) and directory(page) == node:
                    self._abandon(number, request, page)
                    self._report_lost(page, 1, node)
            if number in self.requests and node in self._forwarded_by.get(number, ()):
                self._repeat(number, request)
        for page in [page for page in self.waiting if directory(page) == node]:
            self._end(page, self.waiting[page], Status.PAGE_LOST, node)
        self._open_claimed()
        self.rehomings.advance()

    def _repeat(self, number: int, request: Request) -> None:
        """Resend the unanswered part of a request to the current homes; only the first answer counts."""
        region = self.region
        kind = _AHEAD if request.speculative else _GET
        for first, together in region.placement.requests(request.page, request.count):
            for page, count in request.open_runs(first, together):
                flags = _WRITE if region.table.state[page] in _FOR_WRITING else 0
                flags |= _HOME if number in self.pulls else 0
                message = Message(kind, region.number, page, count, number, region.node, flags)
                region.send(region.placement.directory(page), message)

    def _open_claimed(self) -> None:
        """Give workers access to untouched pages that an arbiter has assigned to this node.

        The arbiter may have died before it sent the GRANT.
        """
        region = self.region
        for number, request in list(self.requests.items()):
            for page in range(request.page, request.page + request.count):
                if number in self.requests and request.awaits(page) and region.placement.is_mine(page):
                    self._abandon(number, request, page)
                    self.serve_waiters(page, 1)
