"""Recognizes the exchanged pages that only this node keeps changing, so that they can become private.

Such pages lie between those with two writers, for example if rows are assigned round-robin.  A wrong guess
costs time, but cannot change a result.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from dsm.base.limits import SOLE_WRITER_RELEASES
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.page_table.counts import INCREMENTED
from dsm.protocol.coherence.release.runs import NO_PAGES, Pages

#: A page may need several attempts, because a partner keeps it while it is busy.
_MAX_ATTEMPTS = 3


class SoleWriters:
    """The streaks of the exchanged pages in a region with `pages` pages."""

    #: Each batch has a fixed cost, so batches are at least half a `period` apart.  These are its bounds.
    min_period, max_period = 4, 64
    #: The streak that a page needs, unless it has changed in three quarters of all rounds so far.
    min_streak = 12

    def __init__(self, pages: int) -> None:
        #: How often this node has changed each page since another node last did.
        self.streaks = sparse.zeros(pages, np.uint8)
        #: The number of batches that each page has been in, and these batches.
        self._attempts = sparse.zeros(pages, np.uint8)
        self._batches: list[Pages] = []
        #: Rounds since the node began to carry pages, and that number at the latest batch.
        self.age = self._chosen_at = 0
        #: No batch is due before this age.
        self._min_age = 0

    @property
    def period(self) -> int:
        """The rounds between reviews.  It is a power of two, so partners review in the same rounds."""
        return min(max(1 << self.age.bit_length() >> 1, self.min_period), self.max_period)

    def note_own(self, pages: Pages) -> None:
        """Record that this node has sent changes of these pages."""
        self.streaks[pages] = INCREMENTED.take(self.streaks[pages])

    def note_others(self, pages: Pages) -> None:
        """Record that other nodes have changed these pages."""
        self.streaks[pages] = 0

    def note_private(self, pages: Pages) -> None:
        """Do not choose these pages again.  If the partner fetches one, it needs the page."""
        self._attempts[pages[self._attempts[pages] > 0]] = _MAX_ATTEMPTS

    def was_chosen(self, pages: Pages) -> npt.NDArray[np.bool_]:
        """Return whether each page has been in a batch."""
        return self._attempts[pages].astype(np.bool_)

    def candidates(self, pages: Pages, streak: int = 1) -> Pages:
        """Return those of `pages` that may become private, and have at least this streak."""
        return pages[(self.streaks[pages] >= streak) & (self._attempts[pages] < _MAX_ATTEMPTS)]

    def choose(self, pages: Pages) -> Pages:
        """Return the next batch among the exchanged `pages`, if one is due."""
        if self.age < self._min_age or 2 * (self.age - self._chosen_at) < self.period:
            return NO_PAGES
        batch = self.candidates(pages, min(max(SOLE_WRITER_RELEASES, self.age * 3 // 4), self.min_streak))
        if len(batch):
            self._attempts[batch] += 1
            self._batches.append(batch)
            self._chosen_at = self.age
        return batch

    def reset(self) -> None:
        """Start again, because the node no longer carries pages."""
        if self._batches:  # after a short phase, the next one would probably not repay its batches either
            self._min_age = self.max_period if self.age < self.max_period else 0
        self.age = self._chosen_at = 0
        while self._batches:
            pages = self._batches.pop()
            self._attempts[pages] = self.streaks[pages] = 0
