"""Diffs in flight: the writer keeps each diff until the current homes of its pages have stored it.

A former home refuses a diff and names its successor.  If that trail ends at a dead node, the writer tries the
live nodes one by one, because the home may have moved on before the death.  A diff goes to only one live node
at a time, so no duplicate can arrive after the release and overwrite later writes (ordering rule 13).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np

from dsm.protocol.coherence.messages import DiffPart, Flag, Kind, Message, Runs, SendPayload
from dsm.protocol.coherence.release.base import ReleaseBase
from dsm.protocol.coherence.release.runs import Pages, common, count_of

_DIFF = int(Kind.DIFF)
_HOME = int(Flag.HOME)


class Flush:
    """The diffs of a set of pages.  If this node is their home, only backups acknowledge them."""

    __slots__ = ("detours", "home", "in_round", "left", "pages", "parts", "refusers")

    def __init__(self, home: int, pages: Pages, in_round: bool) -> None:
        #: The receiver and the pages of the current attempt.
        self.home = home
        self.pages = pages
        #: True if the flush belongs to the interval that is closing, False if it belongs to the open one.
        self.in_round = in_round
        #: Number of unanswered pages.  A page that is split between two messages counts twice.
        self.left = len(pages)
        self.parts: Sequence[DiffPart] = ()
        #: Page that needs another attempt -> its presumed home.
        self.detours: dict[int, int] = {}
        #: Page -> the nodes, as bits, that are not its home.
        self.refusers: dict[int, int] = {}

    def parts_for(self, pages: Pages) -> list[DiffPart]:
        """Return the payloads that change some of `pages`, each with the runs of those pages."""
        parts = [(common(runs, pages), payload) for runs, payload in self.parts]
        return [part for part in parts if len(part[0])]


class Flushes(dict[int, Flush]):
    """The flushes of one region by number.

    Parameters
    ----------
    region
        The region.
    on_stored
        Called with the number of a flush once it has ended.
    """

    def __init__(self, region: ReleaseBase, on_stored: Callable[[int], None]) -> None:
        self._region = region
        self._on_stored = on_stored

    def sent(self, number: int, changed: Pages, parts: Sequence[DiffPart]) -> None:
        """Wait until the `changed` pages of a flush are stored."""
        region, flush = self._region, self[number]
        flush.pages, flush.parts = changed, parts
        flush.left = sum(count_of(runs) for runs, _ in parts)
        if not parts:
            self._continue(number)
        elif flush.home == region.node:
            self._back_up(number)
        elif flush.home in region.engine.dead and not region.placement.phase:
            self._retry(number)

    def unstored(self) -> list[Pages]:
        """Return the pages whose diffs are in flight, as arrays in any order."""
        detours = [page for flush in self.values() for page in flush.detours]
        return [np.array(detours, np.int64), *(flush.pages for flush in self.values())]

    def _back_up(self, number: int) -> None:
        """Send the home's own changes to its backups (ordering rule 32)."""
        replica = self._region.replica
        if replica is None:
            self._continue(number)
            return
        for runs, payload in self[number].parts:
            replica.record_diff(runs, payload, lambda pages: self._answered(number, pages))

    def acknowledged(self, message: Message) -> None:
        """Record that a home has stored a diff, or a part of it."""
        if message.request in self:
            self._answered(message.request, message.value)

    def refused(self, message: Message) -> None:
        """Record that the receiver of a diff is not the home of some pages."""
        flush = self.get(message.request)
        if flush is None:
            return
        low, high = np.searchsorted(flush.pages, (message.page, message.page + message.count))
        refuser = 0 if message.flags & _HOME else 1 << flush.home
        for page in flush.pages[low:high].tolist():
            flush.detours[page] = message.value
            flush.refusers[page] = flush.refusers.get(page, 0) | refuser
        self._answered(message.request, message.count)

    def _answered(self, number: int, pages: int) -> None:
        flush = self[number]
        flush.left -= pages
        if flush.left > 0:
            return
        if flush.refusers:
            for page in set(flush.pages.tolist()) - flush.detours.keys():
                self._region.placement.set(page, 1, flush.home)
        self._continue(number)

    def _continue(self, number: int) -> None:
        """Begin the next attempt, or end the flush."""
        flush = self[number]
        routes = ((page, self._route(flush, page)) for page in flush.detours)
        flush.detours = {page: node for page, node in routes if node is not None}
        if not flush.detours:
            del self[number]
            self._on_stored(number)
            return
        flush.home = next(iter(flush.detours.values()))
        flush.pages = np.array(sorted(page for page, node in flush.detours.items() if node == flush.home))
        flush.detours = {page: node for page, node in flush.detours.items() if node != flush.home}
        flush.left = 0
        region = self._region
        for runs, payload in flush.parts_for(flush.pages):
            flush.left += count_of(runs)
            header = diff_header(region.number, runs, number, region.node)
            region.effects.append(SendPayload(flush.home, header, runs, payload))

    def _route(self, flush: Flush, page: int) -> int | None:
        """Return the next node to try for a page; None if the page is lost."""
        engine = self._region.engine
        known = self._region.placement.directory(page)
        presumed = known if flush.detours[page] == engine.node else flush.detours[page]
        refusers = flush.refusers.get(page, 0)
        untried = (node for node in (known, *engine.nodes) if not refusers >> node & 1)
        return next((n for n in (presumed, *untried) if n != engine.node and n not in engine.dead), None)

    # -- when a node dies ----------------------------------------------------------------------------------

    def _retry(self, number: int) -> None:
        flush = self[number]
        directory = self._region.placement.directory
        flush.detours = {page: directory(page) for page in (*flush.pages.tolist(), *flush.detours)}
        self._continue(number)

    def repeat(self, node: int | None = None) -> None:
        """Send the diffs again that `node` has not answered; by default, those to all other nodes."""
        for number, flush in list(self.items()):
            if flush.parts and flush.home != self._region.node and node in (None, flush.home):
                self._retry(number)

    def withdraw(self, pages: Pages) -> list[DiffPart]:
        """Stop delivering the changes to `pages`, which this node is taking over, and return them."""
        parts = []
        for flush in self.values():
            if flush.home != self._region.node:
                parts += flush.parts_for(pages)
                flush.pages = np.setdiff1d(flush.pages, pages, assume_unique=True)
                for page in pages.tolist():
                    flush.detours.pop(page, None)
        return parts


def diff_header(region: int, runs: Runs, number: int, writer: int) -> Message:
    """Return the header of a diff that changes the pages in `runs`."""
    low, high = runs.item(0), runs.item(-2) + runs.item(-1)
    return Message(_DIFF, region, low, high - low, number, writer)
