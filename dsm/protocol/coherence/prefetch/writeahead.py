"""Keeps read-ahead for writing away from the pages that other nodes write.

A page that is read in vain costs only its bytes.  A page that is taken for writing in vain makes its writer
fault, and that node's read-ahead may then take pages in return.
"""

from __future__ import annotations

import re
from typing import Protocol

from dsm.protocol.coherence.engine import AnyRegion
from dsm.protocol.coherence.prefetch.strides import ONLY_FRESH, Proposal

#: A scan is compared with up to this many earlier runs, within this many pages.
_EARLIER_RUNS, _REACH = 4, 256
_GAPS = re.compile(b"(\0+)")


class History(Protocol):
    """What a node knows about its workers' use of pages."""

    def written(self, region: int, page: int, count: int) -> bytes:
        """Return 1 for each page that this node has probably written since it last got it, otherwise 0."""

    def rewritable(self, region: int, page: int, last: int) -> int:
        """Count the consecutive pages from `page` towards `last` that this node could write to last."""


def restrict(history: History, region: AnyRegion, page: int, worker: int, runs: Proposal) -> Proposal:
    """Return the pages to request instead of `runs`, which read-ahead has proposed after a write fault."""
    number = region.number
    if len(runs) != 1:  # a stride that rewrites this node's pages takes no others
        if not runs or not history.rewritable(number, page, page):
            return runs
        return [run for run in runs if run[0] >= 0 and history.rewritable(number, run[0], run[0])]
    [(start, count, mark)] = runs
    is_ascending = start > page
    rest = None if mark == ONLY_FRESH else _rest_of_run(history, number, page, is_ascending)
    if rest is not None:
        region.read_ahead.end_writes(worker)
        start, count, mark = page + 1 if is_ascending else page - rest, rest, -1
    if count <= 0:
        return []
    # A scan that rewrites this node's pages ends where those of another writer begin.
    furthest = max(0, start + count - 1 if is_ascending else start)
    reach = history.rewritable(number, page, furthest)
    if not 0 < reach <= abs(furthest - page):
        return [(start, count, mark)]
    if rest is None:
        region.read_ahead.end_writes(worker)
    low, end = max(start, page + 1 - reach), min(start + count, page + reach)
    return [(low, end - low, -1)] if low < end else []


def _rest_of_run(history: History, region: int, page: int, is_ascending: bool) -> int | None:
    """If the worker writes runs with gaps between them, predict how many pages of this run follow `page`."""
    low, end = (max(0, page - _REACH), page) if is_ascending else (page + 1, page + 1 + _REACH)
    behind = history.written(region, low, end - low)[:: -1 if is_ascending else 1]
    current, *lengths = map(len, _GAPS.split(behind, _EARLIER_RUNS + 1))
    gaps, runs = lengths[:-2:2], lengths[1:-2:2]  # the last run may be incomplete
    if not runs or current > 2 * max(runs):
        return None
    # Rows that leave only small gaps, or touch one or two pages by turns, share pages with other rows anyway.
    if 2 * sum(gaps) < sum(runs) or (min(runs) == 1 and max(runs) <= 2):
        return None
    return min(runs) - current - 1
