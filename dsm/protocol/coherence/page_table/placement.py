"""Placement: which node keeps the directory entry of a page.

This module implements the placements `first-touch` (each block of pages has a fixed arbiter, chosen by hash),
`block`, `cyclic` and a single node.  The result depends only on the region, so every node computes the same
one throughout the region's life (fixed distributed manager: Li and Hudak, 1989, section 3.2).
"""

from collections.abc import Iterator
from typing import Any

import numpy as np
import numpy.typing as npt

from dsm.base.limits import DIRECTORY_BLOCK_BYTES
from dsm.base.types import RegionInfo


class Placement:
    """Directory nodes of the pages of one region."""

    __slots__ = ("_pages", "chunk_pages", "is_hashed", "members", "run_pages")

    def __init__(self, region: RegionInfo) -> None:
        rule, self._pages = region.options.home, region.pages
        #: Maximum length of a request in pages.  A request also never crosses a multiple of this number.
        self.chunk_pages = max(1, DIRECTORY_BLOCK_BYTES // region.options.page_size)
        #: The directory nodes.  Each gets runs of `run_pages` pages: round-robin, or by a hash.
        self.members = (rule,) if isinstance(rule, int) and len(region.members) > 1 else region.members
        self.run_pages = (
            max(1, -(-region.pages // len(self.members))) if rule == "block" else self.chunk_pages
        )
        self.is_hashed = rule == "first-touch"

    def _position(self, page: Any) -> Any:
        run = page // self.run_pages
        # Fibonacci hashing spreads neighbouring blocks over the nodes without a regular stride.
        return ((run * 0x9E3779B1) >> 7 if self.is_hashed else run) % len(self.members)

    def directory(self, page: int) -> int:
        """Return the node that keeps the entry of `page`."""
        return self.members[int(self._position(page))]

    def directories(self, pages: npt.NDArray[np.int64]) -> npt.NDArray[np.int64]:
        """Return the nodes that keep the entries of `pages`."""
        if len(self.members) == 1:
            return np.full(len(pages), self.members[0], np.int64)
        nodes: npt.NDArray[np.int64] = np.array(self.members, np.int64).take(self._position(pages))
        return nodes

    def request_end(self, page: int) -> int:
        """Return the first page after `page` that cannot be part of the same request."""
        chunk, run = self.chunk_pages, self.run_pages
        end = (page // chunk + 1) * chunk
        if run != chunk:
            end = min(end, (page // run + 1) * run)
        return min(end, self._pages)

    def requests(self, page: int, count: int) -> Iterator[tuple[int, int]]:
        """Split a range into requests, and yield each as (page, count)."""
        end = page + count
        while page < end:
            stop = page + 1 if page + 1 == end else min(end, self.request_end(page))
            yield page, stop - page
            page = stop
