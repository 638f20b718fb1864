"""Recognizes the parts of a region that this node and another one both keep changing.

The evidence comes from write notices.  A *write-shared* block has recent changes from both, and has had a
page that both changed at the same time.  Without such a page, it is better to move each home to its writer.
A wrong guess costs time, but cannot change a result.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.release.runs import Pages

_BLOCK_BYTES = 64 * 1024
#: A change is recent for this many rounds: enough for two arrays, and two barriers in each step.
_RECENT_ROUNDS = 4
#: The race check also has the arrays that would keep a single writer, whose steps may have more barriers.
_CHECKED_RECENT_ROUNDS = 8
#: A page with two writers counts for this many rounds, because moving scattered homes is slow.
_CONFLICT_ROUNDS = 512
#: Scattered writes count for this many rounds.  After that, new faults must show that they continue.
_SCATTERED_ROUNDS = 128


class WriteSharing:
    """The recent writers of a region with `pages` pages."""

    __slots__ = (
        "_changed",
        "_conflicts",
        "_is_changed",
        "_last_conflict",
        "_last_own",
        "_others",
        "_own",
        "_scattered",
        "_shift",
        "recent_rounds",
        "round",
    )

    def __init__(self, pages: int, page_size: int, is_checked: bool = False) -> None:
        self.recent_rounds = _CHECKED_RECENT_ROUNDS if is_checked else _RECENT_ROUNDS
        self._shift = max(1, _BLOCK_BYTES // page_size).bit_length() - 1
        #: The number of this node's latest round.  It counts only those in which the region was active.
        self.round = 1
        blocks = (pages >> self._shift) + 1
        #: For each block, the last round in which a change by this node, or by another, is still recent.
        self._own = sparse.zeros(blocks, np.int64)
        self._others = sparse.zeros(blocks, np.int64)
        #: The same for a page that both have changed.
        self._conflicts = sparse.zeros(blocks, np.int64)
        #: The same for `note_scattered`, whose blocks need no other evidence.  None until its first call.
        self._scattered: npt.NDArray[np.int64] | None = None
        #: The highest rounds in `_conflicts` and in `_own`.
        self._last_conflict = self._last_own = 0
        #: True for the pages that the latest round has found changed, and the same pages as lists.
        self._is_changed = sparse.zeros(pages, np.bool_)
        self._changed: list[Pages] = []

    @property
    def has_conflicts(self) -> bool:
        """False if no block is write-shared.  This is much faster than checking pages."""
        return self._last_conflict >= self.round and self.has_recent_writes

    @property
    def has_recent_writes(self) -> bool:
        """True if this node has recently changed a page."""
        return self._last_own >= self.round

    @property
    def idle_rounds(self) -> int:
        """The number of rounds since this node last changed a page."""
        return self.round + self.recent_rounds - self._last_own

    def catch_up(self, rounds: int, idle_rounds: int, own: Pages, others: Pages) -> None:
        """Count C's rounds, as if this node had made all its changes just before the last `idle_rounds`."""
        idle_rounds = min(idle_rounds, rounds)
        if len(own):
            self.begin_round(rounds - idle_rounds)
            self.note_own(own)
        self.round += idle_rounds
        if len(others):
            self.note_others(others)

    def begin_round(self, rounds: int = 1) -> None:
        """Count rounds of this node."""
        self.round += rounds
        while self._changed:
            self._is_changed[self._changed.pop()] = False

    def forget(self, page: int, count: int) -> None:
        """Make the blocks of a range no longer write-shared."""
        self._own[self._blocks(page, count)] = 0
        if self._scattered is not None:
            self._scattered[self._blocks(page, count)] = 0

    def note_scattered(self, page: int, count: int) -> None:
        """Treat a range as write-shared for a while, because this node writes to random pages of it."""
        if self._scattered is None:
            self._scattered = sparse.zeros(len(self._own), np.int64)
        self._scattered[self._blocks(page, count)] = self.round + _SCATTERED_ROUNDS
        self._last_conflict = max(self._last_conflict, self.round + _SCATTERED_ROUNDS)
        self._last_own = self.round + self.recent_rounds

    def note_refetched(self, page: int, count: int) -> None:
        """Carry a range that another node has fetched again, if only this node changes it."""
        blocks = self._blocks(page, count)
        if self._own[blocks].min() >= self.round > self._others[blocks].max():
            self.note_scattered(page, count)

    def _blocks(self, page: int, count: int) -> slice:
        return slice(page >> self._shift, ((page + count - 1) >> self._shift) + 1)

    def note_own(self, pages: Pages) -> None:
        """Record that the current round has found pages changed."""
        self._own[pages >> self._shift] = self._last_own = self.round + self.recent_rounds
        self._is_changed[pages] = True
        self._changed.append(pages)

    def note_others(self, pages: Pages) -> None:
        """Record that other nodes have changed pages."""
        blocks = pages >> self._shift
        self._others[blocks] = self.round + self.recent_rounds
        if len(conflicts := blocks[self._is_changed[pages]]):
            self._conflicts[conflicts] = self._last_conflict = self.round + _CONFLICT_ROUNDS

    def prolong(self, pages: Pages) -> None:
        """Keep the blocks of these pages write-shared, even if other nodes have stopped changing them."""
        self._others[pages >> self._shift] = self.round + self.recent_rounds

    def written_here(self, pages: Pages) -> npt.NDArray[np.bool_]:
        """Return whether this node has recently changed the block of each page."""
        is_recent: npt.NDArray[np.bool_] = self._own[pages >> self._shift] >= self.round
        return is_recent if self._scattered is None else is_recent | self.shared(pages)

    def shared(self, pages: Pages | int) -> npt.NDArray[np.bool_]:
        """Return whether the block of each page is write-shared."""
        blocks, now = pages >> self._shift, self.round
        has_both = (self._own[blocks] >= now) & (self._others[blocks] >= now)
        is_shared: npt.NDArray[np.bool_] = has_both & (self._conflicts[blocks] >= now)
        return is_shared if self._scattered is None else is_shared | (self._scattered[blocks] >= now)
