"""The home: keeps the master copies of pages, tracks which nodes have copies, and applies diffs.

The home's own bit is never set in a copyset.  At the home of a page, INVALID means that the page is *fresh*:
no node has touched it, so there is nothing to send.  A copyset only grows, so it may list nodes that have
dropped their copies.

Pages are sent even while this node's workers are writing to them.  This is safe because a thread may read the
written bytes only after it has synchronized with the writer.  For the same reason, diffs are stored while
workers are writing to other bytes (ordering rule 9).  If a page has a twin, the driver sends the twin
instead, because a write that is undone before the release causes no notice (ordering rule 8).
"""

from __future__ import annotations

from functools import partial

import numpy as np
from msgspec.structs import replace

from dsm.protocol.coherence.base import Handlers
from dsm.protocol.coherence.messages import (
    Apply,
    Fill,
    Flag,
    Kind,
    Level,
    Lower,
    Message,
    Raise,
    Runs,
    SendPages,
)
from dsm.protocol.coherence.page_table.copysets import MESSAGE_MASK, NODES_PER_MESSAGE
from dsm.protocol.coherence.page_table.states import PENDING, State
from dsm.protocol.coherence.release.base import ReleaseBase
from dsm.protocol.coherence.release.home_table import Phase
from dsm.protocol.coherence.release.requester import ReleaseRequester
from dsm.protocol.coherence.release.runs import NONE, Pages, count_of, equal_runs, pages_of, runs_of
from dsm.protocol.coherence.release.writer import Writer

_INVALID, _EXCLUSIVE, _DOWNGRADING = int(State.INVALID), int(State.EXCLUSIVE), int(State.DOWNGRADING)
_INVALIDATING = int(State.INVALIDATING)
_PENDING = frozenset(int(state) for state in PENDING)
_IS_PENDING = np.array([state in PENDING for state in State])
_HOME, _FRESH = int(Flag.HOME), int(Flag.FRESH)
_GRANT, _DATA, _LOST, _MOVED, _REFUSED, _DIFFED = (
    int(k) for k in (Kind.GRANT, Kind.DATA, Kind.LOST, Kind.MOVED, Kind.REFUSED, Kind.DIFFED)
)
_HOLDERS = int(Kind.HOLDERS)
_READ_LEVEL = int(Level.READ)


class Home:
    """This node in its role as the home of pages in one region."""

    __slots__ = ("lowering", "queue", "region", "requester", "writer")

    def __init__(self, region: ReleaseBase, requester: ReleaseRequester, writer: Writer) -> None:
        self.region = region
        self.requester = requester
        self.writer = writer
        #: Page -> requests, or parts of them, that are waiting for it, in order of arrival.
        self.queue: dict[int, list[Message]] = {}
        #: Token of a `Lower` -> pages (first, count) to which workers are losing write access.
        self.lowering: dict[int, tuple[int, int]] = {}

    def handlers(self) -> Handlers:
        """Return the handlers of the messages to a home; `DIFF` comes through `Engine.diff_arrived`."""
        return {
            Kind.GET: self.request,
            Kind.AHEAD: self.request,
            Kind.HOLDERS: self.add_holders,
        }

    # -- requests ------------------------------------------------------------------------------------------

    def request(self, message: Message) -> None:
        """Serve a GET or AHEAD.  For pages that cannot be served now, queue or forward the request."""
        if message.node != self.region.node:
            self._request(message)
            return
        # This node sent the request to itself, or it sent the request twice and the first answer made it the
        # home.
        for page, count in self.requester.live_runs(message):
            self._request(replace(message, page=page, count=count))

    def _request(self, message: Message) -> None:
        placement = self.region.placement
        for page, count in placement.requests(message.page, message.count):
            if placement.is_unclaimed(page):
                self._assign_blocks(message, page, count)
            elif placement.is_mine(page):
                self._serve(message, page, count)
            else:
                self._pass_on(message, page, count)

    def _assign_blocks(self, message: Message, page: int, count: int) -> None:
        """As the arbiter, make the requester the home of the blocks it touches first (ordering rule 16)."""
        region = self.region
        requester = message.node
        for low, pages in region.placement.claim(page, count, requester):
            moved = Message(_MOVED, region.number, low, pages, message.request, requester, 0, requester)
            region.send(requester, moved)
        self._answer(message, page, count, fresh=True)

    def _pass_on(self, message: Message, page: int, count: int) -> None:
        """Forward a request to the home, and tell the requester which node that is."""
        region = self.region
        home = region.placement.directory(page)
        requester = message.node
        if home in region.engine.dead:
            region.send(requester, Message(_LOST, region.number, page, count, message.request, home))
            return
        if requester not in (home, region.node):
            moved = Message(_MOVED, region.number, page, count, message.request, requester, 0, home)
            region.send(requester, moved)
        region.send(home, replace(message, page=page, count=count))

    def _serve(self, message: Message, page: int, count: int) -> None:
        """Serve pages whose home is this node, in runs of pages with the same state."""
        replica = self.region.replica
        if replica:
            replica.restore(np.arange(page, page + count))
            is_move = message.flags & _HOME and message.node != self.region.node
            if is_move and not replica.offer(
                page, count, partial(self.request, replace(message, page=page, count=count))
            ):
                return
        states, end = bytes(self.region.table.state[page : page + count]), page + count
        while states:
            rest = states.lstrip(states[:1])
            self._serve_run(message, end - len(states), len(states) - len(rest))
            states = rest

    def _serve_run(self, message: Message, page: int, count: int) -> None:
        state = self.region.table.state[page]
        if state == _EXCLUSIVE and message.flags & _HOME:
            self._prepare_move(message, page, count)
        elif state in (_DOWNGRADING, _INVALIDATING):
            self._enqueue(message, page, count)
        else:
            self._answer(message, page, count, fresh=state == _INVALID or state in _PENDING)

    def _prepare_move(self, message: Message, page: int, count: int) -> None:
        """Flush pages whose home is to move, so that the copies here are clean.  Pinned ones must wait."""
        pages = np.arange(page, page + count)
        for is_pinned, low, number in equal_runs(pages, self.region.pinned(pages, write=True)):
            if not is_pinned:
                self.lower(low, number)
            self._enqueue(message, low, number)

    def lower(self, page: int, count: int) -> None:
        """Revoke write access to pages before their frames are read."""
        region = self.region
        region.is_active = True
        region.table.transition("downgrade", page, count)
        self.requester.bulks.rewind(page, count)
        token = region.engine.next_token(region)
        self.lowering[token] = page, count
        region.effects.append(Lower(region.number, page, count, _READ_LEVEL, token))

    def lowered(self, token: int) -> None:
        """Serve the waiting requests, now that this node's workers have lost write access to the pages."""
        page, count = self.lowering.pop(token)
        pages = np.arange(page, page + count)
        self.writer.send_diffs(pages, in_round=False)
        self.region.table.transition("downgraded", page, count)
        self.resume(pages)
        self.requester.serve_waiters(page, count)

    def _enqueue(self, message: Message, page: int, count: int) -> None:
        self.queue.setdefault(page, []).append(replace(message, page=page, count=count))

    def resume(self, pages: Pages) -> None:
        """Serve the requests that are waiting for pages between the first and last of `pages` (ascending)."""
        if not self.queue:
            return
        low, high = int(pages[0]), int(pages[-1])
        for page in sorted(page for page in self.queue if low <= page <= high):
            if self.region.table.state[page] != _DOWNGRADING:
                for message in self.queue.pop(page):
                    self.request(message)

    def resume_all(self) -> None:
        """Serve the rehoming requests that were waiting for a pin to end."""
        if self.queue:
            self.resume(np.array([min(self.queue), max(self.queue)]))

    # -- answers -------------------------------------------------------------------------------------------

    def _answer(self, message: Message, page: int, count: int, fresh: bool) -> None:
        """Send pages, or a grant if they are fresh.  If asked, make the requester their home."""
        region = self.region
        requester, flags = message.node, message.flags
        if flags & _HOME and requester != region.node:
            self._transfer_home(message, page, count, fresh)
            return
        value = region.node + 1 if region.placement.is_mine(page) else requester + 1
        if value != requester + 1:
            region.table.copysets.add(slice(page, page + count), 1 << requester)
        self._send(message, page, count, fresh, flags & ~_HOME, value)

    def _transfer_home(self, message: Message, page: int, count: int, fresh: bool) -> None:
        """Send pages and make the requester their home.  Keep a copy and a pointer to the new home."""
        region = self.region
        table = region.table
        requester = message.node
        own = 0 if fresh else 1 << region.node
        for low, pages in table.directory_runs(page, count):
            copyset = (table.copysets.of(low) | own) & ~(1 << requester)
            if region.replica and region.placement.is_mine(low):
                region.replica.give(message, low, pages, fresh)
            region.placement.set(low, pages, requester)
            table.copysets.words[low : low + pages] = 0
            self._send_holders(message, low, pages, copyset)
            self._send(message, low, pages, fresh, message.flags, copyset & MESSAGE_MASK)

    def _send_holders(self, message: Message, page: int, count: int, copyset: int) -> None:
        """Send the parts of a copyset that do not fit into the answer, which follows on the same link."""
        for first in range(NODES_PER_MESSAGE, copyset.bit_length(), NODES_PER_MESSAGE):
            if bits := copyset >> first & MESSAGE_MASK:
                part = Message(_HOLDERS, message.region, page, count, message.request, first, 0, bits)
                self.region.send(message.node, part)

    def add_holders(self, message: Message) -> None:
        """Record part of the copyset of pages whose home is about to move to this node."""
        pages = slice(message.page, message.page + message.count)
        self.region.table.copysets.add(pages, message.value << message.node)

    def _send(self, message: Message, page: int, count: int, fresh: bool, flags: int, value: int) -> None:
        region = self.region
        requester = message.node
        kind, flags = (_GRANT, flags | _FRESH) if fresh else (_DATA, flags)
        answer = Message(kind, region.number, page, count, message.request, requester, flags, value)
        if fresh:
            region.send(requester, answer)
        else:
            region.effects.append(SendPages(requester, answer, live=True))

    # -- diffs ---------------------------------------------------------------------------------------------

    def patch(self, message: Message, runs: Runs, payload: object) -> None:
        """Store a diff, but refuse the changes to pages whose home is another node."""
        region = self.region
        if region.placement.phase is Phase.COLLECTING:
            return
        parts = dict(region.placement.split(runs))
        mine = parts.pop(region.node, NONE)
        for home, part in parts.items():
            self._refuse(home, message, part)
        if not len(mine):
            return
        pages = pages_of(mine)
        replica = region.replica
        if replica:  # ordering rule 32
            replica.restore(pages)
            replica.record_diff(
                mine, payload, replica.until_home_recovery(partial(self._acknowledge, message))
            )
        fresh = self._fill_fresh(pages)
        region.table.copysets.add(pages, 1 << message.node)
        region.effects.append(Apply(region.number, mine, payload))
        region.table.versions.each(pages)
        for page, count in fresh:
            region.effects.append(Raise(region.number, page, count, _READ_LEVEL))
            self.requester.serve_waiters(page, count)
        if not replica:
            self._acknowledge(message, count_of(mine))

    def _fill_fresh(self, pages: Pages) -> list[tuple[int, int]]:
        """Fill the frames of fresh pages before a diff is applied to them, and return their runs."""
        region = self.region
        table = region.table
        pending = pages[_IS_PENDING.take(table.states[pages])]
        if len(pending):  # this node's own request for them is in flight, but they are no longer fresh
            self.requester.void_pages(pending)
        fresh = [(page, count) for page, count in runs_of(pages[table.states[pages] == _INVALID]).tolist()]
        for page, count in fresh:
            region.effects.append(Fill(region.number, page, count))
            table.transition("receive", page, count)
        return fresh

    def _refuse(self, home: int, diff: Message, runs: Runs) -> None:
        for page, count in runs.tolist():
            flags = _HOME if self.requester.is_pulling(page, count) else 0
            refusal = Message(_REFUSED, diff.region, page, count, diff.request, diff.node, flags, home)
            self.region.send(diff.node, refusal)

    def _acknowledge(self, diff: Message, pages: int) -> None:
        """Tell the writer how many of its pages are stored."""
        writer = diff.node
        done = Message(_DIFFED, diff.region, diff.page, diff.count, diff.request, writer, 0, pages)
        self.region.send(writer, done)

    # -- when a node dies ----------------------------------------------------------------------------------

    def node_lost(self, node: int) -> None:
        """Forget the copies and requests of a dead node."""
        self.region.table.copysets.forget(node)
        for page, parts in list(self.queue.items()):
            self.queue[page] = [part for part in parts if part.node != node]
            if not self.queue[page]:
                del self.queue[page]
