"""Owns a region's record for read-ahead, which all protocols share (``read_ahead.c``)."""

import numpy as np

from dsm._native import ffi
from dsm.base.types import RegionInfo, RegionOptions
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.coherence.page_table.table import PageTable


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

    __slots__ = ("_notes", "native")

    def __init__(self, info: RegionInfo, table: PageTable, chunk_pages: int, has_one_writer: bool) -> None:
        self._notes = sparse.zeros(info.pages, np.uint8)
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
