"""Home recovery: after a death or a join, all nodes find the homes of the replicated pages together.

Pointers to homes, requests and moves in flight can all die with a node.  The nodes do not repair them one by
one, but start afresh from the home claims that the companies hold (ordering rule 34):

1. *Collecting.*  A node cancels its requests and ignores page messages.  Once its home claims are safe, it
   reports them to all nodes.  Links keep their order, so all old messages have arrived by the last report.
2. *Serving.*  The node computes the homes, takes over its pages, and announces that it is ready.
3. *Running.*  When all nodes are ready, the node repeats its diffs and requests.

A recovery has the number of the epoch in which it began, and a later one replaces it.
`HomeRecovery` is also the service that the replicator calls for `release` pages.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import TypeAlias

import msgspec
import numpy as np

from dsm.base.limits import MAX_REPLICATED_NODES
from dsm.errors import WireError
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.messages import HomeClaimReport, WhenSafe
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.release.home_table import Phase
from dsm.protocol.coherence.release.region import ReleaseRegion
from dsm.protocol.coherence.release.replicas.holdings import (
    CHANGE_HEAD,
    GENERATION,
    GONE,
    OFFERED,
    PageMemory,
)
from dsm.protocol.coherence.release.runs import NO_PAGES, Pages, equal_runs, runs_of

#: Maximum number of rows in one message.
_REPORT_ROWS = 4096

#: Home claim, company, page, count.  A home claim of 0 means only that some node has touched the pages.
HomeClaimRow: TypeAlias = tuple[int, int, int, int]


class RegionTakeover:
    """The steps of home recovery for one region."""

    def __init__(self, region: ReleaseRegion) -> None:
        assert region.replica is not None
        self.region = region
        self.replica = region.replica

    def suspend(self) -> None:
        """Cancel all requests.  Threads keep waiting."""
        self.region.home.queue.clear()
        self.region.requester.abandon_all()
        self.replica.cancel_moves()

    def report(self, rows: list[HomeClaimRow]) -> sparse.Work:
        """Add the home claims of the companies that this node leads, and the known first touches."""
        for pages in self.region.placement.claimed():
            rows += [(0, 0, page, count) for page, count in runs_of(pages).tolist()]
            yield len(pages)
        for holding in self.replica.led():
            for pages in sparse.nonzero_parts(holding.home_claims):
                runs = equal_runs(pages, holding.home_claims[pages])
                rows += [(home_claim, holding.company, page, count) for home_claim, page, count in runs]
                yield len(pages)

    def check(self, rows: list[HomeClaimRow]) -> None:
        """Raise `WireError` if another node's report is invalid."""
        for _, company, page, count in rows:
            if not (
                0 <= company < MAX_REPLICATED_NODES and 0 <= page < page + count <= self.region.table.pages
            ):
                raise WireError(f"invalid home claim of company {company} to pages {page}+{count}")

    def decide(self, rows: list[HomeClaimRow]) -> Iterator[None]:
        """Find the home of every page from all reports.  Yields whenever the driver should do other work."""
        region, replica = self.region, self.replica
        homes = region.placement
        found = [NO_PAGES]
        search = self._find_copies(found)
        while sparse.advance(search):
            yield
            if replica.is_dropped:
                return
        copies = np.concatenate(found)
        before = homes.directories(copies)
        self._assign(rows)
        replica.cancel_moves()
        for holding in replica.led():
            replica.mark(holding, holding.offered(), GONE)
        # A copy does not count as the master copy until it has been merged with the backup.
        gained = homes.mine(copies)
        copies = copies[gained]
        homes.set_each(copies, before[gained])
        for low in range(0, len(copies), region.bulk_pages):
            yield
            if replica.is_dropped:
                return
            pages = copies[low : low + region.bulk_pages]
            homes.set_each(pages, region.node)
            pages = pages[region.table.states[pages] != 0]
            replica.merge(pages, region.writer.flushes.withdraw(pages))

    def _find_copies(self, found: list[Pages]) -> sparse.Work:
        for pages in sparse.nonzero_parts(self.region.table.states):
            found.append(pages[~self.region.placement.mine(pages)])
            yield len(pages)

    def _assign(self, rows: list[HomeClaimRow]) -> None:
        """Give each page to the company with the highest home claim, unless a lost company may outrank it."""
        engine, homes, companies = self.region.engine, self.region.placement, self.replica.companies
        lost = homes.reset(engine.leader, engine.dead, engine.is_lost)
        unclaimed = sparse.zeros(self.region.table.pages, np.bool_)
        for home_claim, company, page, count in sorted(set(rows)):
            unclaimed[page : page + count] = not home_claim
            if lost is not None and (not home_claim or home_claim % GENERATION in (OFFERED, GONE)):
                homes.set(page, count, lost)
            elif home_claim:
                homes.set(page, count, engine.leader(company))
                if engine.leader(company) == engine.node:
                    companies[page : page + count] = company + 1
        # Their first touches never became safe, so these pages are fresh.  Any copies need a home.
        pages = sparse.nonzero(unclaimed)
        homes.set_each(pages, homes.directories(pages))
        for page, count in runs_of(pages[homes.mine(pages)]).tolist():
            self.replica.claim(page, count)

    def resume(self) -> None:
        """Repeat the unacknowledged diffs, and request the pages that threads are waiting for."""
        region = self.region
        region.writer.flushes.repeat()
        region.requester.serve_waiters(0, region.table.pages)
        region.requester.rehomings.advance()


class HomeRecovery(msgspec.Struct, eq=False):
    """This node's part in the replication of all `release` regions.

    Parameters
    ----------
    engine
        The node's engine.  Call `take_epoch` and `receive` through `Engine.run`.
    memory
        Returns the memory of a region.
    send
        ``send(node, report)`` queues a message behind the page messages to another node.
    soon
        Calls `Engine.run` with its argument later, when all effects have been performed.
    """

    _engine: Engine
    _memory: Callable[[int], PageMemory]
    _send: Callable[[int, HomeClaimReport], None]
    _soon: Callable[[Callable[[], None]], None]
    _epoch: int = 0
    _number: int = 0
    _has_replicas: bool = False
    #: Nodes that have not finished their report, and nodes that are not ready.
    _unreported: set[int] = msgspec.field(default_factory=set)
    _unready: set[int] = msgspec.field(default_factory=set)
    _rows: dict[int, list[HomeClaimRow]] = msgspec.field(default_factory=dict)

    def _regions(self) -> list[RegionTakeover]:
        return [RegionTakeover(each) for each in self._engine.fence.regions.values() if each.replica]

    def _region(self, number: int) -> RegionTakeover | None:
        region = self._engine.fence.regions.get(number)
        return RegionTakeover(region) if region and region.replica else None

    # -- inputs --------------------------------------------------------------------------------------------

    def take_epoch(self, epoch: int, nodes: tuple[int, ...], has_replicas: bool) -> None:
        """Adopt the live nodes of an epoch, before the replicator gets its group configuration."""
        engine = self._engine
        before, engine.nodes, self._epoch = engine.nodes, nodes, epoch
        # A new node must not wait for the first report, because its pointers still lead to dead homes.
        has_dead_homes = bool(engine.dead) and not self._has_replicas
        self._has_replicas = has_replicas
        if has_replicas and before and (nodes != before or has_dead_homes):
            self._begin()
            if set(before) - set(nodes):
                engine.fence.distrust_copies()

    def receive(self, sender: int, report: HomeClaimReport) -> None:
        """Handle a report; raise `WireError` if it is invalid."""
        if report.home_recovery > self._epoch:
            raise WireError(
                f"node {sender} reported home claims of epoch {report.home_recovery}, which has not begun"
            )
        # This node may have just joined, or the sender may have skipped an epoch.
        if report.home_recovery > self._number:
            self._begin()
        if report.home_recovery != self._number:
            return
        if report.rows:
            if region := self._region(report.region):
                region.check(report.rows)
                self._rows.setdefault(report.region, []).extend(report.rows)
        elif sender in self._unreported:
            self._unreported.remove(sender)
            if not self._unreported:
                self._later(partial(self._decide, self._decisions()))
        elif sender in self._unready:
            self._unready.remove(sender)
            if not self._unready:
                self._resume()

    # -- steps ---------------------------------------------------------------------------------------------

    def _begin(self) -> None:
        engine = self._engine
        self._number = self._epoch
        self._unreported, self._unready = set(engine.nodes), set(engine.nodes)
        self._rows = {}
        engine.fence.enter(Phase.COLLECTING)
        for region in self._regions():
            region.suspend()
        self._later(partial(self._when_safe, partial(self._continue, self._report())))

    def _continue(self, work: sparse.Work) -> None:
        if sparse.advance(work):
            self._later(partial(self._continue, work))

    def _report(self) -> sparse.Work:
        for each in self._regions():
            rows: list[HomeClaimRow] = []
            yield from each.report(rows)
            for low in range(0, len(rows), _REPORT_ROWS):
                self._tell_all(
                    HomeClaimReport(self._number, each.region.number, rows[low : low + _REPORT_ROWS])
                )
        self._tell_all(HomeClaimReport(self._number))

    def _decisions(self) -> Iterator[None]:
        for each in self._regions():
            if not each.replica.is_dropped:
                yield from each.decide(self._rows.pop(each.region.number, []))

    def _decide(self, steps: Iterator[None]) -> None:
        for _ in steps:
            self._later(partial(self._decide, steps))
            return
        self._engine.fence.enter(Phase.SERVING)
        self._when_safe(partial(self._tell_all, HomeClaimReport(self._number)))

    def _resume(self) -> None:
        self._engine.fence.enter(Phase.RUNNING)
        for region in self._regions():
            region.resume()
        self._engine.fence.advance()

    def _tell_all(self, report: HomeClaimReport) -> None:
        for node in self._engine.nodes:
            if node != self._engine.node:
                self._send(node, report)
        self.receive(self._engine.node, report)

    def _later(self, step: Callable[[], None]) -> None:
        number = self._number
        self._soon(lambda: step() if number == self._number else None)

    def _when_safe(self, step: Callable[[], None]) -> None:
        """Continue this recovery once the changes of all companies that this node leads are safe."""
        engine, number = self._engine, self._number
        unsafe = {engine.node, *(held.company for each in self._regions() for held in each.replica.led())}

        def safe(company: int) -> None:
            unsafe.remove(company)
            if not unsafe and number == self._number:
                self._later(step)

        engine.effects += [WhenSafe(company, partial(safe, company)) for company in sorted(unsafe)]

    # -- the replicator's service --------------------------------------------------------------------------

    def snapshot(self, company: int) -> Iterator[bytes]:
        """Yield changes that rebuild a company's pages."""
        for each in self._regions():
            if not each.replica.is_dropped:
                yield from each.replica.snapshot(company, self._memory(each.region.number))

    def apply(self, company: int, change: bytes) -> None:
        """Apply a change, unless its region has been destroyed."""
        if len(change) < CHANGE_HEAD.size:
            raise WireError(f"malformed change to the pages of company {company}: its header is truncated")
        number = CHANGE_HEAD.unpack_from(change)[0]
        if region := self._region(number):
            region.replica.holding(company).apply(self._memory(number), change)

    def forget(self, company: int) -> None:
        """Delete the backup of a company's pages."""
        for each in self._regions():
            if each.replica.holdings.pop(company, None):
                self._memory(each.region.number).forget(company)

    def take_over(self, company: int) -> None:
        """Do nothing, because this epoch's recovery decides which pages the company keeps."""
