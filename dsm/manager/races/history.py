"""The memory in which a checker keeps the last write to each byte (``dsm/_native/races/history.c``)."""

from __future__ import annotations

import weakref

import numpy as np
import numpy.typing as npt

from dsm._native import ffi, lib, words
from dsm.base.types import RegionInfo
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.races.checker import CONFLICT
from dsm.protocol.races.recorder import BLOCK_BYTES, Changes


class WriteHistory:
    """The `History` of a region.  Blocks that were never changed need no memory."""

    def __init__(self, info: RegionInfo) -> None:
        blocks = sparse.zeros(info.size // BLOCK_BYTES, np.int64)
        self._blocks = words(blocks)
        weakref.finalize(self, _free, blocks).atexit = False

    def add(
        self, changes: Changes, node: int, time: npt.NDArray[np.int64], is_addition: bool
    ) -> npt.NDArray[np.void]:
        """Record changes, and return their conflicts; raise `MemoryError` if there is no room."""
        conflicts = np.empty(len(changes), CONFLICT)
        given, out = (
            ffi.from_buffer("struct dsm_change[]", changes),
            ffi.from_buffer("struct dsm_conflict[]", conflicts),
        )
        count = lib.dsm_history_add(self._blocks, given, len(changes), node, words(time), is_addition, out)
        if count < 0:
            raise MemoryError
        return conflicts[:count]


def _free(blocks: npt.NDArray[np.int64]) -> None:
    for part in sparse.parts(blocks):
        lib.dsm_history_free(words(blocks[part]), len(blocks[part]))
