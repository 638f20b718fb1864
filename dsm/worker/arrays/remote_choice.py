"""Guesses which rows of a fancy index are cheaper to access remotely than through their pages.

Moving a page costs a revocation on one node, and a frame and a mapping on the other.  That is wasted on one
short row, unless the node keeps using the page.  A wrong guess costs only time, so threads need no lock here.

A node is *full* if each page that it fetches would evict another one.
"""

import functools
from typing import Any

import numpy as np

from dsm._native import ffi, lib
from dsm.worker.arrays.selection import Array, Runs

#: Fetching fewer pages is faster than running Python in two managers.
_FEWEST_PAGES, _FEWEST_PAGES_IF_FULL = 128, 16
#: Moving the pages costs little more if the rows fill a third of them.  A shorter row costs as much as this.
_SPARSENESS, _SHORTEST_ROW = 3, 128
#: Between two releases.  Workers that never synchronize are faster if they take turns.
_MOST_SUBSCRIPTS = 8
#: So many remote accesses to a page cost about as much as moving it.  An update makes two or three.
_USES_BEFORE_MOVE, _USES_BEFORE_MOVE_IF_FULL = 27, 32
#: A full node forgets the uses whenever the average page has had this many, so that only hot pages move.
_USES_BEFORE_RESET = 4


class _History:
    """This worker's sparse subscripts of one region."""

    def __init__(self, pages: int) -> None:
        #: The worker's count of releases at the latest subscript, and the subscripts that have seen it.
        self._releases = self._subscripts = 0
        #: The remote uses of each page since it last moved.
        self._counts = np.zeros(pages, np.uint8)
        self._since_reset = 0

    def synchronizes(self, releases: int) -> bool:
        """Count a subscript, and return whether the worker has released recently."""
        self._subscripts = self._subscripts + 1 if releases == self._releases else 1
        self._releases = releases
        return self._subscripts <= _MOST_SUBSCRIPTS

    def count_uses(self, pages: Array, distinct: int, is_full: bool) -> Array:
        """Count a use of each page, and return which pages should stay where they are."""
        counts = self._counts.take(pages)
        stays: Array = counts < (_USES_BEFORE_MOVE_IF_FULL if is_full else _USES_BEFORE_MOVE)
        self._counts.put(pages, (counts + 1) * stays)
        self._since_reset += distinct * is_full
        if self._since_reset > _USES_BEFORE_RESET * len(self._counts):
            self._counts, self._since_reset = np.zeros(len(self._counts), np.uint8), 0
        return stays


@functools.lru_cache(16)
def _history(region: int, pages: int) -> _History:
    return _History(pages)


def choose(rows: Runs, is_store: bool, is_update: bool) -> Array | None:
    """Return which rows of bytes to access remotely, or None to fetch all their pages."""
    pages, survey = np.empty(len(rows.starts), np.int64), ffi.new("struct dsm_row_survey *")
    starts, out = ffi.from_buffer("uint64_t[]", rows.starts), ffi.from_buffer("int64_t[]", pages)
    if lib.dsm_rows_survey(starts, len(starts), is_store, out, survey) < _FEWEST_PAGES_IF_FULL:
        return None
    is_remote = pages >= 0
    missing = pages[is_remote]
    is_full = _is_full(survey, missing)
    if not (is_update or is_full):  # a table that is only read should be cached
        return None
    gaps = np.diff(np.sort(missing))
    distinct = 1 + int(np.count_nonzero(gaps))
    if distinct < (_FEWEST_PAGES_IF_FULL if is_full else _FEWEST_PAGES):
        return None
    # A full node fetches long runs of pages, but scattered ones cost too much even if the rows fill them.
    sparseness = 1 if is_full and 2 * np.count_nonzero(gaps > 1) >= distinct else _SPARSENESS
    if len(missing) * max(rows.items, _SHORTEST_ROW) * sparseness > distinct * survey.page_bytes:
        return None
    history = _history(survey.region, survey.pages)
    if not (is_full or history.synchronizes(survey.releases)):
        return None
    is_remote[is_remote] = history.count_uses(missing, distinct, is_full)
    return is_remote


def _is_full(survey: Any, missing: Array) -> bool:
    lacks_room = survey.closed_bytes > survey.room and np.ptp(missing) * survey.page_bytes > survey.room
    return bool(survey.is_evicting or lacks_room)
