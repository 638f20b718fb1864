"""Placement: which node keeps the directory entry of a page.

This module implements the placements `first-touch` (each block of pages has a fixed arbiter, chosen by hash),
`block`, `cyclic` and a single node.  The result depends only on the region, so every node computes the same
one throughout the region's life (fixed distributed manager: Li and Hudak, 1989, section 3.2).
"""

from collections.abc import Iterator

import numpy as np
import numpy.typing as npt

from dsm._native import ffi, lib
from dsm.base.limits import DIRECTORY_BLOCK_BYTES
from dsm.base.types import RegionInfo


class Placement:
    """Directory nodes of the pages of one region."""

    __slots__ = ("_directories", "chunk_pages", "members", "native")

    def __init__(self, region: RegionInfo) -> None:
        rule = region.options.home
        #: Maximum length of a request in pages.  A request also never crosses a multiple of this number.
        self.chunk_pages = max(1, DIRECTORY_BLOCK_BYTES // region.options.page_size)
        #: The directory nodes.
        self.members = (rule,) if isinstance(rule, int) and len(region.members) > 1 else region.members
        block_pages = max(1, -(-region.pages // len(self.members)))
        self._directories = ffi.new("uint16_t[]", self.members)
        fields = {
            "pages": region.pages,
            "run_pages": block_pages if rule == "block" else self.chunk_pages,
            "chunk_pages": self.chunk_pages,
            "is_hashed": rule == "first-touch",
            "member_count": len(self.members),
            "members": self._directories,
        }
        #: The `struct dsm_placement`.
        self.native = ffi.new("struct dsm_placement *", fields)

    def directory(self, page: int) -> int:
        """Return the node that keeps the entry of `page`."""
        return self.members[int(lib.dsm_member_of(self.native, page))]

    def directories(self, pages: npt.NDArray[np.int64]) -> npt.NDArray[np.int64]:
        """Return the nodes that keep the entries of `pages`."""
        positions = np.array(pages, np.int64)
        lib.dsm_members_of(self.native, ffi.from_buffer("int64_t[]", positions), len(positions))
        return np.array(self.members, np.int64).take(positions)

    def request_end(self, page: int) -> int:
        """Return the first page after `page` that cannot be part of the same request."""
        return int(lib.dsm_request_end(self.native, page))

    def requests(self, page: int, count: int) -> Iterator[tuple[int, int]]:
        """Split a range into requests, and yield each as (page, count)."""
        end = page + count
        while page < end:
            stop = page + 1 if page + 1 == end else min(end, self.request_end(page))
            yield page, stop - page
            page = stop
