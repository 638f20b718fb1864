"""The requester: fetches pages when the workers of this node need them.

It handles a page fault from the moment the thread faults until the thread can continue.  `Requester.fault`
sends a `GET` to the page's directory node (`serving`), and `install` runs when the answer has arrived.  A
page is in at most one request at a time; other threads that need it wait, and `serve_waiters` checks them
whenever the page's state has changed.

Pages that are read ahead are not part of a transaction, so an invalidation may overtake their data.  The
invalidation marks these pages as void in their request, and data for void pages is never installed (ordering
rule 1).
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from dsm.errors import Status
from dsm.protocol.coherence.base import Handlers, RegionBase
from dsm.protocol.coherence.messages import Fill, Flag, Kind, Level, Message, Raise, Runs, Wake
from dsm.protocol.coherence.page_table.states import PENDING, READABLE, State
from dsm.protocol.coherence.page_table.table import split_runs
from dsm.protocol.coherence.prefetch.read_ahead import Guess
from dsm.protocol.coherence.sequential.bulk import BulkRequests

# Plain integers: arithmetic with members of an IntEnum or IntFlag costs up to a microsecond.
_INVALID, _SHARED, _EXCLUSIVE = int(State.INVALID), int(State.SHARED), int(State.EXCLUSIVE)
_READABLE = frozenset(int(state) for state in READABLE)
_PENDING = frozenset(int(state) for state in PENDING)
_WRITE, _FRESH = int(Flag.WRITE), int(Flag.FRESH)
_CONFIRM_FLAG = int(Flag.CONFIRM)
_WRITE_HAVE = int(Flag.WRITE | Flag.HAVE)
_GET, _AHEAD, _CONFIRM, _ABSENT = int(Kind.GET), int(Kind.AHEAD), int(Kind.CONFIRM), int(Kind.ABSENT)
_LEVEL_READ, _LEVEL_WRITE = int(Level.READ), int(Level.WRITE)
_OK = int(Status.OK)


class Request:
    """Pages that were requested in one message."""

    __slots__ = ("count", "first_sent", "last_sent", "open", "page", "speculative")

    def __init__(self, page: int, count: int, speculative: bool, now: int) -> None:
        self.page = page
        self.count = count
        #: True for a read-ahead request, which no thread is waiting for.
        self.speculative = speculative
        self.first_sent = self.last_sent = now
        #: Pages that are neither answered nor void; None for all pages.  Data for other pages must not be
        #: installed.
        self.open: set[int] | None = None

    def awaits(self, page: int) -> bool:
        """Return whether a page is neither answered nor void."""
        left = self.open
        return self.page <= page < self.page + self.count if left is None else page in left

    def open_runs(self, page: int, count: int) -> list[tuple[int, int]]:
        """Return the pages of a range that are neither answered nor void, as (page, count)."""
        left = self.open
        if left is None:
            return [(page, count)]
        return [run for run in split_runs(page, count, left.__contains__) if run[0] in left]

    def close(self, page: int, count: int) -> bool:
        """Record that pages are answered or void; return whether any pages are still pending."""
        if self.open is None:
            if count == self.count:
                return False
            self.open = set(range(self.page, self.page + self.count))
        self.open.difference_update(range(page, page + count))
        return bool(self.open)


class FaultWait(msgspec.Struct, frozen=True, gc=False):
    """A thread that is waiting in a page fault."""

    waiter: int
    write: bool
    #: `EngineBase.ages` when the wait began.
    age: int
    #: The engine's time when the wait began.
    since: int


class Requester:
    """Fetches the pages of one region for this node's workers."""

    __slots__ = ("bulks", "is_paused", "region", "requests", "waiting")

    #: The access that workers get when a page becomes EXCLUSIVE.
    exclusive_level = _LEVEL_WRITE

    def __init__(self, region: RegionBase) -> None:
        self.region = region
        #: Request number -> pages in flight.
        self.requests: dict[int, Request] = {}
        #: Page -> the threads that are waiting in a fault on it.
        self.waiting: dict[int, list[FaultWait]] = {}
        self.bulks = BulkRequests(region, self.ask)
        #: True while faults wait for this node's turn instead of requesting their pages (`turns`).
        self.is_paused = False

    @property
    def has_waits(self) -> bool:
        """True while a fault, prefetch or pin is waiting."""
        return bool(self.waiting or self.bulks.active)

    def handlers(self) -> Handlers:
        """Return the handlers of the directory's answers; `DATA` comes through `Engine.received`."""
        return {
            Kind.GRANT: self.install,
            Kind.DECLINE: self.decline,
            Kind.VOID: self.void_request,
            Kind.LOST: self.lost,
        }

    # -- from a fault to a request -----------------------------------------------------------------------

    def fault(self, page: int, write: bool, waiter: int, worker: int, instruction: int) -> None:
        """Fetch a page or make it writable for a faulting thread."""
        region = self.region
        table = region.table
        (table.faults_write if write else table.faults_read).one(page)
        # A thread that faults again has mapped the page for which it was woken.
        region.hold.applied(waiter, region.engine.now)
        state = table.state[page]
        if state == _EXCLUSIVE or (not write and state in _READABLE):
            # Another thread's request has already fetched the page, and the wanted table allows the access.
            region.effects.append(Wake(waiter, _OK))
            return
        engine = region.engine
        if engine.dead and region.placement.directory(page) in engine.dead:
            region.effects.append(Wake(waiter, Status.PAGE_LOST, region.placement.directory(page)))
            return
        self.waiting.setdefault(page, []).append(FaultWait(waiter, write, engine.ages, engine.now))
        if self.is_paused:  # the instruction must not keep its other pages from the node that has the turn
            return
        region.hold.fault(region.base + page, waiter, worker, instruction, engine.now)
        if state in (_INVALID, _SHARED):
            guesses = self.region.read_ahead.guess(page, write)
            self.ask(page, 1, write)
            for guess in guesses:
                self.ask_ahead(guess, write)

    def set_paused(self, is_paused: bool) -> None:
        """Let further faults wait, or serve those that are waiting."""
        self.is_paused = is_paused
        if not is_paused:
            for page in list(self.waiting):
                self.serve_waiters(page, 1)

    def ask(self, page: int, count: int, write: bool) -> None:
        """Request pages that are all INVALID, or (for writing) all SHARED."""
        flags = 0
        if write:
            flags = _WRITE_HAVE if self.region.table.state[page] == _SHARED else _WRITE
        self.post(_GET, "ask-write" if write else "ask-read", page, count, flags)

    def ask_runs(self, runs: Runs, write: bool) -> None:
        """Request the missing pages of some runs, without waiting for them or reading ahead."""
        self.region.engine.changed.add(self.region.number)
        for first, pages in runs.tolist():
            if self.region.is_claiming and 0 in self.region.table.state[first : first + pages]:
                self.region.claim_around(first, pages)
            for page, count in self.region.table.missing_runs(first, first + pages, write):
                self.ask(page, count, write)

    def post(self, kind: int, event: str, page: int, count: int, flags: int) -> None:
        """Change the state of pages, and send one request per run of pages with the same directory node."""
        region = self.region
        for first, pages in region.placement.requests(page, count):
            directory = region.placement.directory(first)
            if directory in region.engine.dead:
                self._report_lost(first, pages, directory)
                continue
            region.table.transition(event, first, pages)
            number = region.engine.next_request()
            self.requests[number] = Request(first, pages, kind == _AHEAD, region.engine.now)
            region.send(directory, Message(kind, region.number, first, pages, number, region.node, flags))

    def ask_ahead(self, guess: Guess, write: bool) -> None:
        """Request pages that no thread needs yet."""
        region = self.region
        if not region.engine.has_room(region.number, guess.page, guess.pages, write):
            return
        is_taking = write and not guess.is_untouched
        for page, count in region.table.missing_runs(guess.page, guess.page + guess.pages, is_taking):
            if is_taking:  # only a transaction can take pages from their owner
                self.ask(page, count, True)
            else:
                self.post(_AHEAD, "ask-ahead", page, count, _FRESH * guess.is_untouched)

    # -- from an answer to the waiting thread ------------------------------------------------------------

    def live_runs(self, message: Message) -> list[tuple[int, int]]:
        """Return the runs (page, count) of an answer that must be installed."""
        request = self.requests.get(message.request)
        return [] if request is None else request.open_runs(message.page, message.count)

    def install(self, message: Message) -> None:
        """Let workers use pages once their `DATA` is stored in the frames or their `GRANT` has arrived."""
        request = self.requests.get(message.request)
        if request is None:
            return
        region = self.region
        flags = message.flags
        write = flags & _WRITE
        runs = self.live_runs(message)
        self._close(message.request, request, message.page, message.count)
        for page, count in runs:
            region.table.transition("install-exclusive" if write else "install-shared", page, count)
            region.table.versions.run(page, count)
            if flags & _FRESH:
                region.effects.append(Fill(region.number, page, count))
            level = self.exclusive_level if write else _LEVEL_READ
            region.effects.append(Raise(region.number, page, count, level))
            self.serve_waiters(page, count)
        if flags & _CONFIRM_FLAG:
            confirm = Message(
                _CONFIRM, region.number, message.page, message.count, message.request, region.node
            )
            region.send(region.placement.directory(message.page), confirm)

    def serve_waiters(self, page: int, count: int) -> None:
        """Wake the threads that can continue after a change of state; request pages again for the others."""
        waiting = self.waiting
        if waiting:
            if count == 1:
                if page in waiting:
                    self._serve_page(page)
            else:
                for waited in [p for p in waiting if page <= p < page + count]:
                    if waited in waiting:  # serving one page may also have served others
                        self._serve_page(waited)
        if self.bulks.active:
            self.bulks.pages_changed(page, count)

    def _serve_page(self, page: int) -> None:
        region = self.region
        state = region.table.state[page]
        left = []
        for wait in self.waiting.pop(page):
            if state == _EXCLUSIVE or (not wait.write and state in _READABLE):
                region.hold.granted(wait.waiter, region.base + page, region.engine.now)
                region.effects.append(Wake(wait.waiter, _OK))
                region.engine.recheck_soon()
            else:
                left.append(wait)
        if left:
            self.waiting[page] = left
            if state in (_INVALID, _SHARED):
                self.ask(page, 1, any(wait.write for wait in left))

    def _close(self, number: int, request: Request, page: int, count: int) -> None:
        """Mark pages of a request as answered or void, and drop the request once none are pending."""
        if not request.close(page, count):
            del self.requests[number]

    # -- the fast path ----------------------------------------------------------------------------------

    def adopt(self, number: int, page: int, count: int, speculative: bool, now: int) -> None:
        """Wait for pages that the fast path has requested.  A request may be adopted in several parts."""
        known = self.requests.get(number)
        request = self.requests[number] = Request(page, count, speculative, now)
        if known is not None:
            left = request.open = {*range(page, page + count)}
            left.update(known.open or range(known.page, known.page + known.count))
            request.page, request.count = min(left), max(left) + 1 - min(left)

    # -- declined and void read-ahead -------------------------------------------------------------------

    def decline(self, message: Message) -> None:
        """Reset pages to INVALID after the directory has declined a read-ahead request for them."""
        request = self.requests.get(message.request)
        if request is None:
            return
        if not request.speculative:
            text = f"request {message.request} was declined, although it is not speculative"
            raise self.region.error(message.page, text)
        runs = self.live_runs(message)
        self._close(message.request, request, message.page, message.count)
        region = self.region
        for page, count in runs:
            region.table.transition("declined", page, count)
            self.serve_waiters(page, count)

    def void_ahead(self, page: int, count: int) -> None:
        """Mark pages in state AHEAD as void, because an invalidation has overtaken their data."""
        for number, request in list(self.requests.items()):
            if request.speculative:
                low = max(page, request.page)
                high = min(page + count, request.page + request.count)
                if low < high:
                    self._close(number, request, low, high - low)

    # -- waits that end without a page -------------------------------------------------------------------

    def cancel(self, waiter: int) -> bool:
        """End a wait with `CANCELLED`; return False if `waiter` is not waiting in this region."""
        for page, waits in self.waiting.items():
            ended = [wait for wait in waits if wait.waiter == waiter]
            if ended:
                self._end(page, ended, Status.CANCELLED)
                return True
        return self.bulks.cancel(waiter)

    def worker_left(self, owns: Callable[[int], bool], worker: int) -> None:
        """Forget the threads of a worker.

        `owns` returns whether a waiter belongs to that worker.
        """
        for page in list(self.waiting):
            self._keep(page, [wait for wait in self.waiting[page] if not owns(wait.waiter)])
        self.bulks.forget(owns)

    def awaited_runs(self) -> list[tuple[int, int]]:
        """Return the ranges (page, count) that faults, prefetches and pins still need."""
        runs = [(page, 1) for page in self.waiting]
        for bulk in self.bulks.active:
            first = bulk.page if bulk.pin else bulk.cursor
            runs.append((first, bulk.end - first))
        return runs

    def asked_nodes(self, low: int, high: int) -> set[int]:
        """Return the directory nodes that have yet to answer requests for pages in [low, high)."""
        asked = (it.page for it in self.requests.values() if it.page < high and low < it.page + it.count)
        return {self.region.placement.directory(page) for page in asked}

    def overdue_pages(self, age: int) -> set[int]:
        """Return the pages whose waits `expire_waits` would end."""
        pages = {page for page, waits in self.waiting.items() if any(wait.age <= age for wait in waits)}
        return pages | {bulk.cursor for bulk in self.bulks.active if bulk.age <= age}

    def expire_waits(self, age: int) -> None:
        """Time out the waits that began at or before `age`.  Pages that arrive late are still installed."""
        for page, waits in list(self.waiting.items()):
            late = [wait for wait in waits if wait.age <= age]
            if late:
                self._end(page, late, Status.PAGE_TIMEOUT, self.region.culprit(page))
        self.bulks.expire(age)

    def end_all(self, status: Status) -> None:
        """End every wait with `status`, and ignore late answers."""
        for page, waits in list(self.waiting.items()):
            self._end(page, waits, status)
        self.requests.clear()
        self.bulks.end_all(status)

    def _end(self, page: int, ended: list[FaultWait], status: Status, peer: int = -1) -> None:
        region = self.region
        for wait in ended:
            region.hold.ended(wait.waiter, region.engine.now)
            region.effects.append(Wake(wait.waiter, int(status), peer))
        self._keep(page, [wait for wait in self.waiting[page] if wait not in ended])

    def _keep(self, page: int, waits: list[FaultWait]) -> None:
        if waits:
            self.waiting[page] = waits
        else:
            del self.waiting[page]

    # -- pages that were lost with a node ----------------------------------------------------------------

    def directory_lost(self, node: int) -> None:
        """Abandon the requests to a dead directory node.  Pages that are already here stay usable."""
        region = self.region
        directory, state = region.placement.directory, region.table.state
        for number, request in list(self.requests.items()):
            if directory(request.page) == node:
                del self.requests[number]
                for page in range(request.page, request.page + request.count):
                    if state[page] in _PENDING:
                        region.table.transition("abandon", page, 1)
                        self._report_lost(page, 1, node)
        for page in [page for page in self.waiting if directory(page) == node]:
            self._end(page, self.waiting[page], Status.PAGE_LOST, node)

    def void_request(self, message: Message) -> None:
        """Abandon a request that a dead node should have answered, unless its data is already installed."""
        region = self.region
        page, count = message.page, message.count
        request = self.requests.get(message.request)
        if request is None or not request.awaits(page):
            return  # the data was installed, and the CONFIRM is on its way
        self._close(message.request, request, page, count)
        region.table.transition("abandon", page, count)
        absent = Message(_ABSENT, region.number, page, count, message.request, region.node)
        region.send(region.placement.directory(page), absent)
        self.serve_waiters(page, count)

    def lost(self, message: Message) -> None:
        """Abandon pages whose only copy was lost with the node named in a LOST message."""
        request = self.requests.get(message.request)
        if request is None:
            return
        runs = self.live_runs(message)
        self._close(message.request, request, message.page, message.count)
        for page, count in runs:
            self.region.table.transition("abandon", page, count)
            self._report_lost(page, count, message.node)

    def _report_lost(self, page: int, count: int, peer: int) -> None:
        """End the waits for pages that were lost with node `peer`."""
        for waited in [p for p in self.waiting if page <= p < page + count]:
            self._end(waited, self.waiting[waited], Status.PAGE_LOST, peer)
        self.bulks.lose(page, count, peer)
