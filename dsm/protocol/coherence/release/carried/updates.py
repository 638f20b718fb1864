"""Updates: a home passes carried diffs on to the other writers, which patch their copies and keep them.

An update names the interval of its diff.  An acquire skips that interval's notices for the patched pages.
So an update needs no acknowledgement: if it is late, ignored or never sent, the notices invalidate
the copy as usual (docs/internals/carried-diffs.md).
"""

from __future__ import annotations

import numpy as np

from dsm.base.limits import MAX_UPDATE_BYTES, MAX_UPDATED_COPIES
from dsm.protocol.coherence.messages import Apply, DiffPart, Kind, Message, Runs, SendPayload
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.page_table.copysets import nodes_in
from dsm.protocol.coherence.page_table.states import State
from dsm.protocol.coherence.release.base import ReleaseBase
from dsm.protocol.coherence.release.flushes import Flushes, Overlap, diff_header
from dsm.protocol.coherence.release.intervals import Interval
from dsm.protocol.coherence.release.runs import Pages, pages_of, runs_of

_UPDATE = int(Kind.UPDATE)
_PATCHABLE = np.array([state in (State.SHARED, State.EXCLUSIVE, State.DOWNGRADING) for state in State])
#: A node remembers the updates of this many intervals that it has not acquired yet.
_MAX_INTERVALS = 64


class Updates:
    """Sends and applies the updates of one region."""

    __slots__ = ("_credit", "_flushes", "_patched", "_scratch", "region")

    def __init__(self, region: ReleaseBase, flushes: Flushes) -> None:
        self.region = region
        self._flushes = flushes
        #: Node -> the number of pages that this home may still update there.  Only diffs earn credit, so
        #: updates cannot pile up for a node that is idle or stopped.
        self._credit: dict[int, int] = {}
        #: (writer, number of its interval) -> the pages that have been patched, oldest interval first.
        self._patched: dict[tuple[int, int], list[Pages]] = {}
        #: All False between calls.
        self._scratch = sparse.zeros(region.table.pages, np.bool_)

    # -- the home ------------------------------------------------------------------------------------------

    def add_credit(self, writer: int, pages: int) -> None:
        """Record that another node has sent a diff of this many pages."""
        credit = self._credit.get(writer, 0) + (MAX_UPDATED_COPIES + 1) * pages
        self._credit[writer] = min(credit, MAX_UPDATE_BYTES // self.region.page_size)

    def send(self, writer: int, interval: int, pages: Pages, part: DiffPart) -> None:
        """Pass a carried diff on to the other nodes that have copies of its `pages`."""
        if self._credit.keys() <= {writer}:
            return
        region = self.region
        for node, held in self._holders(pages).items():
            if node != writer and self._credit.get(node, 0) > 0:
                self._credit[node] -= len(held)
                is_whole = len(held) == len(pages)
                runs = part[0] if is_whole else runs_of(held)
                header = diff_header(region.number, runs, 0, writer, interval, _UPDATE)
                is_own = is_whole and writer == region.node
                region.effects.append(SendPayload(node, header, None if is_own else runs, part[1]))

    def _holders(self, pages: Pages) -> dict[int, Pages]:
        """Return the copies of each node, except for pages that have too many."""
        copysets = self.region.table.copysets
        parts: dict[int, list[Pages]] = {}
        while len(pages):
            words = copysets.words[pages]
            alike, nodes = words == words[0], copysets.of(pages.item(0))
            for node in nodes_in(nodes) if nodes.bit_count() <= MAX_UPDATED_COPIES else ():
                parts.setdefault(node, []).append(pages[alike])
            pages = pages[~alike]
        return {node: it[0] if len(it) == 1 else np.sort(np.concatenate(it)) for node, it in parts.items()}

    # -- nodes with copies ---------------------------------------------------------------------------------

    def receive(self, home: int, message: Message, runs: Runs, payload: object, overlap: Overlap) -> None:
        """Patch the copies for which that is safe and useful."""
        region = self.region
        offered = pages_of(runs)
        usable = _PATCHABLE.take(region.table.states[offered]) & region.sharing.written_here(offered)
        usable &= region.sources[offered] == home + 1  # ordering rule 82
        if region.pins:
            usable &= ~region.pinned(offered)
        pages = self._without(offered[usable], self._flushes.crossed(message, payload, overlap))
        if not len(pages):
            return
        patched = runs if len(pages) == len(offered) else runs_of(pages)
        region.effects.append(Apply(region.number, patched, payload))
        region.table.versions.each(pages)
        self._patched.setdefault((message.node, message.value), []).append(pages)
        if len(self._patched) > _MAX_INTERVALS:
            del self._patched[next(iter(self._patched))]

    def unpatched(self, interval: Interval, pages: Pages) -> Pages:
        """Return the `pages` of an interval that no update has covered, and forget the others."""
        return self._without(pages, self._patched.pop((interval.node, interval.number), []))

    def _without(self, pages: Pages, excluded: list[Pages]) -> Pages:
        for others in filter(len, excluded):
            self._scratch[others] = True
            pages = pages[~self._scratch[pages]]
            self._scratch[others] = False
        return pages
