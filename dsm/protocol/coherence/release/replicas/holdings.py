"""A company's share of a replicated region, and the changes that keep its backups up to date.

A company has a *home claim* to each page whose home it is or was.  The claim is a generation, which grows
whenever the home moves, plus one of the marks `HELD`, `OFFERED` and `GONE`.  The company with the highest
claim is the home.  With a fixed placement, the first home starts with claim 0.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import Protocol, TypeAlias

import numpy as np
import numpy.typing as npt

from dsm.errors import WireError
from dsm.protocol.coherence.messages import Runs
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.release.runs import NO_PAGES, Pages, pages_of, runs_of

#: Marks of a home claim: the company is the home; it may have handed the page over; the next home's backups
#: have the page.
HELD, OFFERED, GONE = 0, 1, 2
#: The difference between the home claims of two successive homes.
GENERATION = 4
#: What a change does to the contents of a page: reset them, replace them, or leave them.
FRESH, REPLACED, UNCHANGED = 0, 1, 2

#: Region, page, count.  A u64 home claim and a u8 action per page follow, and then the replaced pages.  If
#: the count is 0, a diff follows instead.
CHANGE_HEAD = struct.Struct("<QII")

Bytes: TypeAlias = bytes | bytearray | memoryview


class PageShelf(Protocol):
    """One company's pages of one region, outside the frames."""

    def read(self, page: int, count: int) -> bytes:
        """Return a copy of pages."""

    def write(self, page: int, data: Bytes) -> None:
        """Store whole pages."""

    def fill(self, page: int, count: int) -> None:
        """Write the region's initial contents into free pages."""

    def patch(self, payload: Bytes) -> None:
        """Apply an encoded diff."""

    def free(self, page: int, count: int) -> None:
        """Delete pages."""


class PageMemory(Protocol):
    """The driver's side of one replicated region."""

    page_size: int
    #: Calls `Engine.run` with its argument, after handling other events.
    soon: Callable[[Callable[[], None]], None]

    def shelf(self, company: int) -> PageShelf:
        """Return a company's shelf."""

    def forget(self, company: int) -> None:
        """Delete a company's shelf."""

    def record(self, company: int, *parts: Bytes) -> None:
        """Send the concatenated parts to a company's backups as one change."""

    def settled(self, page: int, count: int) -> Bytes:
        """Return a copy of pages without their unflushed writes: the twin if there is one, else the frame."""

    def merge(self, page: int, data: bytes) -> None:
        """Make `data` the `settled` pages, keeping the unflushed writes.  Workers may have access."""

    def encode(self, payload: object, runs: Runs) -> Bytes:
        """Return the part of a diff that changes the pages in `runs`."""

    def named(self, diff: Bytes) -> Runs:
        """Return the pages that an encoded diff changes; raise `WireError` if it is malformed."""


class Holding:
    """One company's part of one region, on its leader or on a backup."""

    __slots__ = ("company", "home_claims", "shelved")

    def __init__(self, company: int, pages: int) -> None:
        self.company = company
        self.home_claims = sparse.zeros(pages, np.uint64)
        #: True for pages whose contents are on the shelf.  The others are fresh, or in the leader's frames.
        self.shelved = sparse.zeros(pages, np.bool_)

    def offered(self) -> Pages:
        """Return the pages whose home claim has the mark `OFFERED`."""
        claims, marks = self.home_claims, GENERATION - 1
        found = (
            np.flatnonzero(claims[part] & marks == OFFERED) + part.start for part in sparse.parts(claims)
        )
        return np.concatenate([NO_PAGES, *found])

    def describe(self, region: int, page: int, actions: npt.NDArray[np.uint8]) -> bytes:
        """Return a change to the pages from `page` on, up to where the replaced pages follow."""
        home_claims = self.home_claims[page : page + len(actions)]
        return CHANGE_HEAD.pack(region, page, len(actions)) + home_claims.tobytes() + actions.tobytes()

    def apply(self, memory: PageMemory, change: bytes) -> None:
        """Apply a change as a backup; raise `WireError` if it is malformed."""
        _, page, count = CHANGE_HEAD.unpack_from(change)
        body = memoryview(change)[CHANGE_HEAD.size :]
        shelf = memory.shelf(self.company)
        if not count:
            pages = pages_of(memory.named(body))
            for low, number in runs_of(pages[~self.shelved[pages]]).tolist():
                shelf.fill(low, number)
            self.shelved[pages] = True
            shelf.patch(body)
            return
        actions, data = np.frombuffer(body[8 * count : 9 * count], np.uint8), body[9 * count :]
        replaced = np.flatnonzero(actions == REPLACED) + page
        size = memory.page_size
        if page + count > len(self.home_claims) or len(body) != 9 * count + len(replaced) * size:
            raise WireError(f"malformed change to pages {page}+{count} of company {self.company}")
        self.home_claims[page : page + count] = np.frombuffer(body, np.uint64, count)
        for low, number in runs_of(replaced).tolist():
            shelf.write(low, data[: number * size])
            data = data[number * size :]
        self.shelved[replaced] = True
        fresh = np.flatnonzero((actions == FRESH) & self.shelved[page : page + count]) + page
        for low, number in runs_of(fresh).tolist():
            shelf.free(low, number)
        self.shelved[fresh] = False
