"""Recognizes the parts of a region that this node and another one both keep changing.

The evidence comes from write notices.  A *write-shared* block has recent changes from both, and has had a
page that both changed at the same time.  Without such a page, it is better to move each home to its writer.
A wrong guess costs time, but cannot change a result.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from dsm.coherence.release.runs import Pages

_BLOCK_BYTES = 64 * 1024
#: A change is recent for this many rounds: enough for two arrays, and two barriers in each step.
_RECENT_ROUNDS = 4
#: A page with two writers counts for this many rounds, because moving scattered homes is slow.
_CONFLICT_ROUNDS = 512


class WriteSharing:
    """The recent writers of a region with `pages` pages."""

    __slots__ = ("_conflicts", "_others", "_own", "_shift", "_stamps", "round")

    def __init__(self, pages: int, page_size: int) -> None:
        self._shift = max(1, _BLOCK_BYTES // page_size).bit_length() - 1
        #: The number of this node's latest round.
        self.round = 1
        blocks = (pages >> self._shift) + 1
        #: For each block, the last round in which a change by this node, or by another, is still recent.
        self._own, self._others = np.zeros(blocks, np.int64), np.zeros(blocks, np.int64)
        #: The same for a page that both have changed.
        self._conflicts = np.zeros(blocks, np.int64)
        #: For each page, the `_stamp` of the last round that found it changed.
        self._stamps = np.zeros(pages, np.uint8)

    @property
    def _stamp(self) -> int:
        return self.round % 255 + 1

    def note_own(self, pages: Pages) -> None:
        """Record that the current round has found pages changed."""
        self._own[pages >> self._shift] = self.round + _RECENT_ROUNDS
        self._stamps[pages] = self._stamp

    def note_others(self, pages: Pages) -> None:
        """Record that other nodes have changed pages."""
        blocks = pages >> self._shift
        self._others[blocks] = self.round + _RECENT_ROUNDS
        self._conflicts[blocks[self._stamps[pages] == self._stamp]] = self.round + _CONFLICT_ROUNDS

    def written_here(self, pages: Pages) -> npt.NDArray[np.bool_]:
        """Return whether this node has recently changed the block of each page."""
        return self._own[pages >> self._shift] >= self.round

    def shared(self, pages: Pages | int) -> npt.NDArray[np.bool_]:
        """Return whether the block of each page is write-shared."""
        blocks, now = pages >> self._shift, self.round
        return (self._own[blocks] >= now) & (self._others[blocks] >= now) & (self._conflicts[blocks] >= now)
