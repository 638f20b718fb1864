"""The page table of one region on one node.

It consists of arrays for the state, the owner, the copyset and three counters, which take fourteen bytes per
page in total.  Untouched pages need no memory.  Code reads single pages through memoryviews (30 ns), and
ranges through numpy arrays over the same memory.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Callable
from typing import Final

import numpy as np
import numpy.typing as npt

from dsm.errors import InternalError
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.page_table.copysets import Copysets
from dsm.protocol.coherence.page_table.counts import PageCounts
from dsm.protocol.coherence.page_table.states import ILLEGAL, MISSING_RUN, PRESENT_RUN, TABLES, State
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
        "error",
        "faults_read",
        "faults_write",
        "owner",
        "owners",
        "pages",
        "state",
        "states",
        "taken",
        "versions",
    )

    def __init__(self, pages: int) -> None:
        self.pages = pages
        #: Returns the error for an impossible state of a page.
        self.error: Callable[[int, str], InternalError] = lambda page, text: InternalError(text)
        #: `State` of each page on this node.
        self.states = sparse.zeros(pages, np.uint8)
        #: Directory: 0 for an untouched page, 1 + n if node n is the page's owner, `LOST` + n if the page was
        #: lost with node n.
        self.owners = sparse.zeros(pages, np.uint16)
        #: Directory: the nodes that may have a copy, which always include the owner.
        self.copysets = Copysets(pages)
        #: Faults of this node's workers that reached the engine.
        self.faults_read = PageCounts(pages)
        self.faults_write = PageCounts(pages)
        #: Number of times that this node received the page's contents or write access.
        self.versions = PageCounts(pages)
        self.state = memoryview(self.states.data)
        self.owner = memoryview(self.owners.data)
        #: (event, state before) -> count, for tests that measure coverage; None otherwise.
        self.taken: Counter[tuple[str, int]] | None = None

    def transition(self, event: str, page: int, count: int) -> None:
        """Apply an event of `TRANSITIONS` to all pages of a range, or change nothing and raise an error."""
        old = bytes(self.state[page : page + count])
        new = old.translate(TABLES[event])
        bad = new.find(ILLEGAL)
        if bad >= 0:
            raise self._illegal(event, page + bad)
        self.state[page : page + count] = new
        if self.taken is not None:
            self.taken.update((event, before) for before in old)

    def _illegal(self, event: str, page: int) -> InternalError:
        return self.error(page, f"page {page} is {State(self.state[page]).name}: no transition for {event!r}")

    def missing_runs(self, page: int, end: int, write: bool) -> list[tuple[int, int]]:
        """Return the runs (page, count) in [page, end) that are missing and have not been requested."""
        found = MISSING_RUN[write].finditer(self.state, page, end)
        return [(m.start(), m.end() - m.start()) for m in found]

    def present_end(self, page: int, end: int, write: bool) -> int:
        """Return the first page in [page, end) that does not permit the access, or `end` if all do."""
        match = PRESENT_RUN[write].match(self.state, page, end)
        assert match is not None  # the pattern matches the empty run
        return match.end()

    def directory_runs(self, page: int, count: int) -> list[tuple[int, int]]:
        """Split a range into runs with equal owner and copyset."""
        if count == 1:
            return [(page, 1)]
        owners = self.owners[page : page + count]
        sets = self.copysets.words[page : page + count]
        cuts = np.flatnonzero((owners[1:] != owners[:-1]) | (sets[1:] != sets[:-1])) + 1
        if not len(cuts):
            return [(page, count)]
        edges = [0, *cuts.tolist(), count]
        return [(page + a, b - a) for a, b in itertools.pairwise(edges)]

    def unreachable(self, page: int, count: int) -> npt.NDArray[np.uint8]:
        """Return the states, with INVALID only for pages that no worker can access."""
        return self.states[page:][:count]

    def lose(self, page: int, count: int, node: int) -> None:
        """Directory: record that pages were lost with a node."""
        self.owners[page : page + count] = LOST + node
        self.copysets.words[page : page + count] = 0

    def owned_by(self, node: int) -> list[tuple[int, int]]:
        """Directory: return the runs of pages that a node owns, as (page, count)."""
        runs: list[tuple[int, int]] = []
        for part in sparse.parts(self.owners):
            pages = np.flatnonzero(self.owners[part] == node + 1) + part.start
            runs += map(tuple, runs_of(pages).tolist())
        return runs
