"""The writer: manages twins, diffs, and the list of pages that have changed in the open interval.

Each page is copied to a twin before it becomes writable, even at its home.

A release of the node is a *round*.  The writer revokes write access to the pages with twins.  Then, while
the frames cannot change, it sends the bytes that differ from the twins to the pages' homes (ordering rule 1).
Unchanged pages cause no write notice.  A page that was flushed before the release stays in the interval's
notices (ordering rule 3), and the interval closes only after every home has acknowledged its diff (ordering
rule 6).

Pages that a program has pinned for writing stay writable.  Their diff is computed from one snapshot, which
becomes the new twin.

The diffs of a home show which of its pages have changed, and go to its backups.

Pages that their home writes repeatedly *linger*: they stay writable like pinned pages, which saves a fault
and a revocation in each interval.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np

from dsm.base.limits import SOLE_WRITER_RELEASES
from dsm.protocol.coherence.messages import DiffPart, Level, LowerRuns, Runs, SendDiff, Twin
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.page_table.counts import INCREMENTED
from dsm.protocol.coherence.page_table.states import State
from dsm.protocol.coherence.release.base import ReleaseBase
from dsm.protocol.coherence.release.flushes import Flush, Flushes
from dsm.protocol.coherence.release.runs import (
    NO_PAGES,
    NONE,
    Pages,
    pages_of,
    run_around,
    runs_of,
    union,
)

_SHARED, _EXCLUSIVE = int(State.SHARED), int(State.EXCLUSIVE)
_READ_LEVEL = int(Level.READ)
#: Number of runs of written pages to collect before merging them.
_MAX_RUNS = 4096
#: Maximum number of rounds for which an unchanged page lingers.
_MAX_LINGER = 8


class Writer:
    """Tracks the pages of one region that this node's workers write to.

    Parameters
    ----------
    region
        The region.
    on_stored
        Called with the number of a flush once its home has stored it.
    """

    __slots__ = (
        "_backlog",
        "_changed",
        "_closing",
        "_idle",
        "_opened",
        "_written",
        "batch_pages",
        "flushes",
        "lowering",
        "region",
        "streaks",
    )

    def __init__(self, region: ReleaseBase, on_stored: Callable[[int], None]) -> None:
        self.region = region
        #: Pages that became writable since the last round began, as runs in any order.
        self._written: list[tuple[int, int]] = []
        #: Pages known to have changed in the open interval, and in the one that is closing.
        self._changed: list[Runs] = []
        self._closing: list[Runs] = []
        #: How often each page has become writable, and the rounds since then or since its last
        #: change.  The more often a page has become writable, the longer it lingers.
        self._opened = sparse.zeros(region.table.pages, np.uint8)
        self._idle = sparse.zeros(len(self._opened), np.uint8)
        #: Token of a `LowerRuns` -> pages to which workers are losing write access for a round.
        self.lowering: dict[int, Pages] = {}
        #: A round flushes pages in batches, because a node whose manager stays busy for too long is declared
        #: dead.  A memory limit also requires batches.  The backlog has the remaining pages.
        self.batch_pages = 2 * region.bulk_pages
        self._backlog = NO_PAGES
        #: Diffs in flight, by number.
        self.flushes = Flushes(region, on_stored)
        #: Number of consecutive releases in which only this node has changed each page.
        self.streaks = sparse.zeros(region.table.pages, np.uint8)

    @property
    def is_busy(self) -> bool:
        """True while a round, or an early flush, is in progress."""
        return bool(self.lowering or self.flushes)

    @property
    def has_pages(self) -> bool:
        """True if the next round has pages to flush."""
        return bool(self._written)

    @property
    def has_backlog(self) -> bool:
        """True until the last batch of a round has begun."""
        return len(self._backlog) > 0

    # -- pages become writable -----------------------------------------------------------------------------

    def wanted_homes(self, page: int) -> list[list[int]]:
        """Return the runs around a faulting page whose home this node, as their only writer, should become.

        They are SHARED and have one home.  `page` need not be among them: it may have moved before its
        neighbours.
        """
        if self.streaks[page] < SOLE_WRITER_RELEASES:
            return []
        region = self.region
        most = min(region.bulk_pages, self.batch_pages // 2)
        low = max(0, page - most)
        first, end = run_around(self.streaks[low : page + most + 1] >= SOLE_WRITER_RELEASES, page - low)
        pages = np.arange(low + first, low + end)
        pages = pages[(region.table.states[pages] == _SHARED) & ~region.placement.mine(pages)]
        if not len(pages):
            return []
        if region.placement.is_mine(page):
            page = pages.item(0)
        home = region.placement.directory(page)
        # The home must not move while a diff is in flight to it.
        if self.flushes or home in region.engine.dead:
            return []
        runs: list[list[int]] = runs_of(pages[region.placement.directories(pages) == home]).tolist()
        return runs

    def made_writable(self, page: int, count: int) -> None:
        """Make twins of pages that have become EXCLUSIVE (ordering rules 32 and 87).  A `Raise` follows."""
        span = slice(page, page + count)
        self._opened[span] = np.minimum(self._opened[span], _MAX_LINGER) + 1
        self._idle[span] = 0
        self.region.effects.append(Twin(self.region.number, page, count))
        self._track(page, count)

    def _track(self, page: int, count: int) -> None:
        """Include these writable pages in the next round."""
        self.region.is_active = True
        written = self._written
        if written and written[-1][0] + written[-1][1] == page:
            written[-1] = written[-1][0], written[-1][1] + count
            return
        written.append((page, count))
        if len(written) > _MAX_RUNS:
            self._written = [(low, number) for low, number in self._take_written().tolist()]

    def _take_written(self) -> Runs:
        written, self._written = self._written, []
        return union([np.array(written, np.int64)]) if written else NONE

    # -- a round -------------------------------------------------------------------------------------------

    def begin_round(self) -> Runs:
        """Start closing the open interval, and return the pages to which workers are losing write access.

        Once `is_busy` is False again, its writes have reached their homes.
        """
        self._closing, self._changed = self._changed, []
        self._backlog = pages_of(self._take_written())
        return self.continue_round()

    def continue_round(self) -> Runs:
        """Start the next batch if the last one is stored; return the pages that are losing write access."""
        runs = NONE
        while len(self._backlog) and not self.is_busy:
            pages, self._backlog = self._backlog[: self.batch_pages], self._backlog[self.batch_pages :]
            runs = self._flush_batch(pages)
        return runs

    def _flush_batch(self, pages: Pages) -> Runs:
        region = self.region
        table = region.table
        live = table.states[pages] == _EXCLUSIVE  # the others were flushed early
        self._idle[pages] += 1
        lingers = region.placement.mine(pages) & (self._idle[pages] < self._opened[pages])
        stays = live & (lingers | region.pinned(pages, write=True))
        if np.count_nonzero(stays):
            self.send_diffs(pages[stays], in_round=True, keep=True)
            for page, count in runs_of(pages[stays]).tolist():
                self._track(page, count)
            live &= ~stays
        lowered = pages[live]
        if not len(lowered):
            return NONE
        table.transition_pages("downgrade", lowered)
        runs = runs_of(lowered)
        token = region.engine.next_token(region)
        self.lowering[token] = lowered
        region.effects.append(LowerRuns(region.number, runs, _READ_LEVEL, token))
        return runs

    def lowered(self, token: int) -> Pages:
        """Send the diffs of pages to which no worker can write any more; return the pages, now SHARED."""
        pages = self.lowering.pop(token)
        self.send_diffs(pages, in_round=True)
        self.region.table.transition_pages("downgraded", pages)
        return pages

    def send_diffs(self, pages: Pages, *, in_round: bool, keep: bool = False) -> list[tuple[int, Pages]]:
        """Send the differences between pages and twins to the homes; return flushes as (number, pages)."""
        if not len(pages):
            return []
        parts = self.region.placement.split(runs_of(pages))
        return [self._send_diff(home, runs, in_round, keep) for home, runs in parts]

    def _send_diff(self, home: int, runs: Runs, in_round: bool, keep: bool) -> tuple[int, Pages]:
        region = self.region
        region.is_active = True
        number = region.engine.next_request()
        flush = self.flushes[number] = Flush(home, pages_of(runs), in_round)
        receiver = region.node if region.placement.phase else home  # home recovery delays the diff
        region.effects.append(SendDiff(receiver, region.number, runs, number, keep))
        return number, flush.pages

    def diffed(self, request: int, changed: Runs, parts: Sequence[DiffPart]) -> None:
        """Record which pages of a flush have changed.  Only these need write notices and acknowledgements."""
        flush = self.flushes.get(request)
        if flush is None:
            return
        pages = pages_of(changed)
        if len(changed):
            self.region.table.versions.each(pages)
            self.streaks[pages] = INCREMENTED.take(self.streaks[pages])
            (self._closing if flush.in_round else self._changed).append(changed)
            self._idle[pages] = 0
        self.flushes.sent(request, pages, parts)

    def end_round(self) -> Runs:
        """Return the pages that changed during the interval that has just closed."""
        # An eviction or a move may have flushed pages of this interval during the round (ordering rule 65).
        closing = self._closing + self._changed
        if not closing:
            return NONE
        self._closing, self._changed = [], []
        return union(closing)

    # -- other nodes ---------------------------------------------------------------------------------------

    def end_streaks(self, pages: Pages) -> None:
        """Record that other nodes have changed these pages."""
        self.streaks[pages] = 0
