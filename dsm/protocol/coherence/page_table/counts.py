"""Counters for the pages of a region, such as the number of faults or versions.

Each page has a one-byte counter, which C increments.  Memory for it is allocated only when it or a nearby
counter is first used.  A dictionary counts the overflows of each byte.  Once the dictionary is full, counters
that are not in it stop at 255.
"""

from typing import Final

import numpy as np
import numpy.typing as npt

from dsm.protocol.coherence.page_table import sparse

_FULL: Final = 255
#: Number of pages of a region whose counters can go beyond 255.
MAX_HOT: Final = 1 << 13
#: Counts are capped at this value so that they fit in 32 bits.
MAX_COUNT: Final = (1 << 32) - 1


class PageCounts:
    """One counter for each page of a region."""

    __slots__ = ("_high", "_low", "_lows")

    def __init__(self, pages: int) -> None:
        self._lows = sparse.zeros(pages, np.uint8)
        self._low = memoryview(self._lows.data)
        #: Page -> the number of times its byte has overflowed.
        self._high: dict[int, int] = {}

    @property
    def low_bytes(self) -> memoryview:
        """The lowest byte of each counter."""
        return self._low

    def carry(self, page: int, count: int) -> None:
        """Count the overflows of bytes in `low_bytes`, which may have been incremented again since."""
        for each in range(page, page + count):
            if each in self._high or len(self._high) < MAX_HOT:
                self._high[each] = self._high.get(each, 0) + 1
            else:
                self._low[each] = _FULL

    def of(self, page: int) -> int:
        """Return the count of one page."""
        return self._high.get(page, 0) * (_FULL + 1) + self._low[page]

    def read(self, page: int, count: int) -> npt.NDArray[np.uint32]:
        """Return the counts of a range."""
        counts = self._lows[page : page + count].astype(np.uint32)
        if self._high:
            hot = np.fromiter(self._high, np.int64, len(self._high))
            for each in hot[(hot >= page) & (hot < page + count)].tolist():
                whole = self._high[each] * (_FULL + 1) + self._low[each]
                counts[each - page] = min(MAX_COUNT, whole)
        return counts
