"""The leader's side of a replicated region: records diffs, claims and moves for the backups.

Every writable page has a twin, even at its home.  The backups have the *settled* contents of each page, which
lack only the home's unflushed writes.  Other nodes get the same contents when they fetch the page.

A home moves in three steps (ordering rule 33).  The old home marks its home claim as offered.  Once that is
safe, it sends the page and keeps a copy on its shelf.  It deletes that copy, also on its backups, when the
new home reports that its own backups have the page.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial

import numpy as np
import numpy.typing as npt

from dsm.protocol.coherence.base import Handlers, RegionBase
from dsm.protocol.coherence.messages import DiffPart, Kind, Level, Message, Raise, Replicate, Runs, WhenSafe
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.page_table.states import READABLE, State
from dsm.protocol.coherence.release.home_table import Homes
from dsm.protocol.coherence.release.replicas.holdings import (
    CHANGE_HEAD,
    FRESH,
    GENERATION,
    GONE,
    HELD,
    OFFERED,
    REPLACED,
    UNCHANGED,
    Holding,
    PageMemory,
)
from dsm.protocol.coherence.release.runs import Pages, common, distinct, equal_runs, pages_of, runs_of

#: State -> whether the home's frame has the page's contents.
_IN_FRAME = np.array([state in READABLE or state == State.INVALIDATING for state in State])
#: Number of pages that a snapshot searches at a time.
_SCAN = 1 << 16


class RegionReplica:
    """The holdings of one region on this node."""

    def __init__(self, region: RegionBase, homes: Homes) -> None:
        self._region = region
        self._homes = homes
        self.holdings: dict[int, Holding] = {}
        #: For pages whose home is or was this node: 1 + the company, or 0 if the placement determines it.
        self.companies = sparse.zeros(region.table.pages, np.uint8)
        #: True for pages whose offer is safe.
        self._movable = sparse.zeros(region.table.pages, np.bool_)
        #: (request, page) -> the `HOME_CLAIM` message that precedes the answer.
        self._arriving: dict[tuple[int, int], Message] = {}
        self._home_recoveries = 0
        self.is_dropped = False

    def handlers(self) -> Handlers:
        """Return the handlers of the messages between an old and a new home."""
        return {Kind.HOME_CLAIM: self._home_claim_arrived, Kind.TAKEN: self._taken}

    def holding(self, company: int) -> Holding:
        """Return a company's holding, creating it if necessary."""
        if company not in self.holdings:
            self.holdings[company] = Holding(company, self._region.table.pages)
        return self.holdings[company]

    def led(self) -> list[Holding]:
        """Return the holdings of the companies that this node leads."""
        engine = self._region.engine
        return [each for each in self.holdings.values() if engine.leader(each.company) == engine.node]

    def _companies_of(self, pages: Pages) -> Pages:
        companies = self.companies[pages].astype(np.int64) - 1
        return np.where(companies < 0, self._homes.founders.directories(pages), companies)

    def _by_holding(self, pages: Pages) -> list[tuple[Holding, Pages]]:
        companies = self._companies_of(pages)
        return [(self.holding(each), pages[companies == each]) for each in sorted(set(companies.tolist()))]

    def serves(self, holding: Holding, pages: Pages) -> npt.NDArray[np.bool_]:
        """Return whether this node is the home of each of `pages` on behalf of a holding's company."""
        return self._homes.mine(pages) & np.equal(self._companies_of(pages), holding.company)

    # -- effects -------------------------------------------------------------------------------------------

    def _do(self, action: Callable[[PageMemory], None]) -> None:
        self._region.effects.append(Replicate(self._region.number, action))

    def _when_safe(self, company: int, then: Callable[[], None]) -> None:
        self._region.effects.append(WhenSafe(company, lambda: None if self.is_dropped else then()))

    def until_home_recovery(self, then: Callable[..., None]) -> Callable[..., None]:
        """Return a version of a callback that does nothing once another home recovery has begun."""
        home_recoveries = self._home_recoveries
        return lambda *arguments: then(*arguments) if home_recoveries == self._home_recoveries else None

    def soon(self, step: Callable[[], None]) -> None:
        """Run a step after the driver has handled other events."""
        self._do(lambda memory: memory.soon(lambda: None if self.is_dropped else step()))

    def record_diff(self, runs: Runs, payload: object, then: Callable[[int], None]) -> None:
        """Send a diff to the backups; call `then` with the number of pages in each part that becomes safe."""
        parts = self._by_holding(pages_of(runs))
        for holding, pages in parts:
            own = runs if len(parts) == 1 else runs_of(pages)
            self._do(partial(self._record_diff, holding.company, own, payload))
            self._when_safe(holding.company, partial(then, len(pages)))

    def _record_diff(self, company: int, runs: Runs, payload: object, memory: PageMemory) -> None:
        memory.record(company, CHANGE_HEAD.pack(self._region.number, 0, 0), memory.encode(payload, runs))

    def _record(self, holding: Holding, page: int, count: int, action: int) -> None:
        """Send the home claims of pages to the backups, with an action for their contents."""
        company = holding.company
        head = holding.describe(self._region.number, page, np.full(count, action, np.uint8))
        if action == REPLACED:
            self._do(lambda memory: memory.record(company, head, memory.settled(page, count)))
        else:
            self._do(lambda memory: memory.record(company, head))
        if action != UNCHANGED and holding.shelved[page : page + count].any():
            holding.shelved[page : page + count] = False
            self._do(lambda memory: memory.shelf(company).free(page, count))

    def mark(self, holding: Holding, pages: Pages, mark: int) -> None:
        """Change the mark of home claims."""
        holding.home_claims[pages] = holding.home_claims[pages] // GENERATION * GENERATION + mark
        for page, count in runs_of(pages).tolist():
            self._record(holding, page, count, FRESH if mark == GONE else UNCHANGED)

    # -- homes that come and go ----------------------------------------------------------------------------

    def claim(self, page: int, count: int, home_claim: int = GENERATION, action: int = FRESH) -> None:
        """Add pages to this node's own company; by default, untouched pages that it has claimed."""
        holding = self.holding(self._region.node)
        self.companies[page : page + count] = holding.company + 1
        self._movable[page : page + count] = False
        holding.home_claims[page : page + count] = home_claim
        self._record(holding, page, count, action)

    def offer(self, page: int, count: int, retry: Callable[[], None]) -> bool:
        """Return whether the home of pages may move now.  If not, prepare the move and call `retry` later."""
        pages = np.flatnonzero(~self._movable[page : page + count]) + page
        if not len(pages):
            return True
        holding, pages = self._by_holding(pages)[0]
        self.mark(holding, pages, OFFERED)
        home_claims = holding.home_claims[pages]

        def offered() -> None:
            self._movable[
                pages[self.serves(holding, pages) & (holding.home_claims[pages] == home_claims)]
            ] = True
            retry()

        self._when_safe(holding.company, self.until_home_recovery(offered))
        return False

    def give(self, request: Message, page: int, count: int, fresh: bool) -> None:
        """Shelve pages whose home is moving, and send the requester its home claim."""
        region = self._region
        home_claim = 0
        for holding, pages in self._by_holding(np.arange(page, page + count)):
            home_claim = max(home_claim, int(holding.home_claims[pages].max()) - OFFERED + GENERATION)
            if not fresh:
                holding.shelved[pages] = True
                self._do(partial(_shelve, holding.company, runs_of(pages)))
        message = Message(
            Kind.HOME_CLAIM, region.number, page, count, request.request, region.node, 0, home_claim
        )
        region.send(request.node, message)

    def _home_claim_arrived(self, message: Message) -> None:
        self._arriving[message.request, message.page] = message

    def take(self, answer: Message, fresh: bool) -> None:
        """Record pages that have arrived with their home, and tell the old home when they are safe."""
        home_claim = self._arriving.pop((answer.request, answer.page), None)
        if home_claim is None:  # an arbiter has assigned them
            return
        region = self._region
        self.claim(home_claim.page, home_claim.count, home_claim.value, FRESH if fresh else REPLACED)
        taken = Message(
            Kind.TAKEN, region.number, home_claim.page, home_claim.count, 0, region.node, 0, home_claim.value
        )
        self._when_safe(region.node, self.until_home_recovery(partial(region.send, home_claim.node, taken)))

    def _taken(self, message: Message) -> None:
        for holding in self.led():
            home_claims = holding.home_claims[message.page : message.page + message.count]
            superseded = (home_claims % GENERATION == OFFERED) & (home_claims < message.value)
            self.mark(holding, np.flatnonzero(superseded) + message.page, GONE)

    # -- takeovers -----------------------------------------------------------------------------------------

    def cancel_moves(self) -> None:
        """Forget the moves in progress, and withdraw the offers of pages that are still here."""
        self._home_recoveries += 1
        self._arriving.clear()
        self._movable = sparse.zeros(len(self._movable), np.bool_)
        for holding in self.led():
            pages = holding.offered()
            self.mark(holding, pages[self.serves(holding, pages)], HELD)

    def restore(self, pages: Pages) -> bool:
        """Move those of `pages` that this node has taken over into their frames; return whether any moved."""
        region = self._region
        pages = pages[region.table.states[pages] == 0]
        if not len(pages):
            return False
        restored = False
        for holding, part in self._by_holding(pages[self._homes.mine(pages)]):
            for page, count in runs_of(part[holding.shelved[part]]).tolist():
                self.merge(np.arange(page, page + count), ())
                region.table.transition("receive", page, count)
                region.effects.append(Raise(region.number, page, count, int(Level.READ)))
                restored = True
        return restored

    def merge(self, pages: Pages, diffs: Sequence[DiffPart]) -> None:
        """Combine shelved pages with this node's unacknowledged `diffs` and its copies (ordering rule 35)."""
        for holding, part in self._by_holding(pages):
            self._do(partial(self._merge, holding.company, part, part[~holding.shelved[part]], diffs))
            holding.shelved[part] = False

    def _merge(
        self, company: int, pages: Pages, fresh: Pages, diffs: Sequence[DiffPart], memory: PageMemory
    ) -> None:
        shelf = memory.shelf(company)
        for page, count in runs_of(fresh).tolist():
            shelf.fill(page, count)
        for runs, payload in diffs:
            if len(own := common(runs, pages)):
                shelf.patch(memory.encode(payload, own))
                self._record_diff(company, own, payload, memory)
        for page, count in runs_of(pages).tolist():
            memory.merge(page, shelf.read(page, count))
            shelf.free(page, count)

    def snapshot(self, company: int, memory: PageMemory) -> Iterator[bytes]:
        """Yield changes that rebuild a company's holding.  The driver must have performed all effects."""
        holding, table, chunk = self.holding(company), self._region.table, self._homes.chunk_pages
        for span in sparse.parts(holding.home_claims, holding.shelved, table.states, most=_SCAN):
            low = span.start
            used = (holding.home_claims[span] != 0) | holding.shelved[span]
            present = np.flatnonzero(table.states[span])
            used[present[self.serves(holding, present + low)]] = True
            for index in distinct(np.flatnonzero(used) // chunk):
                if self.is_dropped:
                    return
                page = low + index * chunk
                yield self._copy(holding, np.arange(page, min(page + chunk, table.pages)), memory)

    def _copy(self, holding: Holding, pages: Pages, memory: PageMemory) -> bytes:
        shelved = holding.shelved[pages]
        present = shelved | (self.serves(holding, pages) & _IN_FRAME[self._region.table.states[pages]])
        actions = np.where(present, REPLACED, FRESH).astype(np.uint8)
        data = [
            (memory.shelf(holding.company).read if is_shelved else memory.settled)(page, count)
            for is_shelved, page, count in equal_runs(pages[present], shelved[present])
        ]
        return b"".join([holding.describe(self._region.number, int(pages[0]), actions), *data])


def _shelve(company: int, runs: Runs, memory: PageMemory) -> None:
    for page, count in runs.tolist():
        memory.shelf(company).write(page, memory.settled(page, count))
