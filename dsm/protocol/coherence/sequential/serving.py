"""The serving side of sequential consistency: the directory assigns pages, and the holder sends them.

For a read fault, the directory node of the page receives the `GET` (`Directory.get`) and asks the owner to
send the page (`FETCH`).  On the owner, `Holder.revoke` revokes the workers' write access and sends the page
to the requester as `DATA`.  For a write fault, the directory first invalidates all other copies.

* A page is in one transaction at a time (ordering rule 5); requests for it queue in order of arrival.  The
  transaction ends once any later message from the directory to the requester is sure to arrive after the
  pages.  If the directory node sent the pages itself, the transaction ends immediately, because a connection
  preserves order.  Otherwise, it ends when the requester confirms that the pages have arrived.
* Read-ahead requests are not part of transactions.  They are served immediately or declined, so they never
  make a writer wait.
* A revocation waits for hold times and pins.  Then the workers lose access, and once all of them have
  acknowledged this, the node reads or discards the frame (ordering rule 7).
"""

from __future__ import annotations

import itertools
from collections.abc import Callable

from msgspec.structs import replace

from dsm.base.limits import UNAPPLIED_MAX_NS
from dsm.errors import InternalError
from dsm.protocol.coherence.base import Handlers, RegionBase
from dsm.protocol.coherence.messages import Discard, Flag, Kind, Level, Lower, Message, SendPages
from dsm.protocol.coherence.page_table.copysets import nodes_in
from dsm.protocol.coherence.page_table.states import HOLDING, READABLE, State
from dsm.protocol.coherence.page_table.table import LOST, split_runs
from dsm.protocol.coherence.sequential.requester import Requester
from dsm.protocol.coherence.sequential.transactions import (
    NO_SOURCE,
    CopyRemoval,
    CopySearch,
    DirectoryTransaction,
)

# Plain integers: arithmetic with members of an IntEnum or IntFlag costs up to a microsecond.
_WRITE, _HAVE, _SPECULATIVE, _CONFIRM_FLAG = (
    int(flag) for flag in (Flag.WRITE, Flag.HAVE, Flag.SPECULATIVE, Flag.CONFIRM)
)
_FRESH = int(Flag.FRESH)
_FRESH_GRANT = int(Flag.WRITE | Flag.FRESH)
_GRANT, _DECLINE, _LOST, _VOID = int(Kind.GRANT), int(Kind.DECLINE), int(Kind.LOST), int(Kind.VOID)
_FETCH, _INVALIDATE, _INVALIDATED = int(Kind.FETCH), int(Kind.INVALIDATE), int(Kind.INVALIDATED)
_DATA, _LOCATE, _PRESENT, _ABSENT = int(Kind.DATA), int(Kind.LOCATE), int(Kind.PRESENT), int(Kind.ABSENT)
_LEVEL_NONE, _LEVEL_READ = int(Level.NONE), int(Level.READ)
_AHEAD = int(State.AHEAD)
_READABLE = frozenset(int(state) for state in READABLE)
_HOLDING = frozenset(int(state) for state in HOLDING)
#: States in which no worker may write to the page, so a copy can be sent at any time.
_READ_ONLY = frozenset({int(State.SHARED), int(State.UPGRADING)})
#: How often to check whether a woken thread has mapped its page.
_POLL_NS = 20_000

assert _POLL_NS < UNAPPLIED_MAX_NS


class Directory:
    """Manages the owner, copyset and transactions of the pages whose directory node is this node."""

    __slots__ = ("busy", "region")

    def __init__(self, region: RegionBase) -> None:
        self.region = region
        #: Page -> the transaction or search that it is part of.
        self.busy: dict[int, DirectoryTransaction | CopySearch] = {}

    def handlers(self) -> Handlers:
        """Return the handlers of the messages to a directory."""
        return {
            Kind.GET: self.get,
            Kind.AHEAD: self.ahead,
            Kind.INVALIDATED: self.invalidated,
            Kind.CONFIRM: self.confirm,
        }

    # -- requests ----------------------------------------------------------------------------------------

    def get(self, message: Message) -> None:
        """Serve a GET."""
        self.serve(message, message.page, message.count)

    def serve(self, message: Message, page: int, count: int) -> None:
        """Serve a GET: start transactions for idle pages, and queue the request for busy ones."""
        for run, pages in self.uniform_runs(page, count):
            transaction = self.busy.get(run)
            if transaction is None:
                self._start(message, run, pages)
            else:
                transaction.queue.append((message, run, pages))

    def uniform_runs(self, page: int, count: int) -> list[tuple[int, int]]:
        """Split a range wherever the owner, copyset or transaction changes."""
        runs = self.region.table.directory_runs(page, count)
        if not self.busy:
            return runs
        return [part for run in runs for part in split_runs(*run, self.busy.get)]

    def ahead(self, message: Message) -> None:
        """Serve the pages of a read-ahead that are idle, and decline the others."""
        region = self.region
        table = region.table
        node = message.node
        bit = 1 << node
        for page, count in self.uniform_runs(message.page, message.count):
            owner = table.owner[page]
            has_it = owner == node + 1 or (owner and table.copysets.of(page) & bit)
            if page in self.busy or has_it or owner >= LOST or (owner and message.flags & _FRESH):
                answer = Message(_DECLINE, region.number, page, count, message.request, node)
                region.send(node, answer)
            elif owner == 0:
                self._record(node, page, count, True)
                flags = _FRESH_GRANT | _SPECULATIVE
                grant = Message(_GRANT, region.number, page, count, message.request, node, flags)
                region.send(node, grant)
            else:
                self._record(node, page, count, False)
                # Keep the value: under bounded staleness, it is the time of the request.
                fetch = replace(message, kind=_FETCH, page=page, count=count, flags=_SPECULATIVE)
                region.send(owner - 1, fetch)

    # -- a transaction -----------------------------------------------------------------------------------

    def _start(self, message: Message, page: int, count: int) -> None:
        """Serve a GET for idle pages that have the same owner and copyset.

        For a write, first invalidate all other copies.
        """
        region = self.region
        table = region.table
        node = message.node
        owner = table.owner[page]
        if owner == 0:
            grant = Message(_GRANT, region.number, page, count, message.request, node, _FRESH_GRANT)
            region.send(node, grant)
            self._record(node, page, count, True)
            return
        if owner >= LOST:
            self._report_lost(message, page, count, owner - LOST)
            return
        transaction = DirectoryTransaction(message, page, count)
        self.busy.update(dict.fromkeys(range(page, page + count), transaction))
        if not message.flags & _WRITE:
            if owner == node + 1:
                raise region.error(page, f"node {node} requested a copy of page {page}, which it owns")
            transaction.source = owner - 1
            fetch = Message(_FETCH, region.number, page, count, message.request, node)
            region.send(owner - 1, fetch)
            return
        bit = 1 << node
        copyset = table.copysets.of(page)
        others = copyset & ~bit
        if message.flags & _HAVE and copyset & bit:
            transaction.upgrade = True
        elif owner == node + 1:
            raise region.error(page, f"node {node} owns page {page} but has no copy of it")
        else:
            others &= ~(1 << (owner - 1))
        transaction.awaiting = others
        if not others:
            self._grant(transaction)
            return
        invalidate = Message(_INVALIDATE, region.number, page, count, message.request, node)
        for holder in nodes_in(others):
            region.send(holder, invalidate)

    def invalidated(self, message: Message) -> None:
        """Record that a holder has dropped its copies.  After the last holder, grant write access."""
        transaction = self._find(message.page, message.count, "INVALIDATED")
        transaction.awaiting &= ~(1 << message.node)
        if not transaction.awaiting:
            self._grant(transaction)

    def _grant(self, transaction: DirectoryTransaction) -> None:
        """Grant write access, now that all other copies except the owner's are invalidated."""
        region = self.region
        asked = transaction.message
        page, count, number, node = transaction.page, transaction.count, asked.request, asked.node
        if node in region.engine.dead:
            self._abandon(transaction)
        elif transaction.upgrade:
            region.send(node, Message(_GRANT, region.number, page, count, number, node, _WRITE))
            self._complete(transaction)
        else:
            owner = region.table.owner[page] - 1
            if owner in region.engine.dead:
                region.table.lose(page, count, owner)
                self._report_lost(asked, page, count, owner)
                self._end(transaction)
                return
            transaction.source = owner
            region.send(owner, Message(_FETCH, region.number, page, count, number, node, _WRITE))

    def sent(self, page: int, count: int) -> None:
        """Complete a transaction for pages that this node owned and has sent itself."""
        self._complete(self._find(page, count, "sent"))

    def confirm(self, message: Message) -> None:
        """Complete a transaction whose requester has installed the pages that another node sent."""
        self._complete(self._find(message.page, message.count, "CONFIRM"))

    def _complete(self, transaction: DirectoryTransaction) -> None:
        """Record which pages the requester has, and serve the next request."""
        asked = transaction.message
        if asked.node in self.region.engine.dead:
            self._abandon(transaction)
            return
        self._record(asked.node, transaction.page, transaction.count, bool(asked.flags & _WRITE))
        self._end(transaction)

    def _record(self, node: int, page: int, count: int, exclusive: bool) -> None:
        """Record that a node has a copy of the pages or, with `exclusive`, the only copy."""
        table = self.region.table
        copysets = table.copysets
        if count == 1:
            if exclusive:
                table.owner[page] = node + 1
            copysets.assign(page, 1, 1 << node if exclusive else copysets.of(page) | 1 << node)
        elif exclusive:
            table.owners[page : page + count] = node + 1
            copysets.assign(page, count, 1 << node)
        else:
            copysets.add(slice(page, page + count), 1 << node)

    def _end(self, ended: DirectoryTransaction | CopySearch, dead: int = -1) -> None:
        """End a transaction or search, and serve the requests that were waiting for its pages.

        If the owner has died in the meantime, or a live owner may have sent the pages to the node `dead`,
        search for copies first.
        """
        page, count = ended.page, ended.count
        for p in range(page, page + count):
            del self.busy[p]
        region = self.region
        owner = region.table.owner[page]
        if dead >= 0:
            self._search(page, count, dead)
        elif 0 < owner < LOST and owner - 1 in region.engine.dead:
            self._search(page, count, owner - 1)
        for queued in ended.queue:
            self.serve(*queued)

    def end_removal(self, removal: CopyRemoval) -> None:
        """End an eviction in the same way as a transaction."""
        owner = self.region.table.owner[removal.page] - 1
        for page, count in removal.runs:
            for p in range(page, page + count):
                del self.busy[p]
            if owner in self.region.engine.dead:
                self._search(page, count, owner)
        for queued in removal.queue:
            self.serve(*queued)

    def _find(self, page: int, count: int, event: str) -> DirectoryTransaction:
        transaction = self.busy.get(page)
        if (
            not isinstance(transaction, DirectoryTransaction)
            or transaction.page != page
            or transaction.count != count
        ):
            raise self.region.error(page, f"{event} for pages {page}+{count}: no such transaction")
        return transaction

    def blocked_by(self, page: int) -> int:
        """Return a node whose answer `page` is waiting for; -1 if the page is not in a transaction."""
        transaction = self.busy.get(page)
        return -1 if transaction is None else transaction.blocked_by()

    # -- when a node dies --------------------------------------------------------------------------------

    def node_lost(self, node: int, withdraw: Callable[[int, int], bool]) -> None:
        """Recover the transactions in which a dead node took part, and the pages that it owned.

        Parameters
        ----------
        node
            The dead node.
        withdraw
            `Holder.withdraw` of this node.
        """
        table = self.region.table
        bit = 1 << node
        table.copysets.forget(node)
        active = list(dict.fromkeys(self.busy.values()))
        for each in active:
            each.queue = [queued for queued in each.queue if queued[0].node != node]
        for each in active:
            if isinstance(each, CopyRemoval):
                continue  # see `CopyRemovals.node_lost`
            if isinstance(each, CopySearch):
                each.node_lost(node)
                self._conclude(each)
            elif each.source == NO_SOURCE:
                missing = each.awaiting & bit
                each.awaiting &= ~bit
                if missing and not each.awaiting:
                    self._grant(each)
            elif each.source == self.region.node:
                # A revocation that has already started completes as usual, even if the requester is dead.
                if each.message.node == node and withdraw(each.page, each.count):
                    each.source = NO_SOURCE
                    self._abandon(each)
            elif each.message.node == node:
                self._abandon(each)
            elif each.source == node:
                asked = each.message
                void = Message(_VOID, asked.region, each.page, each.count, asked.request, asked.node)
                self.region.send(asked.node, void)
        for page, count in table.owned_by(node):
            self._search_idle(page, count, node)

    def _abandon(self, transaction: DirectoryTransaction) -> None:
        """End a transaction whose requester has died.  The only copy of the pages may have been lost."""
        asked = transaction.message
        page, count, source = transaction.page, transaction.count, transaction.source
        region = self.region
        table = region.table
        if asked.flags & _WRITE:
            if transaction.upgrade or source == region.node:
                table.lose(page, count, asked.node)
            else:  # only the owner's copy is left, and it may be in flight to the dead node
                owner = table.owner[page] - 1
                table.copysets.assign(page, count, 0 if owner in region.engine.dead else 1 << owner)
                if source != NO_SOURCE and owner not in region.engine.dead:
                    self._end(transaction, asked.node)
                    return
        self._end(transaction)

    def _search_idle(self, page: int, count: int, dead: int) -> None:
        """Search for copies of the pages that are not in a transaction."""
        for run, pages in self.uniform_runs(page, count):
            if run not in self.busy:
                for first, number in self.region.placement.requests(run, pages):
                    self._search(first, number, dead)

    def _search(self, page: int, count: int, dead: int) -> None:
        """Ask the nodes in the copyset which of these idle pages they have, after node `dead` has died."""
        region = self.region
        table = region.table
        copyset = table.copysets.of(page)
        if not copyset:
            table.lose(page, count, dead)
            return
        search = CopySearch(page, count, copyset, dead)
        self.busy.update(dict.fromkeys(range(page, page + count), search))
        for holder in list(search.unanswered):
            region.send(holder, Message(_LOCATE, region.number, page, count, 0, region.node))

    def located(self, message: Message) -> None:
        """Record a node's answer to a LOCATE, or the ABSENT with which it answered a VOID."""
        transaction = self.busy.get(message.page)
        if isinstance(transaction, CopySearch):
            try:
                transaction.answered(message)
            except InternalError as error:
                raise self.region.error(message.page, str(error)) from None
            self._conclude(transaction)
            return
        transaction = self._find(message.page, message.count, "ABSENT")
        if transaction.source not in self.region.engine.dead:
            text = f"node {message.node} abandoned page {message.page}, which is in flight to it"
            raise self.region.error(message.page, text)
        self._end(transaction)

    def _conclude(self, search: CopySearch) -> None:
        """Choose a new owner among the nodes that have a copy, once all have answered."""
        if search.unanswered:
            return
        table = self.region.table
        for page, holders in zip(range(search.page, search.page + search.count), search.found, strict=True):
            if holders:
                table.owner[page] = (holders & -holders).bit_length()
                table.copysets.assign(page, 1, holders)
            else:
                table.lose(page, 1, search.dead)
        self._end(search)

    def _report_lost(self, message: Message, page: int, count: int, dead: int) -> None:
        """Tell a requester that the pages were lost with a node."""
        region = self.region
        region.send(message.node, Message(_LOST, region.number, page, count, message.request, dead))


def _pages(message: Message) -> range:
    return range(message.page, message.page + message.count)


def _overlaps(message: Message, page: int, count: int) -> bool:
    return message.page < page + count and page < message.page + message.count


class Holder:
    """Sends or drops the pages of this node when a directory requests it.

    A *revocation* is a FETCH or INVALIDATE that has not been answered yet.
    """

    __slots__ = (
        "_lowered_pages",
        "deadline",
        "directory",
        "lowering",
        "postponed",
        "region",
        "requester",
        "timestamp",
    )

    #: States in which this node's copy can replace a page whose owner died.
    surviving = _READABLE

    def __init__(self, region: RegionBase, requester: Requester, directory: Directory) -> None:
        self.region = region
        self.requester = requester
        self.directory = directory
        #: Revocations that have not started yet, in order of arrival.
        self.postponed: list[Message] = []
        #: Token of a `Lower` -> the revocation that is waiting for it.  There can be thousands.
        self.lowering: dict[int, Message] = {}
        #: The pages of these revocations, which never overlap.
        self._lowered_pages: set[int] = set()
        #: When to retry revocations that are waiting for a hold time; None if there are none.
        self.deadline: int | None = None
        #: The `value` of DATA messages; 0 without replicas.
        self.timestamp = 0

    def handlers(self) -> Handlers:
        """Return the handlers of the messages to a holder."""
        return {Kind.FETCH: self.revoke, Kind.INVALIDATE: self.revoke, Kind.LOCATE: self.locate}

    @property
    def pending(self) -> list[Message]:
        """The revocations that have not been answered yet."""
        return [*self.lowering.values(), *self.postponed]

    def revoke(self, message: Message) -> None:
        """Send pages to a requester (FETCH) or drop the copies (INVALIDATE), as soon as that is allowed."""
        if self._follows_another(message) or self._must_wait(message):
            self._postpone(message)
        else:
            self._start(message)

    def _follows_another(self, message: Message) -> bool:
        """Return whether an earlier revocation of some of these pages is still open (ordering rule 64)."""
        if not self._lowered_pages.isdisjoint(_pages(message)):
            return True
        return any(_overlaps(each, message.page, message.count) for each in self.postponed)

    def _postpone(self, message: Message) -> None:
        """Queue a revocation.  Split a read-ahead at pins, so that a pin delays only its own pages."""
        page, end = message.page, message.page + message.count
        pins = self.region.pins if message.flags & _SPECULATIVE else ()
        cuts = sorted({edge for pin in pins for edge in pin[:2] if page < edge < end})
        if not cuts:
            self.postponed.append(message)
            return
        for low, high in itertools.pairwise((page, *cuts, end)):
            self.revoke(replace(message, page=low, count=high - low))

    def _must_wait(self, message: Message) -> bool:
        """Return whether a revocation must wait for a pin or hold time, and record when to retry."""
        region = self.region
        page, count = message.page, message.count
        takes_all = message.kind == _INVALIDATE or message.flags & _WRITE
        if not takes_all and self._is_read_only(page, count):
            return False
        if self.is_pinned(page, count, bool(takes_all)):
            return True
        now = region.engine.now
        until = region.hold.until(region.base + page, count, now)
        if not until:
            return False
        if region.hold.unapplied:
            until = min(until, now + _POLL_NS)
        if self.deadline is None or until < self.deadline:
            self.deadline = until
            region.engine.held_back.add(region.number)
        return True

    def is_pinned(self, page: int, count: int, takes_all: bool) -> bool:
        """Return whether a pin blocks an invalidation (`takes_all`) or a downgrade of the range."""
        end = page + count
        for low, high, write in self.region.pins:
            if low < end and page < high and (takes_all or write):
                return True
        return any(bulk.holds(page, end, takes_all) for bulk in self.requester.bulks.active)

    def _is_read_only(self, page: int, count: int) -> bool:
        """Return whether these pages are already read-only, and so can be sent without a downgrade.

        A FETCH for read-only pages must not wait, because a page may be UPGRADING here, and its grant comes
        only after the FETCH.
        """
        return _READ_ONLY.issuperset(self.region.table.state[page : page + count])

    def _start(self, message: Message) -> None:
        region = self.region
        page, count = message.page, message.count
        table = region.table
        if message.kind == _FETCH and not message.flags & _WRITE:
            if self._is_read_only(page, count):
                self._answer(message)
                return
            if message.flags & _SPECULATIVE and self._start_parts(message):
                return
            table.transition("downgrade", page, count)
        else:
            before = bytes(table.state[page : page + count])
            if _AHEAD in before:
                self.requester.void_ahead(page, count)
            table.transition("invalidate", page, count)
            if _HOLDING.isdisjoint(before):
                self._answer(message)
                self.requester.serve_waiters(page, count)
                return
        self.lower(message)

    def lower(self, message: Message) -> None:
        """Revoke the workers' access for a FETCH or INVALIDATE whose pages have their transient state."""
        region = self.region
        page, count = message.page, message.count
        level = _LEVEL_READ if message.kind == _FETCH and not message.flags & _WRITE else _LEVEL_NONE
        self._lowered_pages.update(_pages(message))
        self.requester.bulks.rewind(page, count)
        token = region.engine.next_token(region)
        self.lowering[token] = message
        region.effects.append(Lower(region.number, page, count, level, token))

    def _start_parts(self, message: Message) -> bool:
        """Split a speculative FETCH into read-only and other runs; return False if no split is needed.

        There is no transaction for these pages, so some may be UPGRADING, and their grant must not arrive
        during a `Lower`.  (The FETCH of a transaction has a single answer, and no grant can arrive before
        that answer.)
        """
        state = self.region.table.state
        runs = split_runs(message.page, message.count, lambda page: state[page] in _READ_ONLY)
        if len(runs) == 1:
            return False
        for page, count in runs:
            self._start(replace(message, page=page, count=count))
        return True

    def lowered(self, token: int) -> None:
        """Answer a revocation after every worker of this node has lost access."""
        message = self.lowering.pop(token)
        self._lowered_pages.difference_update(_pages(message))
        region = self.region
        page, count = message.page, message.count
        if message.kind == _FETCH and not message.flags & _WRITE:
            region.table.transition("downgraded", page, count)
            self._answer(message)
        else:
            region.table.transition("invalidated", page, count)
            self._answer(message)
            region.effects.append(Discard(region.number, page, count))
        self.requester.serve_waiters(page, count)
        self.resume()

    def _answer(self, asked: Message) -> None:
        region = self.region
        if asked.kind == _INVALIDATE:
            region.invalidations += asked.count
            done = Message(_INVALIDATED, region.number, asked.page, asked.count, asked.request, region.node)
            region.send(region.placement.directory(asked.page), done)
            return
        page, count, flags = asked.page, asked.count, asked.flags
        is_unconfirmed = flags & _SPECULATIVE or region.placement.directory(page) == region.node
        if not is_unconfirmed:
            flags |= _CONFIRM_FLAG
        data = Message(_DATA, region.number, page, count, asked.request, asked.node, flags, self.timestamp)
        region.effects.append(SendPages(asked.node, data))
        if is_unconfirmed and not flags & _SPECULATIVE:
            self.directory.sent(page, count)

    # -- waiting revocations -----------------------------------------------------------------------------

    def resume(self) -> None:
        """Start the revocations that no longer need to wait for a hold time, pin or earlier revocation."""
        if self.deadline is not None:
            self.deadline = None
            self.region.engine.held_back.discard(self.region.number)
        postponed, self.postponed = self.postponed, []
        for message in postponed:
            self.revoke(message)

    def recheck_soon(self) -> None:
        """Bring `deadline` forward to at most `_POLL_NS` from now."""
        soon = self.region.engine.now + _POLL_NS
        if self.deadline is not None and soon < self.deadline:
            self.deadline = soon

    # -- when a node dies --------------------------------------------------------------------------------

    def directory_lost(self, node: int) -> None:
        """Drop the revocations that a dead directory node requested, unless they have started."""
        directory = self.region.placement.directory
        self._drop_postponed(lambda each: directory(each.page) == node)

    def withdraw(self, page: int, count: int) -> bool:
        """Drop the revocation of these pages for a dead requester; return False if it has started."""
        return self._drop_postponed(
            lambda each: not each.flags & _SPECULATIVE and _overlaps(each, page, count)
        )

    def _drop_postponed(self, is_obsolete: Callable[[Message], bool]) -> bool:
        kept = [each for each in self.postponed if not is_obsolete(each)]
        if len(kept) == len(self.postponed):
            return False
        self.postponed = kept
        self.region.engine.resume_later(self.region)
        return True

    def locate(self, message: Message) -> None:
        """Tell the directory which of these pages this node has, because their owner or next owner died."""
        region = self.region
        state = region.table.state
        self.withdraw(message.page, message.count)
        for page, count in split_runs(message.page, message.count, lambda p: state[p] in self.surviving):
            present = state[page] in self.surviving
            if not present:
                self._abandon_ahead(page, page + count)
            kind = _PRESENT if present else _ABSENT
            answer = Message(kind, region.number, page, count, message.request, region.node)
            region.send(region.placement.directory(page), answer)
            if not present:
                self.requester.serve_waiters(page, count)

    def _abandon_ahead(self, page: int, end: int) -> None:
        """Stop waiting for read-ahead pages that a dead node should have sent."""
        region = self.region
        for p in range(page, end):
            if region.table.state[p] == _AHEAD:
                self.requester.void_ahead(p, 1)
                region.table.transition("declined", p, 1)
