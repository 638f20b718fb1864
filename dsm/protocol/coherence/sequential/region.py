"""Sequential consistency of one region on one node: a page has either one writer or several readers.

A node has three roles for a region: requester, directory and holder.  Their steps are in C
(``_native/manager/sequential``).  `SequentialRegion` adds Python's decisions to them, and reports the states
of pages.
"""

from typing import Any, NamedTuple

import numpy as np

from dsm._native import ffi, lib
from dsm.base.limits import MAX_NODES
from dsm.base.types import RegionInfo
from dsm.protocol.coherence.base import EngineBase
from dsm.protocol.coherence.messages import Flag, Kind, Level, Message, Raise
from dsm.protocol.coherence.page_table.rows import LOST_OWNER, Rows
from dsm.protocol.coherence.page_table.states import EVENTS, READABLE, State
from dsm.protocol.coherence.page_table.table import LOST
from dsm.protocol.coherence.sequential.base import SingleWriterRegion
from dsm.protocol.coherence.sequential.eviction import CopyEvictor, CopyRemovals
from dsm.protocol.coherence.sequential.recovery import NO_SOURCE, Recovery
from dsm.protocol.coherence.sequential.waits import SequentialWaits
from dsm.protocol.coherence.steps import to_native

_ANSWERS = frozenset(map(int, (Kind.PRESENT, Kind.ABSENT)))
_ABOUT_EVICTION = frozenset(map(int, (Kind.EVICT, Kind.PROBE, Kind.KEEPER)))
#: A region's only member claims all pages at creation up to this size, and otherwise as they are used.
_CLAIM_ALL_BYTES = 4 << 30
_CLAIM_BLOCK_BYTES = 16 << 20
#: A scan claims this many further blocks.
_CLAIM_BLOCKS_AHEAD = 7


class BusyRun(NamedTuple):
    """Pages whose requests must wait."""

    page: int
    pages: int
    write: bool
    #: The node that has requested or is evicting them, or whose death has caused a search.
    node: int
    #: The nodes that have yet to answer.
    missing: list[int]


class SequentialRegion(SingleWriterRegion):
    """One region under `sequential` consistency."""

    evictor_class: type[CopyEvictor] = CopyEvictor

    def __init__(self, engine: EngineBase, info: RegionInfo) -> None:
        super().__init__(engine, info)
        self.waits = SequentialWaits(self)
        self.recovery = Recovery(self, self.waits)
        self.evictor = self.evictor_class(self, self.waits)
        self.removals = CopyRemovals(self, self.recovery)
        for part in (self.waits, self.recovery, self.evictor, self.removals):
            self.handlers |= part.handlers()
        self.handlers[lib.DSM_IMPOSSIBLE] = self._fail
        self._claim_if_alone(info)

    # -- untouched pages ---------------------------------------------------------------------------------

    def _claim_if_alone(self, info: RegionInfo) -> None:
        """Avoid faults if this node is the region's only member."""
        if self.may_claim(info):
            self.native.is_claiming = info.size > _CLAIM_ALL_BYTES
            if not self.native.is_claiming:
                self._claim(0, info.pages)

    def claim_around(self, page: int, count: int) -> None:
        """Claim the untouched blocks that contain some pages, unless another node has joined."""
        self.native.is_claiming &= len(self.engine.nodes) <= 1
        if not self.native.is_claiming:
            return
        table, block = self.table, _CLAIM_BLOCK_BYTES // self.page_size
        first, end = page - page % block, page + count
        if first and table.state[first - 1] and not table.state[first]:
            end += _CLAIM_BLOCKS_AHEAD * block
        for low in range(first, min(end, table.pages), block):
            if not (table.state[low] or any(it[low : low + block].any() for it in self.page_records())):
                self._claim(low, min(block, table.pages - low))

    def _claim(self, page: int, count: int) -> None:
        """Let workers write to untouched pages."""
        lib.dsm_enter_writer(self.native, [{"page": page, "count": count, "node": self.node}])
        self.table.states[page : page + count] = State.EXCLUSIVE
        self.effects.append(Raise(self.number, page, count, int(Level.WRITE)))

    # -- the engine's events -----------------------------------------------------------------------------

    def revoked(self, revocation: Any) -> None:
        """Answer a `struct dsm_revocation`, because every worker has acknowledged its `Lower`."""
        lib.dsm_finish_revocation(self.steps.native, revocation)

    def lowered(self, token: int) -> None:
        """Continue after every worker has acknowledged a `LowerRuns` of this region."""
        self.evictor.lowered(token)

    def unpin(self, page: int, count: int, write: bool) -> None:
        """Release a pin."""
        super().unpin(page, count, write)
        self.waits.publish_pins()

    def set_paused(self, is_paused: bool) -> None:
        """Let further faults wait for this node's turn, or serve those that are waiting."""
        self.native.is_paused = is_paused
        if not is_paused:
            self.waits.retry()

    def evict(self, page: int, count: int, ticket: int) -> None:
        """Drop the copies in a range that other nodes also have; see `Engine.evict`."""
        self.evictor.evict(page, count, ticket)

    def sole_runs(self, page: int, count: int) -> list[tuple[int, int]]:
        """Return the runs (page, count) in a range that another node could take over."""
        return self.evictor.sole_runs(page, count)

    def node_lost(self, node: int) -> None:
        """Recover from the death of a node."""
        self.recovery.node_lost(node)
        self.removals.node_lost(node)
        self.evictor.abandon_requests()

    # -- errors ------------------------------------------------------------------------------------------

    def check(self, message: Message, sender: int) -> str | None:
        """Return why a message from another node is invalid; None if it is valid."""
        if wrong := lib.dsm_check_message(self.steps.native, self.native, sender, to_native(message)):
            return self._filled_in(wrong, message, sender=sender)
        page, count, mask = message.page, message.count, message.value
        if message.kind in _ANSWERS and not self.removals.awaits(message):
            return f"node {sender} sent an answer about pages {page}+{count}, but was not asked"
        if message.kind in _ABOUT_EVICTION:
            if mask and not (mask & 1 and mask.bit_length() == count):
                return f"mask {mask:#x} does not match pages {page}+{count}"
            if message.node >= MAX_NODES:
                return f"it names node {message.node}"
            if message.kind == Kind.KEEPER and not self.evictor.awaits(message):
                return f"this node did not ask to evict pages {page}+{count}"
        return None

    def _fail(self, about: Message) -> None:
        state, event = State(self.table.state[about.page]).name, EVENTS[about.flags % len(EVENTS)]
        raise self.error(
            about.page, self._filled_in(self.steps.native.error, about, state=state, event=event)
        )

    def _filled_in(self, text: Any, message: Message, **more: object) -> str:
        fields = {name: getattr(message, name) for name in message.__struct_fields__}
        directory = self.placement.directory(message.page)
        return str(
            ffi.string(text).decode().format(**fields, **more, directory=directory, pages=self.table.pages)
        )

    # -- reports -----------------------------------------------------------------------------------------

    def busy_runs(self) -> list[BusyRun]:
        """Return the transactions, evictions and searches of this directory."""
        found = []
        for asked, source, _, awaiting in self.transactions():
            missing = awaiting or [node for node in (source, asked.node) if node != NO_SOURCE]
            found.append(
                BusyRun(asked.page, asked.count, bool(asked.flags & Flag.WRITE), asked.node, missing)
            )
        for it in dict.fromkeys(self.removals.busy.values()):
            found.append(BusyRun(it.probe.page, it.probe.count, False, it.probe.node, sorted(it.awaiting)))
        for search in dict.fromkeys(self.recovery.searches.values()):
            found.append(
                BusyRun(search.pages[0], len(search.pages), False, search.dead, [*search.unanswered])
            )
        return found

    def blocked_by(self, page: int) -> int:
        """Return the node whose answer `page` is waiting for; -1 if none is known."""
        if (directory := self.placement.directory(page)) != self.node:
            return directory
        runs = self.busy_runs() if self.is_busy(page) else []
        return next((it.missing[0] for it in runs if it.page <= page < it.page + it.pages), -1)

    def rows(self, page: int, count: int) -> Rows:
        """Return what this node knows about these pages, for the page table that users see."""
        table = self.table
        rows = super().rows(page, count)
        here = rows["home"] == self.node
        owners = table.owners[page : page + count].astype(np.int16)
        rows["owner"][here] = np.where(owners >= LOST, LOST_OWNER, owners - 1)[here]
        rows["copyset"][here] = table.copysets.sizes(page, count)[here]
        return rows

    def describe(self, page: int) -> str:
        """Describe a page in one line, for error messages and status reports."""
        table = self.table
        state = State(table.state[page])
        parts = [f"page {page} is {state.name} here"]
        if self.placement.directory(page) == self.node:
            owner = table.owner[page]
            if owner >= LOST:
                parts.append(f"lost with node {owner - LOST}")
            else:
                parts.append(f"owner {owner - 1}, copyset {table.copysets.of(page):#x}")
            if self.is_busy(page):
                parts.append("in a transaction")
        if waiting := sum(it.next_page == page for it in self.waits.all()):
            parts.append(f"{waiting} waiting")
        if state in READABLE and self.pinned(np.array([page])).any():
            parts.append("pinned")
        return ", ".join(parts)
