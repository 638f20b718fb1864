"""Sequential consistency of one region on one node: a page has either one writer or several readers.

A node has three roles for a region: requester, directory and holder (write-invalidate with fixed distributed
managers: Li and Hudak, 1989).  `SequentialRegion` combines them, checks messages from other nodes, and
reports the states of pages.
"""

from __future__ import annotations

import numpy as np

from dsm.base.types import RegionInfo
from dsm.protocol.coherence.base import EngineBase, RegionBase
from dsm.protocol.coherence.messages import Flag, Level, Message, Raise
from dsm.protocol.coherence.page_table.placement import Placement
from dsm.protocol.coherence.page_table.rows import LOST_OWNER, Rows
from dsm.protocol.coherence.page_table.states import READABLE, State
from dsm.protocol.coherence.page_table.table import LOST
from dsm.protocol.coherence.sequential.eviction import CopyEvictor, CopyRemovals
from dsm.protocol.coherence.sequential.requester import Requester
from dsm.protocol.coherence.sequential.serving import Directory, Holder

_UNKNOWN_FLAGS = ~int(Flag.WRITE | Flag.HAVE | Flag.FRESH | Flag.SPECULATIVE | Flag.CONFIRM)
#: A region's only member claims all pages at creation up to this size, and otherwise as they are used.
_CLAIM_ALL_BYTES = 4 << 30
_CLAIM_BLOCK_BYTES = 16 << 20
#: A scan claims this many further blocks.
_CLAIM_BLOCKS_AHEAD = 7


class SequentialRegion(RegionBase):
    """One region under `sequential` consistency."""

    __slots__ = ("directory", "evictor", "holder", "removals", "requester")

    #: Classes of the roles.
    requester_class: type[Requester] = Requester
    directory_class: type[Directory] = Directory
    holder_class: type[Holder] = Holder
    evictor_class: type[CopyEvictor] = CopyEvictor

    def __init__(self, engine: EngineBase, info: RegionInfo) -> None:
        super().__init__(engine, info, Placement(info))
        self.requester = self.requester_class(self)
        self.directory = self.directory_class(self)
        self.holder = self.holder_class(self, self.requester, self.directory)
        self.evictor = self.evictor_class(self, self.holder)
        self.removals = CopyRemovals(self, self.directory)
        self.handlers = self.requester.handlers() | self.directory.handlers() | self.holder.handlers()
        self.handlers |= self.evictor.handlers() | self.removals.handlers()
        self._claim_if_alone(info)

    def _claim_if_alone(self, info: RegionInfo) -> None:
        """Avoid faults if this node is the region's only member.  With replicas, it must track its writes."""
        if info.members == (self.node,) and info.options.starts_as_zeros and not info.options.replicas:
            self.is_claiming = info.size > _CLAIM_ALL_BYTES
            if not self.is_claiming:
                self._claim(0, info.pages)

    def claim_around(self, page: int, count: int) -> None:
        """Claim the untouched blocks that contain some pages, unless another node has joined."""
        if len(self.engine.nodes) > 1:
            self.is_claiming = False
        if not self.is_claiming or self.withholds_requests or self.busy_ranges():
            return
        table, block = self.table, _CLAIM_BLOCK_BYTES // self.page_size
        first, end = page - page % block, page + count
        if first and table.state[first - 1] and not table.state[first]:
            end += _CLAIM_BLOCKS_AHEAD * block
        records = [*self.page_records(), table.copysets.words]
        for low in range(first, min(end, table.pages), block):
            if not (table.state[low] or any(record[low : low + block].any() for record in records)):
                self._claim(low, min(block, table.pages - low))

    def _claim(self, page: int, count: int) -> None:
        """Let workers write to untouched pages."""
        self.table.owners[page : page + count] = self.node + 1
        self.table.copysets.assign(page, count, 1 << self.node)
        self.table.states[page : page + count] = State.EXCLUSIVE
        self.effects.append(Raise(self.number, page, count, int(Level.WRITE)))

    @property
    def deadline(self) -> int | None:
        """When to call `resume` next; None if no retry is scheduled."""
        return self.holder.deadline

    def lowered(self, token: int) -> None:
        """Continue after every worker has acknowledged a `Lower` of this region."""
        if token in self.evictor.lowering:
            self.evictor.lowered(token)
        else:
            self.holder.lowered(token)

    def evict(self, page: int, count: int, ticket: int) -> None:
        """Drop the copies in a range that other nodes also have; see `Engine.evict`."""
        self.evictor.evict(page, count, ticket)

    def sole_runs(self, page: int, count: int) -> list[tuple[int, int]]:
        """Return the runs (page, count) in a range that another node could take over."""
        return self.evictor.sole_runs(page, count)

    def resume(self) -> None:
        """Retry the operations that were waiting for a pin, a hold time or a timeout."""
        self.holder.resume()

    def recheck_soon(self) -> None:
        """Bring `deadline` forward, because a thread has just received its page."""
        self.holder.recheck_soon()

    def busy_ranges(self) -> set[tuple[int, int]]:
        """Return the ranges (page, count) of all transactions, searches and revocations."""
        ranges = set()
        for transaction in set(self.directory.busy.values()):
            ranges.add((transaction.page, transaction.count))
        for revocation in self.holder.pending:
            ranges.add((revocation.page, revocation.count))
        return ranges

    def check(self, message: Message) -> str | None:
        """Return why a message from another node is invalid; None if it is valid."""
        if message.count < 1 or message.page + message.count > self.table.pages:
            return f"invalid range of pages {message.page}+{message.count} of {self.table.pages}"
        if message.count > self.placement.chunk_pages:
            return f"{message.count} pages in one message, but the limit is {self.placement.chunk_pages}"
        if message.flags & _UNKNOWN_FLAGS:
            return f"unknown flags {message.flags:#x}"
        return None

    def blocked_by(self, page: int) -> int:
        """Return the node whose answer `page` is waiting for; -1 if none is known."""
        directory = self.placement.directory(page)
        return directory if directory != self.node else self.directory.blocked_by(page)

    def node_lost(self, node: int) -> None:
        """Recover from the death of a node."""
        self.requester.directory_lost(node)
        self.holder.directory_lost(node)
        self.directory.node_lost(node, self.holder.withdraw)
        self.removals.node_lost(node)
        self.evictor.abandon_requests()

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
            if page in self.directory.busy:
                parts.append("in a transaction")
        if page in self.requester.waiting:
            parts.append(f"{len(self.requester.waiting[page])} waiting")
        if state in READABLE and self.holder.is_pinned(page, 1, True):
            parts.append("pinned")
        return ", ".join(parts)
