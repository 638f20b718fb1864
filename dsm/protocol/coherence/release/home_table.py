"""The home of each page, as far as this node knows.

A page's first home is determined by the region's placement.  With `first-touch`, that node is only the
arbiter.  The first node to request a page from the arbiter becomes the home of the page's block (ordering
rule 16).

A home can move to another node.  The old home of a page remembers the new one.  Each such pointer leads to a
node that became the home later, so following the pointers always leads to the current home.

Pointers name nodes, not companies.  In a replicated region, home recovery sets them afresh after each
death.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from enum import IntEnum

import numpy as np
import numpy.typing as npt

from dsm.base.limits import CLAIM_BYTES
from dsm.base.types import RegionInfo
from dsm.protocol.coherence.messages import Runs
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.page_table.placement import Placement
from dsm.protocol.coherence.release.runs import Pages, distinct, pages_of, runs_of


class Phase(IntEnum):
    """The phases of home recovery."""

    RUNNING = 0
    COLLECTING = 1
    SERVING = 2


_COLLECTING = Phase.COLLECTING


class Homes(Placement):
    """Homes of the pages of one region, as one node knows them."""

    __slots__ = (
        "_claim_pages",
        "_homes",
        "_region",
        "founders",
        "home",
        "is_first_touch",
        "node",
        "on_claimed",
        "phase",
    )

    def __init__(self, node: int, region: RegionInfo) -> None:
        super().__init__(region)
        self.node = node
        self._region = region
        #: The first home or arbiter of each page, as a company.
        self.founders = Placement(region)
        self.phase = Phase.RUNNING
        #: Called with (page, count) when this node becomes the first home of untouched pages.
        self.on_claimed: Callable[[int, int], None] = lambda page, count: None
        self.is_first_touch = region.options.home == "first-touch" and len(region.members) > 1
        self._claim_pages = max(1, CLAIM_BYTES // region.options.page_size)
        #: 1 + the home of each page, or 0 if the placement determines it.
        self._homes = sparse.zeros(region.pages, np.uint16)
        self.home = memoryview(self._homes.data)

    def directory(self, page: int) -> int:
        """Return the node to ask about a page: its home, or a node that can forward the request."""
        if self.phase is _COLLECTING:  # the pointer may name a dead node, but the page is not lost
            return self.node
        home = self.home[page]
        return home - 1 if home else super().directory(page)

    def is_mine(self, page: int) -> bool:
        """Return whether this node is the home of a page."""
        home = self.home[page]
        if home:
            return home == self.node + 1
        return not self.is_first_touch and super().directory(page) == self.node

    def is_unclaimed(self, page: int) -> bool:
        """Return whether this node is the arbiter of a page and has not chosen its home yet."""
        return self.is_first_touch and not self.home[page] and super().directory(page) == self.node

    def claim_here(self, page: int) -> bool:
        """Return whether this node is the home of a page.  An arbiter claims an unclaimed page for itself."""
        if self.is_unclaimed(page):
            for low, count in self.claim(page, 1, self.node):
                self.on_claimed(low, count)
            return True
        return self.is_mine(page)

    def request_end(self, page: int) -> int:
        """Return the first page after `page` that cannot be part of the same request."""
        end = super().request_end(page)
        homes = bytes(self.home[page:end])
        if homes[2:] == homes[:-2]:
            return end
        low, high = homes[::2], homes[1::2]
        return end - max(len(low.lstrip(low[:1])), len(high.lstrip(high[:1])))

    def directories(self, pages: Pages) -> npt.NDArray[np.int64]:
        """Return the node to ask about each of `pages`."""
        if len(pages) == 1 and self.phase is not _COLLECTING:  # several times faster
            return np.array([self.directory(pages.item(0))])
        homes = self._homes[pages].astype(np.int64) - 1
        unknown = homes < 0
        if np.count_nonzero(unknown):
            homes[unknown] = super().directories(pages[unknown])
        return homes

    def mine(self, pages: Pages) -> npt.NDArray[np.bool_]:
        """Return whether this node is the home of each of `pages`."""
        if self.is_first_touch:
            return np.equal(self._homes[pages], self.node + 1)
        return np.equal(self.directories(pages), self.node)

    def split(self, runs: Runs) -> list[tuple[int, Runs]]:
        """Group runs by the node that requests for them go to, as (node, runs)."""
        pages = pages_of(runs)
        homes = self.directories(pages)
        first = int(homes[0]) if len(homes) else 0
        if not np.count_nonzero(homes != first):
            return [(first, runs)] if len(homes) else []
        return [(home, runs_of(pages[homes == home])) for home in distinct(homes)]

    def block(self, page: int) -> tuple[int, int]:
        """Return the block of pages (first, end) that is claimed together with `page`."""
        first = page - page % self._claim_pages
        return first, min(first + self._claim_pages, len(self._homes))

    def set(self, page: int, count: int, home: int) -> None:
        """Record the home of some pages."""
        self._homes[page : page + count] = home + 1

    def set_each(self, pages: Pages, homes: Pages | int) -> None:
        """Record the home of each of `pages`."""
        self._homes[pages] = homes + 1

    def claimed(self) -> Iterable[Pages]:
        """Return the pages that are known to have been claimed by a first touch, in parts."""
        return sparse.nonzero_parts(self._homes) if self.is_first_touch else ()

    def reset(
        self, leader: Callable[[int], int], dead: Collection[int], is_lost: Callable[[int], bool]
    ) -> int | None:
        """Forget all pointers, and replace the first homes with the leaders of their companies.

        Returns a lost company that may have held pages of the region, or None.
        """
        members, rule = self._region.members, self._region.options.home
        since = (node for node in dead if node in members or (node > max(members) and is_lost(node)))
        lost = min((company for company in since if leader(company) in dead), default=None)
        # A dead arbiter may have assigned pages to the lost company, so they must not count as untouched.
        self._members = members if self.is_first_touch and lost is not None else tuple(map(leader, members))
        self._rule = leader(rule) if isinstance(rule, int) else rule
        self._homes = sparse.zeros(len(self._homes), np.uint16)
        self.home = memoryview(self._homes.data)
        return lost

    def claim(self, page: int, count: int, home: int) -> list[tuple[int, int]]:
        """Make a node the home of the unclaimed pages in all blocks of a range, and return these pages."""
        first, end = self.block(page)[0], self.block(page + count - 1)[1]
        free = runs_of(np.flatnonzero(self._homes[first:end] == 0) + first)
        self._homes[first:end][self._homes[first:end] == 0] = home + 1
        return [(int(low), int(pages)) for low, pages in free]
