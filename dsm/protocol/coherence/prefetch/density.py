"""Dense random access: proposes a whole block once many of its pages have faulted.

Blocks are aligned and have three sizes.  A block of n pages is dense after faults on 1.5 √n different pages:
6 of 16, 12 of 64, or 24 of 256.  A working set rarely ends at the border of a block, so the neighbours of a
dense block of the largest size need only three.

Two rules keep a node from fetching contended pages over and over:

* A page that has faulted is not proposed.  If it is missing again, another node is writing to it.
* A page counts only on its first fault ever, until most of its neighbours have faulted too.  So a few busy
  pages cause their block to be fetched once, but a working set that fills the block is fetched in every pass.
"""

from __future__ import annotations

import math
import re

from dsm.base.limits import DENSE_BLOCK_BYTES
from dsm.protocol.coherence.prefetch.strides import Proposal

#: Maximum number of blocks of the largest size to keep track of.
_MAX_BLOCKS = 8192
#: Next to a dense block, this many faults are enough.
_NEIGHBOUR_FAULTS = 3
_ONES = re.compile("1+")


class _BlockFaults:
    """Bit masks of the pages of one block of the largest size.

    A *pass* ends when a proposed page is missing again.
    """

    __slots__ = ("counted", "ever", "faulted", "is_near_dense", "proposed")

    def __init__(self) -> None:
        #: Pages that have faulted in any pass.
        self.ever = 0
        #: Pages that have faulted in this pass, those of them that count, and the pages proposed in it.
        self.faulted = self.counted = self.proposed = 0
        #: True if this block or one next to it has become dense in this pass.
        self.is_near_dense = False

    def propose(self, start: int, mask: int) -> list[tuple[int, int, int]]:
        """Return the runs in `mask` that are new in this pass.  `start` is the block's first page."""
        wanted = mask & ~self.faulted & ~self.proposed
        self.proposed |= wanted
        return [(start + run.start(), len(run[0]), -1) for run in _ONES.finditer(f"{wanted:b}"[::-1])]


class Density:
    """Counts the irregular faults of one kind (read or write) of a node in one region."""

    __slots__ = ("_blocks", "_levels")

    def __init__(self, page_size: int) -> None:
        sizes = sorted((size // page_size for size in DENSE_BLOCK_BYTES), reverse=True)
        #: (pages in a block, faults that make it dense), largest first.
        self._levels = [(pages, math.ceil(1.5 * math.sqrt(pages))) for pages in sizes if pages >= 4]
        self._blocks: dict[int, _BlockFaults] = {}

    def fault(self, page: int) -> Proposal:
        """Record a fault on a page that was not in flight, and return the runs to fetch."""
        levels = self._levels
        if not levels:
            return ()
        offset = page % levels[0][0]
        block = self._blocks.get(page - offset)
        if block is None:
            if len(self._blocks) >= _MAX_BLOCKS:
                self._blocks.clear()
            block = self._blocks[page - offset] = _BlockFaults()
        bit = 1 << offset
        if block.proposed & bit:
            block.faulted = block.counted = block.proposed = 0
            block.is_near_dense = False
        block.faulted |= bit
        if block.ever & bit:
            pages = levels[-1][0]
            if 2 * (block.ever & _mask(offset, pages)).bit_count() <= pages:
                return ()
        block.ever |= bit
        block.counted |= bit
        count = block.counted.bit_count()
        start, (size, enough) = page - offset, levels[0]
        if count >= enough:
            return self._spread(start)
        if block.is_near_dense and count >= _NEIGHBOUR_FAULTS:
            return block.propose(start, _mask(0, size))
        for pages, enough in levels[1:]:
            if count >= enough:
                mask = _mask(offset, pages)
                count = (block.counted & mask).bit_count()
                if count >= enough:
                    return block.propose(start, mask)
        return ()

    def _spread(self, start: int) -> Proposal:
        """Propose a dense block of the largest size, and those of its neighbours that have enough faults."""
        size = self._levels[0][0]
        runs = []
        for each in start, start - size, start + size:
            block = self._blocks.setdefault(each, _BlockFaults())
            block.is_near_dense = True
            if block.counted.bit_count() >= _NEIGHBOUR_FAULTS:
                runs += block.propose(each, _mask(0, size))
        return runs


def _mask(offset: int, pages: int) -> int:
    """Return the bits of the aligned block of `pages` pages that contains `offset`."""
    return (1 << pages) - 1 << offset - offset % pages
