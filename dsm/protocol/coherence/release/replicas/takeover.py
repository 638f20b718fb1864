"""One replicated region's part in home recovery: suspend, report, find the homes, resume."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TypeAlias

import numpy as np

from dsm.base.limits import MAX_REPLICATED_NODES
from dsm.errors import WireError
from dsm.protocol.coherence.release.region import ReleaseRegion
from dsm.protocol.coherence.release.replicas.holdings import GENERATION, GONE, OFFERED
from dsm.protocol.coherence.release.runs import equal_runs, runs_of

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

    def report(self) -> list[HomeClaimRow]:
        """Return the home claims of the companies that this node leads, and the known first touches."""
        rows = [(0, 0, page, count) for page, count in runs_of(self.region.placement.claimed()).tolist()]
        for holding in self.replica.led():
            pages = np.flatnonzero(holding.home_claims)
            runs = equal_runs(pages, holding.home_claims[pages])
            rows += [(home_claim, holding.company, page, count) for home_claim, page, count in runs]
        return rows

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
        copies = np.flatnonzero(region.table.states)
        copies = copies[~homes.mine(copies)]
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

    def _assign(self, rows: list[HomeClaimRow]) -> None:
        """Give each page to the company with the highest home claim, unless a lost company may outrank it."""
        engine, homes, companies = self.region.engine, self.region.placement, self.replica.companies
        lost = homes.reset(engine.leader, engine.dead, engine.is_lost)
        unclaimed = np.zeros(self.region.table.pages, np.bool_)
        for home_claim, company, page, count in sorted(set(rows)):
            unclaimed[page : page + count] = not home_claim
            if lost is not None and (not home_claim or home_claim % GENERATION in (OFFERED, GONE)):
                homes.set(page, count, lost)
            elif home_claim:
                homes.set(page, count, engine.leader(company))
                if engine.leader(company) == engine.node:
                    companies[page : page + count] = company + 1
        # These claims never became safe, so the pages are fresh.  Nodes may have copies, which need a home.
        pages = np.flatnonzero(unclaimed)
        homes.set_each(pages, homes.directories(pages))
        for page, count in runs_of(pages[homes.mine(pages)]).tolist():
            self.replica.claim(page, count)

    def resume(self) -> None:
        """Repeat the unacknowledged diffs, and request the pages that threads are waiting for."""
        region = self.region
        region.writer.flushes.repeat()
        region.requester.serve_waiters(0, region.table.pages)
        region.requester.rehomings.advance()
