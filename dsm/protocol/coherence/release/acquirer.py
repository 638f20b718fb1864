"""Acquirer: invalidates the copies of pages that write notices name, or that are being evicted.

* Data in flight for a page named in a notice is void, and the page is requested again (ordering rule 5).
* A clean copy is dropped as soon as no worker can read it.
* A page that this node's workers are writing is flushed first, as in a release, and dropped when its home has
  acknowledged the diff (ordering rule 2).

The acquire completes only after all of these steps (ordering rule 4).
"""

from __future__ import annotations

import numpy as np

from dsm.protocol.coherence.messages import Discard, Level, LowerRuns, Raise, Runs
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.page_table.states import HOLDING, State
from dsm.protocol.coherence.release.base import ReleaseBase
from dsm.protocol.coherence.release.requester import ReleaseRequester
from dsm.protocol.coherence.release.runs import (
    Pages,
    below,
    merged,
    pages_of,
    runs_of,
)
from dsm.protocol.coherence.release.writer import Writer

_INVALID, _EXCLUSIVE = int(State.INVALID), int(State.EXCLUSIVE)
#: Sets of states as lookup tables.  A lookup is much faster than `np.isin`.
_IN_FLIGHT = np.array([state in (State.READING, State.WRITING, State.AHEAD) for state in State])
_HERE = np.array([state in HOLDING for state in State])
#: States of a page that is being invalidated, or has been requested again since.
_INVALIDATED = _IN_FLIGHT | np.array([state in (State.INVALIDATING, State.INVALID) for state in State])
_NONE_LEVEL = int(Level.NONE)


class Acquirer:
    """The copies of one region that this node is invalidating."""

    __slots__ = (
        "_backlog",
        "_evicting",
        "_noticed",
        "_pinned",
        "_requester",
        "_writer",
        "distrusted",
        "flushing",
        "lowering",
        "region",
    )

    def __init__(self, region: ReleaseBase, requester: ReleaseRequester, writer: Writer) -> None:
        self.region = region
        self._requester = requester
        self._writer = writer
        #: Token of a `LowerRuns` -> the clean and the dirty pages to which workers are losing access.
        self.lowering: dict[int, tuple[Pages, Pages]] = {}
        #: Number of a diff -> pages to drop once the diff is acknowledged.
        self.flushing: dict[int, Pages] = {}
        #: Batches of unmapped dirty pages that wait until `flushing` is empty.
        self._backlog: list[Pages] = []
        #: Pages to invalidate once they are no longer pinned.
        self._pinned: Pages | None = None
        #: True for copies that are being evicted, and for those of them that a write notice has named since.
        self._evicting = sparse.zeros(region.table.pages, np.bool_)
        self._noticed = sparse.zeros(region.table.pages, np.bool_)
        #: Copies from before the death of a node, which the next acquire drops unless they are pinned.
        self.distrusted: Pages | None = None

    @property
    def is_busy(self) -> bool:
        """True until all copies are dropped."""
        return bool(self.lowering or self.flushing) or self._pinned is not None

    @property
    def waits_for_pins(self) -> bool:
        """True while a pin prevents this node from dropping a copy."""
        return self._pinned is not None

    def invalidate(self, runs: Runs | None) -> None:
        """Invalidate the copies of these pages.  None means all pages whose home is another node."""
        region = self.region
        table = region.table
        pages = sparse.nonzero(table.states) if runs is None else pages_of(below(runs, table.pages))
        if self.distrusted is not None:
            pinned = region.pinned(self.distrusted)
            # Avoid np.union1d, whose first call imports numpy.ma.
            pages = merged(pages, np.setdiff1d(self.distrusted[~pinned], pages, assume_unique=True))
            self.distrusted = self.distrusted[pinned] if pinned.any() else None
        pages = pages[~region.placement.mine(pages)]
        if not len(pages):
            return
        self._writer.end_streaks(pages)
        states = table.states[pages]
        here = pages[_HERE.take(states)]
        self._revoke(here)
        if len(here) == len(pages):
            return
        self._noticed[pages[self._evicting[pages]]] = True
        in_flight = pages[_IN_FLIGHT.take(states)]
        if len(in_flight):
            self._requester.void_pages(in_flight)
            self._requester.serve_pages(in_flight)

    def evict(self, pages: Pages) -> None:
        """Drop copies that are not pinned, and do not fetch them again."""
        self._evicting[pages] = True
        self._noticed[pages] = False
        self._lower(pages)

    def _revoke(self, pages: Pages) -> None:
        region = self.region
        if region.pins and (pinned := region.pinned(pages)).any():
            region.is_active = True
            self._pinned = pages[pinned]
            pages = pages[~pinned]
        region.invalidations += len(pages)
        self._lower(pages)

    def _lower(self, pages: Pages) -> None:
        region = self.region
        table = region.table
        if not len(pages):
            return
        region.is_active = True
        dirty = table.states[pages] == _EXCLUSIVE
        table.transition_pages("invalidate", pages)
        runs = runs_of(pages)
        self._requester.rewind_pins(runs)
        token = region.engine.next_token(region)
        self.lowering[token] = pages[~dirty], pages[dirty]
        region.effects.append(LowerRuns(region.number, runs, _NONE_LEVEL, token))

    def lowered(self, token: int) -> None:
        """Flush the dirty pages and drop the clean ones, now that workers can no longer access them."""
        clean, dirty = self.lowering.pop(token)
        most = self._writer.batch_pages
        self._backlog += [dirty[low : low + most] for low in range(most, len(dirty), most)]
        self.flushing.update(self._writer.send_diffs(dirty[:most], in_round=False))
        if len(clean):
            self._drop(clean)

    def flushed(self, request: int) -> None:
        """Drop pages that were flushed early, now that their home has stored the diff."""
        pages = self.flushing.pop(request, None)
        if pages is not None:
            self._drop(pages)
        if self._backlog and not self.flushing:
            self.flushing.update(self._writer.send_diffs(self._backlog.pop(0), in_round=False))

    def _drop(self, pages: Pages) -> None:
        region = self.region
        if self._evicting[pages[0]]:  # an acquire and an eviction never share a revocation
            self._end_eviction(pages)
        if region.replica:
            self._keep(pages[region.placement.mine(pages)])
        # Keep pages whose home has moved here in the meantime, because its data arrived with the home.
        pages = pages[_INVALIDATED.take(region.table.states[pages])]
        region.table.transition_pages("invalidated", pages)
        for page, count in runs_of(pages[region.table.states[pages] == _INVALID]).tolist():
            region.effects.append(Discard(region.number, page, count))
        self._requester.serve_pages(pages)

    def _end_eviction(self, pages: Pages) -> None:
        self._evicting[pages] = False
        self._writer.streaks[pages] = 0  # a node that is short of memory must not attract homes
        if not self.region.placement.phase:  # ordering rule 67
            self._keep(pages[self.region.orphaned(pages) & ~self._noticed[pages]])

    def _keep(self, pages: Pages) -> None:
        """Make pages readable again that became master or last copies while they were being invalidated."""
        region = self.region
        kept = pages[region.table.states[pages] == State.INVALIDATING]
        for page, count in runs_of(kept).tolist():
            region.table.transition("invalidated", page, count)
            region.table.transition("receive", page, count)
            region.effects.append(Raise(region.number, page, count, int(Level.READ)))
            region.engine.resume_later(region)  # requests may be waiting for them
        self._requester.serve_pages(kept)

    def unpinned(self) -> None:
        """Invalidate the copies that could not be dropped because of a pin."""
        pages, self._pinned = self._pinned, None
        if pages is not None:
            self._noticed[pages[self._evicting[pages]]] = True
            here = _HERE.take(self.region.table.states[pages])
            self._revoke(pages[here & ~self.region.placement.mine(pages)])  # the home may have moved here
