"""The page table of one region on one node.

It consists of arrays for the state, the owner, the copyset and three counters, which take fourteen bytes per
page in total.  Untouched pages need no memory.  Code reads single pages through memoryviews (30 ns), and
ranges through numpy arrays over the same memory.
"""

import itertools
from collections.abc import Callable
from typing import Final

import numpy as np
import numpy.typing as npt

from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.page_table.copysets import Copysets
from dsm.protocol.coherence.page_table.counts import PageCounts
from dsm.protocol.coherence.runs import runs_of

#: The owner of a page that was lost with node n is recorded as LOST + n.
LOST: Final = 1 << 14


def split_runs(page: int, count: int, key: Callable[[int], object]) -> list[tuple[int, int]]:
    """Split a range into runs (page, count) wherever ``key(page)`` changes."""
    groups = (list(group) for _, group in itertools.groupby(range(page, page + count), key))
    return [(group[0], len(group)) for group in groups]


class PageTable:
    """The state of each page on this node, and the owner and copyset of each page in its directory."""

    __slots__ = (
        "copysets",
        "faults_read",
        "faults_write",
        "owner",
        "owners",
        "pages",
        "state",
        "states",
        "versions",
    )

    def __init__(self, pages: int) -> None:
        self.pages = pages
        #: `State` of each page on this node.
        self.states = sparse.zeros(pages, np.uint8)
        #: Directory: 0 for an untouched page, 1 + n if node n is the page's owner, `LOST` + n if the page was
        #: lost with node n.
        self.owners = sparse.zeros(pages, np.uint16)
        #: Directory: the nodes that may have a copy, which always include the owner.
        self.copysets = Copysets(pages)
        #: Faults of this node's workers that reached the manager.
        self.faults_read = PageCounts(pages)
        self.faults_write = PageCounts(pages)
        #: Number of times that this node received the page's contents or write access.
        self.versions = PageCounts(pages)
        self.state = memoryview(self.states.data)
        self.owner = memoryview(self.owners.data)

    def unreachable(self, page: int, count: int) -> npt.NDArray[np.uint8]:
        """Return the states, with INVALID only for pages that no worker can access."""
        return self.states[page:][:count]

    def lose(self, page: int, count: int, node: int) -> None:
        """Directory: record that pages were lost with a node."""
        self.owners[page : page + count] = LOST + node
        self.copysets.assign(page, count, 0)

    def forget(self, node: int) -> None:
        """Directory: remove a node from all copysets."""
        for part in sparse.parts(self.owners):
            self.copysets.remove(part, node)

    def owned_by(self, node: int) -> list[tuple[int, int]]:
        """Directory: return the runs of pages that a node owns, as (page, count)."""
        runs: list[tuple[int, int]] = []
        for part in sparse.parts(self.owners):
            pages = np.flatnonzero(self.owners[part] == node + 1) + part.start
            runs += map(tuple, runs_of(pages).tolist())
        return runs
