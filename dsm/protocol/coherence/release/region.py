"""The home-based protocol for one region on one node: many writers, and a home for each page.

`ReleaseRegion` combines the roles of a node for a region: requester, writer, home and acquirer (home-based
lazy release consistency: Zhou, Iftode and Li, 1996; intervals and write notices as in TreadMarks).

If the home of a page is another node, the states have these meanings: SHARED is a clean copy, EXCLUSIVE is a
copy with a twin, DOWNGRADING is a copy that is losing write access for a release, and INVALIDATING is a copy
that is being invalidated.  `home` explains the states of a page on its home node.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import numpy as np

from dsm.base.types import RegionInfo
from dsm.protocol.coherence.base import EngineBase
from dsm.protocol.coherence.messages import Flag, Kind, Message, Runs
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.page_table.rows import UNKNOWN, Rows
from dsm.protocol.coherence.page_table.states import READABLE, State
from dsm.protocol.coherence.release.acquirer import Acquirer
from dsm.protocol.coherence.release.base import ReleaseBase
from dsm.protocol.coherence.release.eviction import ReleaseEviction, ReleaseEvictions, ReleaseEvictor
from dsm.protocol.coherence.release.home import Home
from dsm.protocol.coherence.release.home_table import Homes, Phase
from dsm.protocol.coherence.release.replicas.replica import RegionReplica
from dsm.protocol.coherence.release.requester import ReleaseRequester
from dsm.protocol.coherence.release.runs import runs_of
from dsm.protocol.coherence.release.writer import Writer

_KNOWN_FLAGS = int(Flag.WRITE | Flag.FRESH | Flag.HOME)
#: Kinds of messages that may cover any number of pages.
_UNLIMITED = frozenset(map(int, (Kind.DIFF, Kind.DIFFED, Kind.MOVED, Kind.REFUSED, Kind.REHOMED)))


class ReleaseRegion(ReleaseBase):
    """One region under `release` consistency.

    Parameters
    ----------
    engine
        The engine that manages the region.
    info
        The region's description from the metadata store.
    advance_fence
        `Fence.advance`, which is called whenever the release or acquire in progress may be complete.
    evictions
        The evictions of the node, which `advance_fence` also continues.
    """

    __slots__ = (
        "_advance_fence",
        "_evictions",
        "_evictor",
        "acquirer",
        "home",
        "is_paused",
        "requester",
        "writer",
    )

    def __init__(
        self,
        engine: EngineBase,
        info: RegionInfo,
        advance_fence: Callable[[], None],
        evictions: ReleaseEvictions,
    ) -> None:
        super().__init__(engine, info, Homes(engine.node, info))
        self._advance_fence = advance_fence
        self.replica = RegionReplica(self, self.placement) if info.options.replicas else None
        self.writer = Writer(self, self._diff_stored)
        self.requester = ReleaseRequester(self, self.writer)
        self.home = Home(self, self.requester, self.writer)
        self.acquirer = Acquirer(self, self.requester, self.writer)
        self._evictor = ReleaseEvictor(self.home, self.acquirer)
        self._evictions = evictions
        #: True while a round must not start another batch.
        self.is_paused = False
        self.handlers = self.requester.handlers() | self.home.handlers()
        self.handlers[Kind.DIFFED] = self.writer.flushes.acknowledged
        self.handlers[Kind.REFUSED] = self.writer.flushes.refused
        if self.replica:
            self.placement.reset(engine.leader, engine.dead, engine.is_lost)
            self.placement.on_claimed = self.replica.claim
            handlers = self.handlers | self.replica.handlers()
            self.handlers = {kind: partial(self._unless_stale, each) for kind, each in handlers.items()}

    # -- interactions between roles ------------------------------------------------------------------------

    def begin_round(self) -> None:
        """Start closing the open interval (see `Writer.begin_round`)."""
        self.requester.rewind_pins(self.writer.begin_round())

    def end_round(self) -> Runs:
        """Return the write notices of a round (`Writer.end_round`), and deactivate an unused region."""
        self.is_active = self.writer.has_pages
        return self.writer.end_round()

    def continue_round(self) -> None:
        """Start the next batch of a round, if it is due."""
        if not self.is_paused:
            self.requester.rewind_pins(self.writer.continue_round())

    @property
    def is_busy(self) -> bool:
        """True while a release or acquire is waiting for this region."""
        if self.placement.phase or self.home.lowering:  # the diffs of these pages are still to come
            return True
        return self.writer.is_busy or self.writer.has_backlog or self.acquirer.is_busy

    def lowered(self, token: int) -> None:
        """Continue after every worker has acknowledged a `Lower` or `LowerRuns` of this region."""
        if token in self.writer.lowering:
            pages = self.writer.lowered(token)
            self.home.resume(pages)
            self.requester.serve_pages(pages)
            self.continue_round()
        elif token in self.acquirer.lowering:
            self.acquirer.lowered(token)
        elif token in self.home.lowering:
            self.home.lowered(token)
        self._advance_fence()

    def _unless_stale(self, handler: Callable[[Message], None], message: Message) -> None:
        if self.placement.phase is not Phase.COLLECTING:  # ordering rule 34
            handler(message)

    def _diff_stored(self, request: int) -> None:
        self.acquirer.flushed(request)
        self.requester.rehomings.advance()
        self.continue_round()
        self._advance_fence()

    def resume(self) -> None:
        """Retry the operations that were waiting for a pin."""
        self.acquirer.unpinned()
        self.home.resume_all()
        self._advance_fence()

    def node_lost(self, node: int) -> None:
        """Recover from the death of a node.  With replicas, home recovery does most of this."""
        if not self.replica:
            self.requester.announce_homes()
            self.requester.directory_lost(node)
            self.writer.flushes.repeat(node)
        self.home.node_lost(node)

    # -- eviction ------------------------------------------------------------------------------------------

    def evict(self, page: int, count: int, flush: bool, ticket: int) -> None:
        """Drop the clean copies in a range and, with `flush`, the dirty copies and the home's twins."""
        self._evictions.append(ReleaseEviction(self._evictor, page, count, flush, ticket))
        self._evictions.advance()

    def limit_diffs(self, nbytes: int) -> None:
        """Flush at most `nbytes` of pages at a time, but at least one page."""
        self.writer.batch_pages = min(self.writer.batch_pages, max(1, nbytes // self.page_size))

    def sole_runs(self, page: int, count: int) -> list[tuple[int, int]]:
        """Return the idle master copies in a range, as (page, count)."""
        pages = self._evictor.idle(page, page + count)
        return [(low, number) for low, number in runs_of(pages[self.placement.mine(pages)]).tolist()]

    # -- checks and reports --------------------------------------------------------------------------------

    def page_records(self) -> list[sparse.Table]:
        """Return the tables that show which pages were touched, including those of the backups."""
        records = [*super().page_records(), np.asarray(self.placement.home)]
        for holding in self.replica.holdings.values() if self.replica else ():
            records += holding.home_claims, holding.shelved
        return records

    def check(self, message: Message) -> str | None:
        """Return why a message from another node is invalid; None if it is valid."""
        if message.count < 1 or message.page + message.count > self.table.pages:
            return f"invalid range of pages {message.page}+{message.count} of {self.table.pages}"
        if message.kind not in _UNLIMITED and message.count > self.placement.chunk_pages:
            return f"{message.count} pages in one message, but the limit is {self.placement.chunk_pages}"
        if message.flags & ~_KNOWN_FLAGS:
            return f"unknown flags {message.flags:#x}"
        return None

    def blocked_by(self, page: int) -> int:
        """Return the node whose answer `page` is waiting for; -1 if none is known."""
        directory = self.placement.directory(page)
        return directory if directory != self.node else -1

    def rows(self, page: int, count: int) -> Rows:
        """Return what this node knows about these pages.  A page's home is reported as its owner."""
        rows = super().rows(page, count)
        mine = self.placement.mine(np.arange(page, page + count))
        touched = rows["state"] != State.INVALID
        for holding in self.replica.led() if self.replica else ():
            touched |= holding.shelved[page : page + count]
        if self.placement.phase is Phase.COLLECTING:
            for company in self.engine.dead:
                if self.engine.leader(company) != company:
                    rows["owner"][rows["home"] == company] = UNKNOWN
                    rows["home"][rows["home"] == company] = self.engine.leader(company)
        rows["owner"][mine & touched] = self.node
        rows["copyset"][mine] = (self.table.copysets.sizes(page, count) + touched)[mine]
        unclaimed = ~mine & (rows["home"] == self.node)
        rows["copyset"][unclaimed] = 0
        rows["home"][unclaimed] = -1
        return rows

    def describe(self, page: int) -> str:
        """Describe a page in one line, for error messages and status reports."""
        table = self.table
        state = State(table.state[page])
        parts = [f"page {page} is {state.name} here"]
        if self.placement.is_mine(page):
            parts.append(f"its home is here, copyset {table.copysets.of(page):#x}")
        else:
            parts.append(f"its home is node {self.placement.directory(page)}, as far as this node knows")
        if page in self.requester.waiting:
            parts.append(f"{len(self.requester.waiting[page])} waiting")
        if state in READABLE and self.pinned(np.array([page]))[0]:
            parts.append("pinned")
        return ", ".join(parts)
