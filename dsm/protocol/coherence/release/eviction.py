"""Eviction under release consistency: drops copies and twins to free memory.

A copy is dropped as in an acquire: if it is dirty, its home stores the diff first.  A master copy only loses
its twin.  It can be dropped after another node has become its home.  Eviction sends no messages of its own,
so the node stays in the copysets.

Evictions overlap with releases and acquires, because an acquire may be waiting for a pin whose thread is
waiting for memory.  But a node flushes only one batch at a time.  This bounds the diffs in flight, and lets a
release or acquire complete between two batches.
"""

from __future__ import annotations

import numpy as np

from dsm.protocol.coherence.messages import Evicted
from dsm.protocol.coherence.page_table.states import State
from dsm.protocol.coherence.release.acquirer import Acquirer
from dsm.protocol.coherence.release.home import Home
from dsm.protocol.coherence.release.runs import Pages, runs_of

_SHARED, _EXCLUSIVE = int(State.SHARED), int(State.EXCLUSIVE)


class ReleaseEvictor:
    """Decides which pages of one region can be evicted, and revokes the access to them."""

    __slots__ = ("_acquirer", "_home", "region", "writer")

    def __init__(self, home: Home, acquirer: Acquirer) -> None:
        self.region = home.region
        self.writer = home.writer
        self._home = home
        self._acquirer = acquirer

    def idle(self, page: int, end: int) -> Pages:
        """Return the present pages of a range that are not in use and have a live home (ordering rule 66)."""
        states = self.region.table.states[page:end]
        idle = (states == _SHARED) | (states == _EXCLUSIVE)
        for low, high in self._needed():
            idle[max(0, low - page) : max(0, high - page)] = False
        revoked = (pages for both in self._acquirer.lowering.values() for pages in both)
        for pages in (*self.writer.flushes.unstored(), *revoked):
            idle[pages[(pages >= page) & (pages < end)] - page] = False
        pages = np.flatnonzero(idle) + page
        return pages[~self.region.orphaned(pages)]

    def _needed(self) -> list[tuple[int, int]]:
        """Return the ranges (page, end) that are pinned, or that a pin or prefetch is collecting."""
        bulks = self._home.requester.bulks.active
        collected = [(bulk.page if bulk.pin else bulk.cursor, bulk.requested) for bulk in bulks]
        return collected + [(low, high) for low, high, _ in self.region.pins]

    def dirty(self, pages: Pages) -> Pages:
        """Return those of the idle `pages` that have a twin."""
        return np.compress(self.region.table.states[pages] == _EXCLUSIVE, pages)

    def revoke(self, pages: Pages) -> set[int]:
        """Start evicting idle pages, and return the tokens of the revocations."""
        before = self.lowering()
        mine = self.region.placement.mine(pages)
        self._acquirer.evict(pages[~mine])  # ordering rule 67
        for page, count in runs_of(self.dirty(pages[mine])).tolist():
            self._home.lower(page, count)
        return self.lowering() - before

    def lowering(self) -> set[int]:
        """Return the tokens of the revocations that workers have not acknowledged yet."""
        return self._acquirer.lowering.keys() | self._home.lowering.keys()


class ReleaseEviction:
    """One call to `Engine.evict`, which works through its range in batches."""

    __slots__ = ("_end", "_flush", "_flushes", "_page", "_tokens", "evictor", "is_flushing", "ticket")

    def __init__(self, evictor: ReleaseEvictor, page: int, count: int, flush: bool, ticket: int) -> None:
        self.evictor = evictor
        self.ticket = ticket
        #: The pages after the current batch.
        self._page, self._end = page, page + count
        self._flush = flush
        #: The revocations, and then the diffs, that the current batch is waiting for.
        self._tokens: set[int] = set()
        self._flushes: set[int] = set()
        #: True while a batch with dirty pages is in progress.
        self.is_flushing = False

    @property
    def is_complete(self) -> bool:
        """True once the last batch has ended."""
        return self._page == self._end and not (self._tokens or self._flushes)

    def update(self) -> None:
        """Check how far the current batch has come."""
        flushes = self.evictor.writer.flushes
        if self._tokens:
            self._tokens &= self.evictor.lowering()
            if self.is_flushing:
                self._flushes = set(flushes)
        self._flushes.intersection_update(flushes)
        self.is_flushing &= bool(self._tokens or self._flushes)

    def next_batch(self, may_flush: bool) -> None:
        """Start the next batch, unless it has to wait."""
        evictor = self.evictor
        if self._page == self._end or self.is_flushing or evictor.region.placement.phase:
            return
        pages = evictor.idle(self._page, self._end)
        if not self._flush:
            pages = pages[evictor.region.table.states[pages] == _SHARED]
        dirty = evictor.dirty(pages)
        if len(dirty) and not may_flush:
            return
        most = min(evictor.writer.batch_pages, evictor.region.bulk_pages)
        self._page = int(dirty[most]) if len(dirty) > most else self._end
        self._tokens = evictor.revoke(pages[pages < self._page])
        self.is_flushing = bool(len(dirty))


class ReleaseEvictions(list[ReleaseEviction]):
    """The unfinished evictions in all `release` regions of a node, oldest first."""

    def advance(self) -> None:
        """Start the batches that can run now, and report the evictions that are complete."""
        for each in self:
            each.update()
        may_flush = not any(each.is_flushing for each in self)
        for each in list(self):
            each.next_batch(may_flush)
            may_flush &= not each.is_flushing
            if each.is_complete:
                self.remove(each)
                each.evictor.region.effects.append(Evicted(each.ticket))

    def drop_region(self, number: int) -> None:
        """Forget the evictions in a destroyed region."""
        self[:] = [each for each in self if each.evictor.region.number != number]
