"""Recognizes the parts of a region that this node and another one both keep changing.

The evidence comes from write notices.  A *write-shared* block has recent changes from both, though perhaps in
different pages.  A wrong guess costs time, but cannot change a result.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from dsm.coherence.release.runs import Pages

_BLOCK_BYTES = 64 * 1024
#: A change is recent for this many rounds: enough for two arrays, and two barriers in each step.
_RECENT_ROUNDS = 4


class WriteSharing:
    """The recent writers of a region with `pages` pages."""

    __slots__ = ("_others", "_own", "_shift", "round")

    def __init__(self, pages: int, page_size: int) -> None:
        self._shift = max(1, _BLOCK_BYTES // page_size).bit_length() - 1
        #: The number of this node's latest round.
        self.round = 1
        #: For each block, the last round in which a change by this node, or by another, is still recent.
        self._own, self._others = np.zeros((2, (pages >> self._shift) + 1), np.int64)

    def note_own(self, pages: Pages) -> None:
        """Record that this node has changed pages."""
        self._own[pages >> self._shift] = self.round + _RECENT_ROUNDS

    def note_others(self, pages: Pages) -> None:
        """Record that other nodes have changed pages."""
        self._others[pages >> self._shift] = self.round + _RECENT_ROUNDS

    def written_here(self, pages: Pages) -> npt.NDArray[np.bool_]:
        """Return whether this node has recently changed the block of each page."""
        return self._own[pages >> self._shift] >= self.round

    def shared(self, pages: Pages | int) -> npt.NDArray[np.bool_]:
        """Return whether the block of each page is write-shared."""
        blocks = pages >> self._shift
        return np.greater_equal(np.minimum(self._own[blocks], self._others[blocks]), self.round)
