"""Remote access: the owner of a page loads or stores short rows for another node, and keeps the page.

The owner acts like one of its own workers, so no page changes its state.  It declines the rows that they
may not access, and names the node to ask next.  The thread accesses the remaining rows through their pages
(docs/internals/remote-access.md).

The race check needs the home-based protocol.  There, a home serves the pages that have no copies, and stores
only to those without a twin.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple, Protocol, TypeAlias

import msgspec
import numpy as np
import numpy.typing as npt

from dsm.base.limits import MAX_NODES, MAX_REMOTE_BYTES, MAX_UNREAD_BYTES, REMOTE_EXPIRY_NS, REMOTE_STORE_NS
from dsm.errors import Status, WireError
from dsm.protocol.coherence.engine import AnyRegion, Engine
from dsm.protocol.coherence.messages import RemoteAnswer, RemoteRequest
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.page_table.states import READABLE, WRITABLE, State
from dsm.protocol.coherence.release.region import ReleaseRegion
from dsm.protocol.coherence.sequential.region import SequentialRegion
from dsm.protocol.coherence.updates.region import UpdateRegion

Numbers: TypeAlias = npt.NDArray[np.int64]

#: In an answer, instead of the node to ask next: the row was loaded or stored, or no node is worth asking.
SERVED, NOWHERE = -1, -2
#: Enough for a stale guess, the directory, the owner, and some attempts of a store that has expired.
_MAX_HOPS = 8
#: So many remote accesses to a page cost about as much as moving it.
_USES_BEFORE_MOVE = 18
#: A move costs more on a full node, which must also evict a page.
_USES_BEFORE_MOVE_IF_FULL = 32
#: A full node checks its working set whenever the average page has had this many more uses.
_USES_BETWEEN_CHECKS = 4
#: A call costs as much as this many rows, so the rows of a small call count several times.
_CALL_ROWS = 200
#: A sample of another node's clock is used for this long.  `REMOTE_EXPIRY_NS` allows a drift of 0.25 %.
_CLOCK_SAMPLE_NS = 10_000_000_000
#: The size of the unanswered requests to one node.  A link closes if its queue grows too long.
_MAX_UNANSWERED_BYTES = MAX_UNREAD_BYTES // 8
_MAY_LOAD = np.array([state in READABLE for state in State])
_MAY_STORE = np.array([state in WRITABLE for state in State])


class RowMemory(Protocol):
    """Rows of one size in the frames of a region, by their offsets."""

    def accessible(self, offsets: Numbers) -> npt.NDArray[np.bool_]:
        """Return which rows can be accessed within the node's memory limit."""

    def load(self, offsets: Numbers) -> npt.NDArray[np.void]:
        """Return a copy of the rows."""

    def store(self, offsets: Numbers, rows: npt.NDArray[np.void]) -> None:
        """Replace the rows."""


@dataclass(eq=False, slots=True)
class RowCall:
    """The rows that a waiting thread wants to load or store."""

    waiter: int
    region: int
    is_store: bool
    #: Where each row starts in the region.  The rows of a store must not overlap.
    offsets: Numbers
    #: The thread's memory: one item for each row, and whether it has been served.
    rows: npt.NDArray[np.void]
    served: npt.NDArray[np.bool_]
    #: `Engine.ages` at the start.
    began: int = 0
    #: The time after which this call's requests can no longer store anything.
    expires: int = 0
    #: A node that has died before it answered a store.
    lost: int | None = None


class _PendingRequest(NamedTuple):
    """A request in flight.  It can outlive its call."""

    call: RowCall
    node: int
    #: Positions in the call's rows.
    chosen: Numbers
    hops: int
    #: See `RemoteRequest`; 0 if it cannot store anything.
    deadline: int


class _History:
    """What this node has learned about the pages of one region."""

    def __init__(self, pages: int, page_size: int, room: Callable[[], int]) -> None:
        self._page_size, self._room = page_size, room
        #: 1 + the node that was last asked for each page; 0 if none was.
        self.owners = sparse.zeros(pages, np.uint16)
        #: The weighted uses of each page since it last moved or the counts were reset.
        self.uses = sparse.zeros(pages, np.uint8)
        self._uses_since_check = 0

    def count_uses(self, pages: Numbers, is_full: bool) -> npt.NDArray[np.bool_]:
        """Record a call, and return which of its pages should stay where they are."""
        most = _USES_BEFORE_MOVE_IF_FULL if is_full else _USES_BEFORE_MOVE
        uses, weight = self.uses[pages], min(1 + _CALL_ROWS // len(pages), most)
        self.uses[pages] = np.where(uses < most, uses + weight, 0)
        if is_full:
            self._check_working_set(weight * len(set(pages.tolist())))
        return uses < most

    def _check_working_set(self, new_uses: int) -> None:
        """Reset the counts regularly if the used pages would not fit, so that only hot pages move."""
        self._uses_since_check += new_uses
        if self._uses_since_check > _USES_BETWEEN_CHECKS * len(self.uses):
            self._uses_since_check = 0
            used = sparse.nonzero(self.uses)
            if len(used) * self._page_size > self._room():
                self.uses[used] = 0


def _is_within(region: AnyRegion, offsets: Numbers, size: int) -> bool:
    """Return whether there are rows, and each is in the region and on at most two pages."""
    end = region.table.pages * region.page_size
    is_small = 0 < size <= region.page_size and 0 < len(offsets) * size <= MAX_REMOTE_BYTES
    return is_small and int(offsets.min()) >= 0 and int(offsets.max()) + size <= end


def _some(rows: npt.NDArray[np.void], chosen: Numbers) -> npt.NDArray[np.void]:
    """Return ``rows[chosen]`` for ascending positions, without a copy if these are all rows."""
    return rows if len(chosen) == len(rows) else rows[chosen]


def _bytes_of(rows: npt.NDArray[np.void]) -> memoryview:
    return rows.view(np.uint8).data


def _permits(region: AnyRegion, pages: Numbers, is_store: bool) -> npt.NDArray[np.bool_]:
    states = region.table.states[pages]
    if isinstance(region, UpdateRegion):  # ordering rule 81
        return region.private(pages) & (not region.withholds_requests)
    if not isinstance(region, ReleaseRegion):
        return (_MAY_STORE if is_store else _MAY_LOAD).take(states)
    # A twin would show a store as the home's own.  A copy would miss it, or may have newer writes.
    has_frame = states == State.SHARED.value if is_store else _MAY_LOAD.take(states)
    is_private = region.placement.mine(pages) & (region.table.copysets.words[pages] == 0)
    return np.asarray(has_frame & is_private)


def _store(region: AnyRegion, memory: RowMemory, offsets: Numbers, rows: npt.NDArray[np.void]) -> None:
    memory.store(offsets, rows)
    if isinstance(region, ReleaseRegion):  # no state shows that these pages change
        pages = np.sort(np.concatenate((offsets, offsets + rows.itemsize - 1)) // region.page_size)
        region.table.versions.each(pages[np.diff(pages, prepend=-1) > 0])


class RemoteAccess(msgspec.Struct, eq=False):
    """Both sides of remote access on one node.

    Parameters
    ----------
    engine
        Has the page tables.  Its effects must have been performed before each call of this object.
    memory
        ``memory(region, size)`` returns the rows, or None if the frames cannot be accessed directly.
    room
        Returns how many bytes the node can fetch before it must evict pages.
    send, wake
        ``send(node, message)`` and ``wake(waiter, status, node)``, where `node` has caused a failure.  `send`
        must copy the data that it cannot send before it returns.
    """

    _engine: Engine
    _memory: Callable[[int, int], RowMemory | None]
    _room: Callable[[], int]
    _send: Callable[[int, RemoteRequest | RemoteAnswer], None]
    _wake: Callable[[int, int, int], None]
    calls: list[RowCall] = msgspec.field(default_factory=list)
    #: The requests in flight, by number.
    asked: dict[int, _PendingRequest] = msgspec.field(default_factory=dict)
    _last_number: int = 0
    _histories: dict[int, _History] = msgspec.field(default_factory=dict)
    #: Node -> its clock in its latest answer, and this node's clock when that answer arrived.
    _clocks: dict[int, tuple[int, int]] = msgspec.field(default_factory=dict)
    #: The rows that other nodes have loaded or stored for this one.
    rows_served: int = 0
    #: For the race check: called with a store and the offsets of some rows that have taken effect.
    _record: Callable[[RowCall, Numbers], None] = lambda call, offsets: None

    def set_recorder(self, record: Callable[[RowCall, Numbers], None]) -> None:
        """Show the race check this node's later stores to `release` regions."""
        self._record = record

    def _checked(self, number: int) -> ReleaseRegion | None:
        """Return a region if it is checked for races."""
        return self._engine.fence.regions.get(number) if self._engine.checks_races else None

    def _usable(self, number: int) -> AnyRegion | None:
        """Return a region if its rows can be accessed remotely."""
        if checked := self._checked(number):
            return None if checked.replica or checked.is_frugal else checked
        region = self._engine.regions.get(number)
        return region if type(region) in (SequentialRegion, UpdateRegion) else None

    def _next_nodes(self, region: AnyRegion, pages: Numbers) -> Numbers:
        """Return the owners of the pages in this node's directory, and the directories of the others."""
        here = self._engine.node
        nodes = region.placement.directories(pages)
        if not isinstance(region, ReleaseRegion):
            nodes = np.where(nodes == here, region.table.owners[pages].astype(np.int64) - 1, nodes)
        is_elsewhere = (nodes >= 0) & (nodes < MAX_NODES) & (nodes != here)
        return np.where(is_elsewhere & (region.table.states[pages] == State.INVALID.value), nodes, NOWHERE)

    # -- the requester -------------------------------------------------------------------------------------

    def begin(self, call: RowCall, now: int) -> None:
        """Ask the probable owners for the rows.  Ends with `wake`, possibly before this returns."""
        region = self._usable(call.region)
        if region is None or not _is_within(region, call.offsets, call.rows.itemsize):
            self._wake(call.waiter, Status.CANCELLED, 0)
            return
        if call.region not in self._histories:
            self._histories[call.region] = _History(region.table.pages, region.page_size, self._room)
        history, pages = self._histories[call.region], call.offsets // region.page_size
        if not isinstance(region, ReleaseRegion):
            size = region.table.pages * region.page_size
            is_full = self._engine.is_gated(call.region) and size > self._room()
            chosen = np.flatnonzero(history.count_uses(pages, is_full))
        else:  # no page should move, because it would need a twin and a diff
            chosen = np.flatnonzero(~self._store_here(region, call))
        guesses = history.owners[pages[chosen]].astype(np.int64) - 1
        call.began = self._engine.ages
        self.calls.append(call)
        self._route(call, chosen, np.where(guesses < 0, self._engine.node, guesses), 0, now)

    def _store_here(self, region: AnyRegion, call: RowCall) -> npt.NDArray[np.bool_]:
        """Store rows whose home is this node, so that their pages need no twins.  Return which they are."""
        size = call.rows.itemsize
        if not call.is_store or (memory := self._memory(call.region, size)) is None:
            return np.zeros(len(call.offsets), np.bool_)
        is_owned = self._owned(region, call.offsets, size, True)
        is_owned[is_owned] = memory.accessible(call.offsets[is_owned])
        _store(region, memory, call.offsets[is_owned], call.rows[is_owned])
        self._note_served(call, np.flatnonzero(is_owned))
        return is_owned

    def _note_served(self, call: RowCall, served: Numbers) -> None:
        call.served[served] = True
        if call.is_store and len(served) and self._checked(call.region):
            self._record(call, call.offsets[served])  # ordering rule 87

    def _route(self, call: RowCall, chosen: Numbers, nodes: Numbers, hops: int, now: int) -> None:
        """Send rows to their next nodes, and end the call if no request is in flight."""
        region = self._usable(call.region)
        if region is not None and len(chosen) and hops < _MAX_HOPS:
            pages = call.offsets[chosen] // region.page_size
            if (is_here := nodes == self._engine.node).any():
                nodes[is_here] = self._next_nodes(region, pages[is_here])
            self._histories[call.region].owners[pages] = np.maximum(nodes + 1, 0)
            for node in set(nodes.tolist()).intersection(self._engine.nodes) - self._engine.dead:
                deadline = self._deadline(node, now) if call.is_store else 0
                self._ask(_PendingRequest(call, node, chosen[nodes == node], hops + 1, deadline), now)
        self._end_if_answered(call)

    def _end_if_answered(self, call: RowCall) -> None:
        if all(each.call is not call for each in self.asked.values()):
            self._end(call, Status.OK if call.lost is None else Status.PAGE_LOST, call.lost or 0)

    def _ask(self, asked: _PendingRequest, now: int) -> None:
        call, node, chosen, _, deadline = asked
        earlier = (each for each in self.asked.values() if each.node == node)
        if sum(len(each.chosen) * (each.call.rows.itemsize + 8) for each in earlier) > _MAX_UNANSWERED_BYTES:
            return
        self._last_number += 1
        self.asked[self._last_number] = asked
        request = RemoteRequest(self._last_number, call.region, call.rows.itemsize, call.offsets[chosen].data)
        if call.is_store:
            request.data, request.deadline = _bytes_of(_some(call.rows, chosen)), deadline
            call.expires = now + REMOTE_EXPIRY_NS
        self._send(node, request)

    def _deadline(self, node: int, now: int) -> int:
        """Return a time that the node's clock will reach within `REMOTE_STORE_NS` (ordering rule 85)."""
        theirs, ours = self._clocks.get(node, (0, -_CLOCK_SAMPLE_NS))
        return theirs + now - ours + REMOTE_STORE_NS if now - ours < _CLOCK_SAMPLE_NS else 0

    def answered(self, node: int, answer: RemoteAnswer, now: int) -> None:
        """Take the served rows, and pass the others on.  Raises `WireError` for an invalid answer."""
        asked = self.asked.get(answer.number)
        if asked is None or asked.node != node or answer.nodes.nbytes != 2 * len(asked.chosen):
            raise WireError(f"answer {answer.number} of node {node} matches no remote access")
        call, nodes = asked.call, np.frombuffer(answer.nodes, np.int16).astype(np.int64)
        served, is_left = asked.chosen[nodes == SERVED], nodes != SERVED
        if answer.data.nbytes != (0 if call.is_store else len(served) * call.rows.itemsize):
            raise WireError(f"node {node} sent {answer.data.nbytes} bytes for {len(served)} rows")
        del self.asked[answer.number]
        self._clocks[node] = answer.clock, now
        if call not in self.calls:
            return
        if not call.is_store:
            call.rows[served if len(served) < len(call.rows) else ...] = np.frombuffer(
                answer.data, call.rows.dtype
            )
        self._note_served(call, served)
        self.rows_served += len(served)
        self._route(call, asked.chosen[is_left], nodes[is_left], asked.hops, now)

    def _end(self, call: RowCall, status: Status, node: int) -> None:
        if (region := self._checked(call.region)) and 2 * np.count_nonzero(call.served) > len(call.served):
            pages = call.offsets[~call.served] // region.page_size
            region.requester.expect_declined(len(set(pages.tolist())))
        self._remove(call)
        self._wake(call.waiter, status, node)

    def _remove(self, call: RowCall) -> None:
        """Let go of the thread's memory, which may be unmapped before the last answer arrives."""
        self.calls.remove(call)
        call.rows, call.served = call.rows[:0].copy(), call.served[:0].copy()

    def awaited(self, waiter: int) -> tuple[int, ...]:
        """Return the nodes whose answers a thread is waiting for."""
        asked = (each for each in self.asked.values() if each.call in self.calls)
        return tuple(sorted({each.node for each in asked if each.call.waiter == waiter}))

    # -- the owner -----------------------------------------------------------------------------------------

    def serve(self, node: int, request: RemoteRequest, now: int) -> None:
        """Load or store rows for another node.  Raises `WireError` for an invalid request."""
        count, size, region = request.offsets.nbytes // 8, request.size, self._usable(request.region)
        offsets = np.frombuffer(request.offsets, np.int64, count)
        is_complete = request.data.nbytes in (0, count * size)
        if not is_complete or (region is not None and not _is_within(region, offsets, size)):
            raise WireError(f"node {node} asked for invalid rows of region {request.region}")
        nodes, loaded = np.full(count, NOWHERE, np.int16), memoryview(b"")
        if region is not None and (memory := self._memory(request.region, size)) is not None:
            is_owned = self._owned(region, offsets, size, bool(request.data))
            is_owned[is_owned] = memory.accessible(offsets[is_owned])
            nodes[:] = SERVED
            if not is_owned.all():
                nodes[~is_owned] = self._next_nodes(region, offsets[~is_owned] // region.page_size)
            if not request.data:
                loaded = _bytes_of(memory.load(offsets[is_owned]))
            elif now < request.deadline:
                rows = np.frombuffer(request.data, f"V{size}")
                _store(region, memory, offsets[is_owned], rows if is_owned.all() else rows[is_owned])
            else:
                nodes[is_owned] = self._engine.node  # the answer's clock allows another attempt
        self._send(node, RemoteAnswer(request.number, now, nodes.data, loaded))

    def _owned(self, region: AnyRegion, offsets: Numbers, size: int, is_store: bool) -> npt.NDArray[np.bool_]:
        """Return which rows are on pages that this node may access and has not pinned (ordering rule 84)."""
        first, last = offsets // region.page_size, (offsets + size - 1) // region.page_size
        is_owned = _permits(region, first, is_store) & _permits(region, last, is_store)
        for page, end, _ in region.pins:
            is_owned &= (last < page) | (first >= end)
        return is_owned

    # -- failures ------------------------------------------------------------------------------------------

    def age(self, now: int) -> None:
        """Time out the calls that have waited too long.  Call this after `Engine.age`."""
        engine = self._engine
        for call, node, *_ in self.asked.values():
            is_overdue = 0 < engine.timeout_ticks <= engine.ages - call.began
            if is_overdue and now >= call.expires and call in self.calls:
                self._forget_guesses(node)
                self._end(call, Status.PAGE_TIMEOUT, node)

    def abandon(self, owns: Callable[[int], bool]) -> int:
        """Forget the calls of a worker that has ended; return the time at which their stores expire."""
        abandoned = [call for call in self.calls if owns(call.waiter)]
        for call in abandoned:
            self._remove(call)
        return max((call.expires for call in abandoned), default=0)

    def node_lost(self, node: int) -> None:
        """Stop waiting for a dead node.  A store fails, because repeating it could undo a later one."""
        self._clocks.pop(node, None)
        self._forget_guesses(node)
        for number in [number for number, asked in self.asked.items() if asked.node == node]:
            call, *_, deadline = self.asked.pop(number)
            if call in self.calls:
                call.lost = node if deadline else call.lost
                self._end_if_answered(call)

    def _forget_guesses(self, node: int) -> None:
        for history in self._histories.values():
            pages = sparse.nonzero(history.owners)
            history.owners[pages[history.owners[pages] == node + 1]] = 0

    def drop_region(self, number: int) -> None:
        """Forget a destroyed region."""
        self._histories.pop(number, None)
