"""Carried diffs: write-shared pages stay writable, and each round sends their changes.

The carrier takes such pages from the writer, and returns them when they no longer qualify.  Their homes pass
the diffs on as `updates` (docs/internals/carried-diffs.md).
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from dsm.coherence.messages import DiffPart, Runs, SendDiff, SendPayload
from dsm.coherence.release.base import ReleaseBase
from dsm.coherence.release.flushes import Flush, Flushes, diff_header
from dsm.coherence.release.runs import NO_PAGES, NONE, Pages, pages_of, runs_of, union
from dsm.coherence.release.updates import Updates
from dsm.coherence.states import State
from dsm.limits import MAX_DIFF_BYTES

_EXCLUSIVE = int(State.EXCLUSIVE)
#: A diff can be up to an eighth longer than its pages, and should fit into one message.
_FLUSH_BYTES = MAX_DIFF_BYTES // 8 * 7
#: Rounds after which the pages are selected again, even if none has become writable.
_REVIEW_ROUNDS = 8


class Carrier:
    """The carried pages of one region.  `twinned` marks the pages that have a twin at their home."""

    __slots__ = ("_changes", "_flushes", "_groups", "_pages", "_twinned", "_updates", "region")

    def __init__(
        self, region: ReleaseBase, flushes: Flushes, updates: Updates, twinned: npt.NDArray[np.bool_]
    ) -> None:
        self.region = region
        self._flushes = flushes
        self._updates = updates
        self._twinned = twinned
        #: The pages that the last round has left writable.
        self._pages = NO_PAGES
        #: The same pages as (home, pages, runs), one group for each flush; empty if they need a review.
        self._groups: list[tuple[int, Pages, Runs]] = []
        #: The carried pages that the current round has found changed.
        self._changes: list[Runs] = []

    @property
    def has_pages(self) -> bool:
        """True if the last round has left pages writable."""
        return len(self._pages) > 0

    def request_review(self) -> None:
        """Select the pages again in the next round, because some may have lost their twins or homes."""
        self._groups = []

    def begin_round(self, written: Runs, interval: int, is_allowed: bool) -> Runs:
        """Flush the carried pages, including new ones among `written`; return the other tracked pages."""
        region, others = self.region, NONE
        if not len(self._pages) and not (is_allowed and len(written)):
            return written
        if len(written) or not is_allowed or not self._is_steady():
            others = self._select(pages_of(union([written, runs_of(self._pages)])), is_allowed)
        for home, pages, runs in self._groups:
            number = region.engine.next_request()
            self._flushes[number] = Flush(home, pages, True, interval)
            region.effects.append(
                SendDiff(region.node, region.number, runs, number, keep=True, is_carried=True)
            )
        return others

    def _is_steady(self) -> bool:
        if not self._groups or self.region.sharing.round % _REVIEW_ROUNDS == 0:
            return False
        return not np.count_nonzero(self.region.table.states[self._pages] != _EXCLUSIVE)

    def _select(self, pages: Pages, is_allowed: bool) -> Runs:
        """Choose the carried pages among the tracked ones, and return those that need an ordinary flush."""
        region = self.region
        chosen = region.sharing.shared(pages) & (region.table.states[pages] == _EXCLUSIVE) & is_allowed
        self._pages, self._groups = NO_PAGES, []
        if not chosen.any():
            return runs_of(pages)
        # A home's page without copies must become private again.
        is_watched = self._twinned[pages] & (region.table.copysets.words[pages] != 0)
        chosen &= is_watched | ~region.placement.mine(pages)
        self._pages = pages[chosen]
        most = _FLUSH_BYTES // region.page_size
        for home, runs in region.placement.split(runs_of(self._pages)):
            group = pages_of(runs)
            parts = (group[low : low + most] for low in range(0, len(group), most))
            self._groups += [(home, part, runs_of(part)) for part in parts]
        return runs_of(pages[~chosen])

    def diffed(self, number: int, changed: Runs, pages: Pages, parts: Sequence[DiffPart]) -> None:
        """Send the payloads of a flush that has changed `pages`."""
        region, flush = self.region, self._flushes[number]
        self._changes.append(changed)
        interval = flush.interval if len(parts) == 1 else 0  # ordering rule 81
        for runs, payload in parts:
            if flush.home != region.node:
                header = diff_header(region.number, runs, number, region.node, interval)
                region.effects.append(SendPayload(flush.home, header, None, payload))
            elif interval:
                self._updates.send(region.node, interval, pages, (runs, payload))

    def end_round(self) -> Runs:
        """Return the write notices for the carried diffs of this round."""
        if not self._changes:
            return NONE
        changes, self._changes = self._changes, []
        return changes[0] if len(changes) == 1 else union(changes)
