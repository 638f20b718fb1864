"""Owns a region's record for read-ahead, which all protocols share (``read_ahead.c``)."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from dsm._native import ffi, lib
from dsm.base.types import RegionInfo, RegionOptions
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.page_table.table import PageTable

_GUESSES = ffi.new("struct dsm_guess[]", lib.DSM_MOST_GUESSES)


class Guess(NamedTuple):
    """Pages that a thread will probably need."""

    page: int
    pages: int
    #: True if only the pages that no node has touched may be taken.
    is_untouched: bool = False


def _outer_strides(options: RegionOptions) -> list[int]:
    """Return the two longest strides of an array in bytes, or fewer if it has fewer outer axes."""
    layout, stride, strides = options.layout, options.nbytes, []
    if layout and stride:
        for size in (layout.shape if layout.order == "C" else layout.shape[::-1])[:-1]:
            if size > 1:
                strides.append(stride := stride // size)
    return strides[:2]


class ReadAhead:
    """The recent faults of one node in one region."""

    __slots__ = ("_may_skip_owned", "_notes", "_versions", "native")

    def __init__(self, info: RegionInfo, table: PageTable, chunk_pages: int, has_one_writer: bool) -> None:
        # With replicas, a speculative grant is read-only, because backups must learn of every written page.
        self._may_skip_owned = has_one_writer and not info.options.replicas
        self._notes = sparse.zeros(info.pages, np.uint8)
        self._versions = table.versions.low_bytes
        fields = {
            "pages": info.pages,
            "page_shift": info.options.page_size.bit_length() - 1,
            "chunk_pages": chunk_pages,
            "strides": _outer_strides(info.options),
            "has_one_writer": has_one_writer,
            "states": ffi.from_buffer("uint8_t[]", table.states),
            "notes": ffi.from_buffer("uint8_t[]", self._notes),
        }
        #: The `struct dsm_read_ahead`.
        self.native = ffi.new("struct dsm_read_ahead *", fields)

    def guess(self, page: int, write: bool) -> list[Guess]:
        """Record a fault that has yet to request its page, like `queue_guesses` in ``predictor.c``."""
        was_here = bool(self._versions[page])
        may_be_untouched = write and not was_here and self._may_skip_owned
        miss = page << self.native.page_shift, write, was_here, may_be_untouched
        guesses = _GUESSES[0 : lib.dsm_read_ahead(self.native, [miss], _GUESSES)]
        return [Guess(it.page, it.end - it.page, it.kind == lib.DSM_GUESS_UNTOUCHED) for it in guesses]
