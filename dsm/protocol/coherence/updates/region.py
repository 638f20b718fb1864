"""One region under the update protocol: its pins, evictions and rehomings, and its part in a death."""

import itertools
from collections.abc import Callable, Iterator
from functools import partial

import numpy as np
import numpy.typing as npt

from dsm._native import ffi, lib
from dsm.base.types import RegionInfo
from dsm.protocol.coherence.base import EngineBase, RegionBase
from dsm.protocol.coherence.messages import Discard, Evicted, Kind, Message
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.page_table.copysets import node_set, nodes_of
from dsm.protocol.coherence.page_table.placement import Placement
from dsm.protocol.coherence.page_table.rows import LOST_OWNER, UNKNOWN, Rows
from dsm.protocol.coherence.page_table.states import State
from dsm.protocol.coherence.page_table.table import LOST
from dsm.protocol.coherence.runs import Pages, runs_of
from dsm.protocol.coherence.steps import check_sender
from dsm.protocol.coherence.updates.node import Updates
from dsm.protocol.coherence.updates.table import UpdateTable
from dsm.protocol.coherence.updates.waits import UpdateWaits

#: A region's only member claims this much at creation, and the rest on use.  Each page costs about 70 bytes.
_CLAIMED_BYTES = 256 << 20
_KINDS = frozenset(map(int, (Kind.EVICT, Kind.PROBE, Kind.ABSENT)))


class UpdateRegion(RegionBase):
    """A `release` region whose writers send their changes to its subscribers."""

    has_one_writer = False
    needs_releases = True
    table: UpdateTable

    def __init__(self, engine: EngineBase, info: RegionInfo, updates: Updates) -> None:
        super().__init__(engine, info, Placement(info), UpdateTable(info.pages))
        self._updates = updates
        self._has_reported_race = False
        table, home = self.table, info.options.home
        fields = {
            "number": info.region,
            "page_shift": self.page_size.bit_length() - 1,
            "pages": info.pages,
            "placement": self.placement.native,
            "has_homes": home != "first-touch",
            "keeps_homes": info.options.keeps_homes,
            "states": ffi.from_buffer("uint8_t[]", table.states),
            "owners": ffi.from_buffer("uint16_t[]", table.owners),
            "copies": ffi.from_buffer("struct dsm_copy[]", table.copies.view(np.uint8)),
            "read_ahead": self.read_ahead.native,
            "is_checked": engine.checks_races,
            "needs_filling": not info.options.starts_as_zeros,
        }
        #: The `struct dsm_update_region`.  Its destructor keeps the memory of its fields alive.
        self.native = ffi.gc(ffi.new("struct dsm_update_region *", fields), lambda _: fields.clear())
        updates.bind(info, self.native)
        if lib.dsm_updates_add(updates.native, self.native):
            raise MemoryError("cannot allocate the directory")
        updates.regions[self.number] = self
        self.waits = UpdateWaits(self, self.native, updates, self._mark_pins)
        #: The ranges that this node is leaving, each with the callback to run afterwards.
        self._evictions: list[tuple[int, int, Callable[[], None]]] = []
        #: Number of a rehoming's request -> the nodes that have yet to answer it.
        self._asked: dict[int, set[int]] = {}
        self.handlers = {Kind.EVICT: self._unsubscribe, Kind.PROBE: self._answer, Kind.ABSENT: self._answered}
        if self.may_claim(info) and len(engine.nodes) <= 1 and not engine.checks_races:
            pages = min(info.pages, _CLAIMED_BYTES // self.page_size)
            lib.dsm_obtain(updates.native, self.native, 0, pages, True)
            lib.dsm_updates_advance(updates.native)

    def close(self) -> None:
        """Forget the region, which is being destroyed."""
        del self._updates.regions[self.number]
        lib.dsm_updates_drop(self._updates.native, self.native)

    @property
    def withholds_requests(self) -> bool:
        """True while this node's copies must not be used for other nodes (ordering rule 69)."""
        return self._updates.is_behind

    @property
    def tracks_changes(self) -> bool:
        """True if even a private page is writable only while it has a twin."""
        return bool(self.native.is_checked or self.native.savers)

    @property
    def dropped_copies(self) -> int:
        """The copies that this node has left because only other nodes' updates used them."""
        return int(self.native.invalidations)

    def poll(self) -> bool:
        """Continue the waits and evictions; return whether any are left."""
        self.waits.poll()
        for eviction in [it for it in self._evictions if self._has_left(*it[:2])]:
            self._evictions.remove(eviction)
            eviction[2]()
        return bool(self.waits.active or self._evictions)

    def has_flag(self, pages: Pages | slice, flag: int) -> npt.NDArray[np.bool_]:
        """Return which pages have a flag of `enum dsm_copy_flag`."""
        return (self.table.flags[pages] & flag).astype(np.bool_)

    def has_twins(self, page: int, count: int) -> bool:
        """Return whether a page of a range has a twin."""
        return bool(self.native.twin_count and self.table.copies["twin"][page : page + count].any())

    def owned(self, pages: Pages | slice) -> npt.NDArray[np.bool_]:
        """Return which pages this node owns."""
        return self.has_flag(pages, lib.DSM_IS_OWNER)

    def private(self, pages: Pages | slice) -> npt.NDArray[np.bool_]:
        """Return which pages have no other subscriber."""
        return self.has_flag(pages, lib.DSM_IS_PRIVATE)

    def is_being_reset(self, pages: Pages) -> npt.NDArray[np.bool_]:
        """Return which pages must lose all copies but one."""
        return self.has_flag(pages, lib.DSM_MUST_LEAVE)

    def receivers(self, page: int) -> list[int]:
        """Return the nodes to which this one sends its changes of a page, as far as it knows."""
        if self.native.has_homes and not self.table.flags[page] & lib.DSM_IS_WRITER:
            return [home] if (home := self.placement.directory(page)) != self.node else []
        return nodes_of(lib.dsm_receivers_of(self.native, page))

    # -- pins --------------------------------------------------------------------------------------------

    def _mark_pins(self, page: int, end: int) -> None:
        flags = self.table.flags
        flags[page:end] &= ~np.uint16(lib.DSM_IS_PINNED)
        waiting = ((it.page, it.end) for it in self.waits.active if it.pin)
        for low, high in itertools.chain((pin[:2] for pin in self.pins), waiting):
            flags[max(low, page) : min(high, end)] |= np.uint16(lib.DSM_IS_PINNED)

    def unpin(self, page: int, count: int, write: bool) -> None:
        """Release a pin."""
        super().unpin(page, count, write)
        self._mark_pins(page, page + count)

    # -- eviction ----------------------------------------------------------------------------------------

    def evict(self, page: int, count: int, ticket: int) -> None:
        """Unsubscribe from the pages of a range that other nodes also have."""
        self._leave(page, page + count, partial(self.effects.append, Evicted(ticket)))

    def _leave(self, page: int, end: int, then: Callable[[], None]) -> None:
        lib.dsm_unsubscribe(self._updates.native, self.native, page, end)
        if self._has_left(page, end):
            then()
        else:
            self._evictions.append((page, end, then))
            self._updates.watch(self.number)

    def _has_left(self, page: int, end: int) -> bool:
        is_asking = (self.table.states[page:end] == State.INVALIDATING).any()
        return not (is_asking or self.has_flag(slice(page, end), lib.DSM_IS_LEAVING).any())

    def sole_runs(self, page: int, count: int) -> list[tuple[int, int]]:
        """Return the unpinned private pages of a range, as (page, count)."""
        part = slice(page, page + count)
        pages = page + np.flatnonzero(self.private(part) & ~self.has_flag(part, lib.DSM_IS_PINNED))
        return [(low, number) for low, number in runs_of(pages).tolist()]

    def discard_dropped(self) -> None:
        """Let the driver free the frames of the pages that this node has left."""
        if self.native.dropped:
            self.effects.append(Discard(self.number, 0, self.native.dropped))
        self.native.dropped = 0

    # -- rehoming ----------------------------------------------------------------------------------------

    def rehome(self, page: int, count: int, waiter: int) -> None:
        """Become the only subscriber of pages, except where another node cannot unsubscribe.

        Ends with a `Wake` whose result is the number of pages that this node then owns.
        """
        self.waits.begin(page, count, True, waiter, False, self._take_over(page, page + count))

    def _take_over(self, page: int, end: int) -> Iterator[int | None]:
        part = slice(page, end)
        while self.has_flag(part, lib.DSM_WILL_WRITE).any():
            yield None
        shared = page + np.flatnonzero(~self.private(part))
        yield from self._ask(
            Kind.EVICT, {node for it in shared.tolist() for node in self.receivers(it)}, part
        )
        # A directory answers only after it has sent MEMBERS for these departures.
        yield from self._ask(Kind.PROBE, set(self.placement.directories(shared).tolist()), part)
        lib.dsm_updates_advance(self._updates.native)
        yield int(np.count_nonzero(self.owned(part)))

    def _ask(self, kind: Kind, nodes: set[int], part: slice) -> Iterator[None]:
        number = self.engine.next_request()
        silent = self._asked[number] = nodes - {self.node}
        try:
            for node in sorted(silent - self.engine.dead):
                self.send(
                    node, Message(kind, self.number, part.start, part.stop - part.start, number, self.node)
                )
            while silent - self.engine.dead:
                yield None
        finally:
            del self._asked[number]

    def _unsubscribe(self, message: Message) -> None:
        self._leave(message.page, message.page + message.count, partial(self._answer, message))

    def _answer(self, asked: Message) -> None:
        self.send(
            asked.node, Message(Kind.ABSENT, self.number, asked.page, asked.count, asked.request, self.node)
        )

    def _answered(self, message: Message) -> None:
        self._asked.get(message.request, set()).discard(message.node)
        self.waits.poll()

    def check(self, message: Message, sender: int) -> str | None:
        """Return why a message of the family COHERENCE is invalid; None if it is valid."""
        if message.kind not in _KINDS:
            return "the region has release consistency"
        if wrong := lib.dsm_check_range(self.placement.native, message.page, message.count):
            text: str = ffi.string(wrong).decode()
            return text.format(page=message.page, count=message.count, pages=self.table.pages)
        return check_sender(message, sender)

    # -- deaths ------------------------------------------------------------------------------------------

    def recover(self) -> None:
        """Remove dead nodes from this node's directory, and adapt the pages whose directory has died."""
        living = node_set(set(self.engine.nodes) - self.engine.dead)
        for part in sparse.parts(self.table.states, self.table.owners):
            lib.dsm_updates_recover(self._updates.native, self.native, part.start, part.stop, living)

    def node_lost(self, node: int) -> None:
        """Fail the waits for lost pages.  `Updates.node_lost` has done the rest."""
        self.waits.poll()

    # -- reports -----------------------------------------------------------------------------------------

    def take_race(self) -> int | None:
        """Return the offset of the first element that two nodes have raced for, once."""
        if self._has_reported_race or not self.native.has_raced:
            return None
        self._has_reported_race = True
        return int(self.native.race_offset)

    def blocked_by(self, page: int) -> int:
        """Return the node whose answer `page` is waiting for; -1 if none is known."""
        return int(lib.dsm_blocker_of(self._updates.native, self.native, page))

    def rows(self, page: int, count: int) -> Rows:
        """Return what this node knows about these pages.  The directory knows owners and subscribers."""
        rows, part = super().rows(page, count), slice(page, page + count)
        owners = self.table.owners[part].astype(np.int16)
        is_dormant = (rows["state"] == State.DORMANT) & (owners < LOST)
        rows["state"][rows["state"] == State.DORMANT] = State.INVALID
        rows["state"][is_dormant], rows["level"][is_dormant] = State.SHARED, 1
        rows["dirty"] = self.private(part) | (self.table.copies["twin"][part] != 0)
        counts = np.empty(count, np.int16)
        lib.dsm_count_subscribers(self.native, page, count, ffi.from_buffer("int16_t[]", counts))
        is_listed = rows["home"] == self.node
        rows["owner"][is_listed] = np.where(owners >= LOST, LOST_OWNER, np.maximum(owners - 1, UNKNOWN))[
            is_listed
        ]
        rows["copyset"][is_listed] = counts[is_listed]
        if not self.native.has_homes:  # only the directory knows which node has touched a page first
            rows["home"][~is_listed | (owners == 0)] = UNKNOWN
        return rows

    def describe(self, page: int) -> str:
        """Describe a page in one line, for error messages and status reports."""
        parts = [f"page {page} is {State(self.table.state[page]).name} here"]
        if self.placement.directory(page) == self.node:
            parts.append(f"its subscribers are {nodes_of(lib.dsm_subscribers_of(self.native, page))}")
        else:
            parts.append(f"its directory is node {self.placement.directory(page)}")
        return ", ".join(parts)
