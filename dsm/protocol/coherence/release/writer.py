"""The writer: manages twins, diffs, and the list of pages that have changed in the open interval.

It tracks the writable pages that other nodes can see.  If a page's home is another node, the page is copied
to a twin before the first write.  A page whose home is this node needs a twin only if it became writable as
part of a batch.  The twin shows whether a worker changed it.

A release of the node is a *round*.  The writer revokes write access to the tracked pages.  Then, while the
frames cannot change, it sends the bytes that differ from the twins to the pages' homes (ordering rule 1).
Unchanged pages cause no write notice.  A page that was flushed before the release stays in the interval's
notices (ordering rule 3), and the interval closes only after every home has acknowledged its diff (ordering
rule 6).

Pages that a program has pinned for writing stay writable.  Their diff is computed from one snapshot, which
becomes the new twin.

In a replicated region, the home makes twins of all pages it writes, and sends the diffs to its backups.
The race check needs the same twins.

With replicas, pages that their home writes repeatedly *linger*: they stay writable like pinned pages, which
saves a fault and a revocation in each interval.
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

_SHARED, _EXCLUSIVE, _DOWNGRADING = int(State.SHARED), int(State.EXCLUSIVE), int(State.DOWNGRADING)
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
        "_twinned",
        "_written",
        "batch_pages",
        "flushes",
        "lowering",
        "region",
        "streaks",
    )

    def __init__(self, region: ReleaseBase, on_stored: Callable[[int], None]) -> None:
        self.region = region
        #: Tracked pages that became writable since the last round began, as runs in any order.
        self._written: list[tuple[int, int]] = []
        #: Pages known to have changed in the open interval, and in the one that is closing.
        self._changed: list[Runs] = []
        self._closing: list[Runs] = []
        #: True for pages whose home is this node but that have a twin, because they became writable as part
        #: of a batch.  With replicas, true for all pages that have a twin.
        self._twinned = sparse.zeros(region.table.pages, np.bool_)
        #: How often each page has become writable, and the rounds since then or since its last
        #: change.  The more often a page has become writable, the longer it lingers.
        self._opened = sparse.zeros(region.table.pages, np.uint8)
        self._idle = sparse.zeros(len(self._opened), np.uint8)
        #: Token of a `LowerRuns` -> pages to which workers are losing write access for a round.
        self.lowering: dict[int, Pages] = {}
        #: With replicas, a round flushes pages in batches, because a node whose manager stays busy for too
        #: long is declared dead.  A memory limit also requires batches.  The backlog has the remaining pages.
        self.batch_pages = 2 * region.bulk_pages if region.replica else region.table.pages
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
        """Track pages that have become EXCLUSIVE, unless they are private.  A `Raise` for them follows."""
        region = self.region
        span = slice(page, page + count)
        if region.twins_all_pages:  # ordering rules 32 and 87
            if region.replica:
                self._twinned[span] = True
                self._opened[span] = np.minimum(self._opened[span], _MAX_LINGER) + 1
                self._idle[span] = 0
            else:
                self._twinned[span] = region.placement.mine(np.arange(page, page + count))
            region.effects.append(Twin(region.number, page, count))
            self.track(page, count)
            return
        if count == 1:
            if not region.placement.is_mine(page):
                region.effects.append(Twin(region.number, page, 1))
            elif not region.table.copysets.word[page]:
                return
            self.track(page, 1)
            return
        pages = np.arange(page, page + count)
        mine = region.placement.mine(pages)
        tracked = ~mine | (region.table.copysets.words[pages] != 0)
        # Some of these pages might stay unchanged, so even those whose home is this node get a twin.
        self._twinned[pages[tracked & mine]] = True
        for low, number in runs_of(pages[tracked]).tolist():
            region.effects.append(Twin(region.number, low, number))
            self.track(low, number)

    def track(self, page: int, count: int) -> None:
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
        runs = self._take_written()
        if not len(runs):
            return NONE
        pages = pages_of(runs)
        if self.region.replica:
            self._backlog = pages
            return self.continue_round()
        if len(pages) <= self.batch_pages:
            return self._flush_batch(pages)
        # The home's own pages need no diffs.  In the backlog, they could move away without a write notice.
        mine = self.region.placement.mine(pages)
        self._backlog = pages[~mine]
        return union([self._flush_batch(pages[mine]), self.continue_round()])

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
        mine = region.placement.mine(pages)
        # Pages that another node is fetching at this moment are compared only after this round, so they count
        # as changed.
        fetched = table.states[pages] == _DOWNGRADING
        noticed = pages[mine & (fetched | ~self._twinned[pages])]
        if len(noticed):
            self._closing.append(runs_of(noticed))
            table.versions.each(noticed)
        # Pages that were flushed early are no longer EXCLUSIVE.  Pages that became private need no tracking.
        private = mine & (table.copysets.words[pages] == 0) & ~self._twinned[pages]
        live = (table.states[pages] == _EXCLUSIVE) & ~private
        pinned = live & region.pinned(pages, write=True)
        if region.replica:
            self._idle[pages] += 1
            pinned |= live & mine & (self._idle[pages] < self._opened[pages])
        if np.count_nonzero(pinned):
            self._flush_pinned(pages[pinned & (~mine | self._twinned[pages])], pages[pinned])
            live &= ~pinned
        lowered = pages[live]
        if not len(lowered):
            return NONE
        table.transition_pages("downgrade", lowered)
        runs = runs_of(lowered)
        token = region.engine.next_token(region)
        self.lowering[token] = lowered
        region.effects.append(LowerRuns(region.number, runs, _READ_LEVEL, token))
        return runs

    def _flush_pinned(self, twinned: Pages, pages: Pages) -> None:
        """Send the changes made so far to pinned pages, and keep tracking these pages."""
        if len(twinned):
            self.send_diffs(twinned, in_round=True, keep=True)
        for page, count in runs_of(pages).tolist():
            self.track(page, count)

    def lowered(self, token: int) -> Pages:
        """Send the diffs of pages to which no worker can write any more; return the pages, now SHARED."""
        pages = self.lowering.pop(token)
        self.send_diffs(self.twinned(pages), in_round=True)
        self.region.table.transition_pages("downgraded", pages)
        return pages

    def twinned(self, pages: Pages) -> Pages:
        """Return the subset of the writable `pages` that have a twin."""
        return pages[~self.region.placement.mine(pages) | self._twinned[pages]]

    def send_diffs(self, pages: Pages, *, in_round: bool, keep: bool = False) -> list[tuple[int, Pages]]:
        """Send the differences between pages and twins to the homes; return flushes as (number, pages)."""
        if not len(pages):
            return []
        if not keep:
            self._twinned[pages] = False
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

    def home_moved(self, page: int, count: int) -> None:
        """Keep write notices in the open interval for written pages whose home is moving to another node."""
        pages = pages_of(self._take_written())
        given = (pages >= page) & (pages < page + count)
        if given.any():
            self._changed.append(runs_of(pages[given]))
        self._written = [(low, number) for low, number in runs_of(pages[~given]).tolist()]

    def end_streaks(self, pages: Pages) -> None:
        """Record that other nodes have changed these pages."""
        self.streaks[pages] = 0
