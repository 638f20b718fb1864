"""Carried diffs: write-shared pages stay writable, and each round sends their changes.

The carrier takes such pages from the writer, and returns them when they no longer qualify.  If only one other
node has a page, its diffs go there as `exchanges`.  Otherwise, its home passes them on as `updates`
(docs/internals/carried-diffs.md).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from dsm.base.limits import MAX_DIFF_BYTES, MAX_UPDATED_COPIES
from dsm.protocol.coherence.messages import (
    DiffPart,
    DropTwins,
    Kind,
    Runs,
    SendDiff,
    SendPayload,
    SendTwins,
)
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.page_table.copysets import nodes_in
from dsm.protocol.coherence.page_table.states import State
from dsm.protocol.coherence.release.base import ReleaseBase
from dsm.protocol.coherence.release.carried.sole_writers import SoleWriters
from dsm.protocol.coherence.release.carried.updates import Updates
from dsm.protocol.coherence.release.flushes import Flush, Flushes, diff_header
from dsm.protocol.coherence.release.runs import NO_PAGES, NONE, Pages, distinct, pages_of, runs_of, union

_EXCLUSIVE = int(State.EXCLUSIVE)
_DIFF, _EXCHANGE, _PRIVATIZE = int(Kind.DIFF), int(Kind.EXCHANGE), int(Kind.PRIVATIZE)
#: A diff is less than a seventh longer than its pages, and should fit into one message.
_FLUSH_BYTES = MAX_DIFF_BYTES // 8 * 7
#: The race check carries many pages with few changes, and Python runs all its exchanges.
_CHECKED_EXCHANGE_BYTES = 8 * _FLUSH_BYTES
#: Instead of a kind of message: pages that had no copies when selected, which only the race check carries.
_COMPARE = 0
_NO_PARTNER = -1
#: The number of copies that a home has reported for a page.
_UNKNOWN, _ONE_COPY, _MORE_COPIES = range(3)


class Group(NamedTuple):
    """The pages of one flush in each round."""

    receiver: int
    pages: Pages
    runs: Runs
    #: `DIFF`, `EXCHANGE` or `_COMPARE`.
    kind: int


class Carrier:
    """The carried pages of one region.

    `twinned` marks the pages that have a twin at their home.  ``lingers(pages)`` returns which of them the
    writer would keep writable.
    """

    #: Rounds after which the pages are selected again, even if none has become writable.
    #: Under the race check, a review also needs at least half of `SoleWriters.period` rounds.
    review_rounds = 8

    def __init__(
        self,
        region: ReleaseBase,
        flushes: Flushes,
        updates: Updates,
        twinned: npt.NDArray[np.bool_],
        lingers: Callable[[Pages], npt.NDArray[np.bool_]],
    ) -> None:
        self.region = region
        self._flushes = flushes
        self._updates = updates
        self._twinned = twinned
        self._lingers = lingers
        if region.engine.checks_races:  # changes stay recent twice as long
            self.review_rounds *= 2
        self.sole = SoleWriters(region.table.pages)
        self._copies = sparse.zeros(region.table.pages, np.uint8)
        #: The pages that the last round has left writable, and their `_conditions` when they were selected.
        self.pages = NO_PAGES
        self._selected_under = b""
        #: The same pages without those that are only compared.
        self._sent = NO_PAGES
        self._selected_at = 0
        self._may_exchange = True
        #: `pages` in groups; empty if they need a review.
        self.groups: list[Group] = []
        #: The carried pages for which the current round must issue write notices.
        self._changes: list[Runs] = []

    @property
    def has_pages(self) -> bool:
        """True if the last round has left pages writable."""
        return len(self.pages) > 0

    @property
    def sends_no_diffs(self) -> bool:
        """True if `groups` is up to date, and none of them needs an ordinary diff."""
        return all(group.kind != _DIFF for group in self.groups) and self._is_unchanged()

    def request_review(self) -> None:
        """Select the pages again in the next round, because some may have lost their twins or homes."""
        self.groups = []

    def allow_exchanges(self, is_allowed: bool) -> None:
        """Choose whether the next rounds may use exchanges, or only updates."""
        if is_allowed != self._may_exchange:
            self._may_exchange = is_allowed
            self.request_review()

    # -- a round -------------------------------------------------------------------------------------------

    def begin_round(self, written: Runs, interval: int, is_allowed: bool) -> Runs:
        """Flush the carried pages, including new ones among `written`; return the other tracked pages."""
        region, others = self.region, NONE
        if not len(self.pages) and not (is_allowed and len(written)):
            return written
        if len(written) or not is_allowed or self._is_review_due() or not self._is_unchanged():
            tracked = pages_of(union([written, runs_of(self.pages)])) if len(written) else self.pages
            others = self._select(tracked, is_allowed)
            groups = self.groups  # the driver may not have made the new twins yet, so flush every group
        else:
            groups = [it for it in self.groups if region.engine.may_differ(region.number, it.runs)]
        for receiver, pages, runs, kind in groups:
            number = region.engine.next_request()
            self._flushes[number] = Flush(receiver, pages, True, interval, kind)
            region.effects.append(
                SendDiff(region.node, region.number, runs, number, keep=True, is_carried=kind != _COMPARE)
            )
        self.note_rounds(1)
        return others

    def diffed(self, number: int, changed: Runs, pages: Pages, parts: Sequence[DiffPart]) -> None:
        """Send the payloads of a flush that has changed `pages`."""
        region, flush = self.region, self._flushes[number]
        if flush.kind == _EXCHANGE:
            self._exchange(number, flush, pages, parts)
            return
        if flush.kind == _COMPARE:
            if len(copied := pages[region.table.copysets.words[pages] != 0]):  # fetched since the selection
                self._changes.append(runs_of(copied))
                self.request_review()
            return
        self._changes.append(changed)
        interval = flush.interval if len(parts) == 1 else 0  # ordering rule 81
        for runs, payload in parts:
            if flush.home != region.node:
                header = diff_header(region.number, runs, number, region.node, interval)
                region.effects.append(SendPayload(flush.home, header, None, payload))
            elif interval:
                self._updates.send(region.node, interval, pages, (runs, payload))

    def _exchange(self, number: int, flush: Flush, pages: Pages, parts: Sequence[DiffPart]) -> None:
        region = self.region
        for runs, payload in parts:
            header = diff_header(region.number, runs, number, region.node, kind=_EXCHANGE)
            region.effects.append(SendPayload(flush.home, header, None, payload))
        self.sole.note_own(pages)

    def note_copies(self, pages: Pages, is_sole: bool) -> None:
        """Record whether the home of some pages has reported that only this node has copies."""
        self._copies[pages] = _ONE_COPY if is_sole else _MORE_COPIES

    def note_rounds(self, rounds: int) -> None:
        """Count rounds, which may have run in C."""
        self.sole.age += rounds

    def end_round(self) -> Runs:
        """Return the write notices for the carried diffs of this round."""
        if not self._changes:
            return NONE
        changes, self._changes = self._changes, []
        return changes[0] if len(changes) == 1 else union(changes)

    # -- selecting the pages -------------------------------------------------------------------------------

    def _conditions(self) -> bytes:
        """Return the states of the carried pages, and the copysets of the sent ones (ordering rule 86)."""
        table = self.region.table
        return table.states[self.pages].tobytes() + table.copysets.words[self._sent].tobytes()

    def _is_unchanged(self) -> bool:
        return bool(self.groups) and self._conditions() == self._selected_under

    def _is_review_due(self) -> bool:
        rounds, period = self.sole.age - self._selected_at, self.sole.period
        if 2 * rounds < period:
            return rounds >= self.review_rounds and not self.region.engine.checks_races
        return rounds >= self.review_rounds or any(it.kind == _EXCHANGE for it in self.groups)

    def _select(self, pages: Pages, is_allowed: bool) -> Runs:
        """Choose the carried pages among the tracked ones, and return those that need an ordinary flush."""
        region = self.region
        region.sharing.prolong(self.sole.candidates(pages))
        is_shared = region.sharing.shared(pages)
        is_writable = region.table.states[pages] == _EXCLUSIVE
        has_copies = region.table.copysets.words[pages] != 0
        is_twinned_master = self._twinned[pages] & is_writable
        is_private = is_twinned_master & ~has_copies
        is_compared = np.zeros_like(is_private)
        self.sole.note_private(pages[is_private])
        if region.engine.checks_races:  # revoking scattered pages would cost more than comparing them
            is_wanted = is_shared | self.sole.was_chosen(pages) | self._lingers(pages)
            is_compared = is_private & is_wanted & region.sharing.written_here(pages) & is_allowed
        elif len(private := pages[is_private]):
            self._twinned[private] = False
            region.effects.append(DropTwins(region.number, runs_of(private)))
        chosen = is_shared & is_writable & is_allowed
        chosen &= (is_twinned_master & has_copies) | ~region.placement.mine(pages)
        self.groups = []
        if np.count_nonzero(chosen):
            self._make_groups(pages[chosen])
        elif not is_compared.any():
            self.sole.reset()
        if len(compared := pages[is_compared]):
            self.groups.append(Group(region.node, compared, runs_of(compared), _COMPARE))
        self.pages, self._sent = pages[chosen | is_compared], pages[chosen]
        self._selected_under, self._selected_at = self._conditions(), self.sole.age
        stays_writable = chosen | (is_compared if region.engine.checks_races else is_private)
        return runs_of(pages[~stays_writable])

    def _make_groups(self, pages: Pages) -> None:
        """Group pages by their receiver, and ask the partners for the pages that should become private."""
        homes = self.region.placement.directories(pages)
        partners = np.empty_like(homes)
        for home in distinct(homes):
            is_there = homes == home
            found = self._partners(home, pages[is_there]) if self._may_exchange else None
            partners[is_there] = _NO_PARTNER if found is None else found
            if found is None:
                self.groups += self._split(home, pages[is_there], _DIFF)
            else:
                self._flushes.distrust_other_homes(home, pages[is_there])
        is_exchanged = partners != _NO_PARTNER
        self.sole.streaks[pages[~is_exchanged]] = 0
        batch = self.sole.choose(pages)
        for partner in distinct(partners[is_exchanged]):
            self.groups += self._split(partner, pages[partners == partner], _EXCHANGE)
            if len(batch):
                self._privatize(partner, batch[partners[pages.searchsorted(batch)] == partner])

    def _privatize(self, partner: int, pages: Pages) -> None:
        region = self.region
        region.sources[pages] = 0  # no update may change these twins now (ordering rule 88)
        for group in self._split(partner, pages, _PRIVATIZE):
            number = region.engine.next_request()
            self._flushes[number] = Flush(partner, group.pages, True, kind=_PRIVATIZE)
            header = diff_header(region.number, group.runs, number, region.node, kind=_PRIVATIZE)
            region.effects.append(SendTwins(partner, header, group.runs))

    def _partners(self, home: int, pages: Pages) -> npt.NDArray[np.int64] | None:
        """Return the only other holder of each of a home's pages, or None unless all have one."""
        region = self.region
        if home != region.node:
            is_sole = len(region.engine.nodes) == 2 or self._copies[pages].max() == _ONE_COPY
            return np.full_like(pages, home) if is_sole and home not in region.engine.dead else None
        copysets = region.table.copysets
        partners = np.full_like(pages, _NO_PARTNER)
        for _ in range(MAX_UPDATED_COPIES):
            node, *others = nodes_in(copysets.of(pages.item(partners.argmin())))
            if others or node in region.engine.dead:
                break
            partners[copysets.is_only(pages, node)] = node
            if partners.min() != _NO_PARTNER:
                return partners
        return None

    def _split(self, receiver: int, pages: Pages, kind: int) -> list[Group]:
        is_long = kind == _EXCHANGE and self.region.engine.checks_races
        most = (_CHECKED_EXCHANGE_BYTES if is_long else _FLUSH_BYTES) // self.region.page_size
        parts = (pages[low : low + most] for low in range(0, len(pages), most))
        return [Group(receiver, part, runs_of(part), kind) for part in parts]
