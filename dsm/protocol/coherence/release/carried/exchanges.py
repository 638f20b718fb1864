"""Exchanges: carried diffs of pages that only two nodes have.

Each node sends its changes to its *partner*, whichever of them is the home, and waits for the answer.
No copy is stale then, so the changes need no write notices.  The nodes keep no agreement about these pages:
the receiver checks each page, and refuses those that need an ordinary diff or a notice
(docs/internals/carried-diffs.md).
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from dsm.protocol.coherence.messages import Apply, Kind, Message, Runs
from dsm.protocol.coherence.page_table.states import PENDING, State
from dsm.protocol.coherence.release.base import ReleaseBase
from dsm.protocol.coherence.release.flushes import Overlap
from dsm.protocol.coherence.release.requester import ReleaseRequester
from dsm.protocol.coherence.release.runs import NO_PAGES, Pages, masked_ranges, pages_of, runs_of
from dsm.protocol.coherence.release.writer import Writer

_DIFFED, _REJECTED = int(Kind.DIFFED), int(Kind.REJECTED)
_HAS_FRAME = np.array([state not in (State.INVALID, *PENDING) for state in State])


class Exchanges:
    """Receives the exchanges of one region."""

    __slots__ = ("_requester", "_writer", "region")

    def __init__(self, writer: Writer, requester: ReleaseRequester) -> None:
        self.region = writer.region
        self._writer = writer
        self._requester = requester

    def receive(self, message: Message, runs: Runs, payload: object, overlap: Overlap) -> None:
        """Apply a partner's changes as far as that is safe, and answer for each page."""
        region, partner = self.region, message.node
        pages = pages_of(runs)
        is_copy = region.placement.directories(pages) == partner
        copies = np.count_nonzero(is_copy)
        is_usable = self._patchable(pages, is_copy, message, payload, overlap) if copies else is_copy
        if copies < len(pages):
            is_usable = is_usable | region.has_sole_copy(partner, pages)  # ordering rule 86
        is_usable = is_usable & _HAS_FRAME.take(region.table.states[pages])
        usable, refused = pages[is_usable], NO_PAGES
        if len(usable) < len(pages):
            is_accepted = is_usable | (is_copy & self._requester.needs_no_notice(pages))
            runs, refused = runs_of(usable), pages[~is_accepted]
        if len(usable):
            self._apply(partner, usable, runs, payload)
        answer(region, message, len(pages), refused)

    def _patchable(
        self,
        pages: Pages,
        is_copy: npt.NDArray[np.bool_],
        message: Message,
        payload: object,
        overlap: Overlap,
    ) -> npt.NDArray[np.bool_]:
        """Return `is_copy` without the pinned pages, and those with a crossing diff (ordering rule 83)."""
        if self.region.pins:
            is_copy = is_copy & ~self.region.pinned(pages)
        for crossed in filter(len, self._writer.flushes.crossed(message, payload, overlap)):
            is_copy = is_copy & ~np.isin(pages, crossed, assume_unique=True)
        return is_copy

    def _apply(self, partner: int, pages: Pages, runs: Runs, payload: object) -> None:
        region = self.region
        region.effects.append(Apply(region.number, runs, payload))
        region.sources[pages] = partner + 1  # ordering rule 82
        region.table.versions.each(pages)
        region.sharing.note_others(pages)
        self._writer.carrier.sole.note_others(pages)
        self._writer.updates.add_credit(partner, len(pages))


def answer(region: ReleaseBase, message: Message, pages: int, refused: Pages) -> None:
    """Refuse some of the `pages` of a partner's message, and then acknowledge the others."""
    request, partner = message.request, message.node
    for page, count, mask in masked_ranges(refused):
        region.send(partner, Message(_REJECTED, region.number, page, count, request, partner, 0, mask))
    if accepted := pages - len(refused):
        done = Message(_DIFFED, region.number, message.page, message.count, request, partner, 0, accepted)
        region.send(partner, done)
