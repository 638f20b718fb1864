"""The memory in which a checker keeps the last write to each byte (``races/history.c``)."""

import weakref
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from dsm._native import ffi, lib, words
from dsm.base.types import RegionInfo
from dsm.protocol.coherence.page_table import sparse
from dsm.protocol.races.recorder import BLOCK_BYTES
from dsm.protocol.vector_time import Time

_AUTHOR = [("places", "<u4"), ("node", "<u2"), ("is_addition", "<u2")]
#: ``struct dsm_conflict``.
CONFLICT = np.dtype(
    [
        ("block", "<u4"),
        ("first", "<u2"),
        ("last", "<u2"),
        ("earlier", _AUTHOR),
        ("later", _AUTHOR),
        ("mask", "<u8", 64),
    ]
)


class NodeChanges(NamedTuple):
    """A `ChangeBatch` in the backlog."""

    node: int
    time: Time
    is_addition: bool
    changes: bytes


class WriteHistory:
    """The last write to each byte of a region.  Blocks that were never changed need no memory."""

    def __init__(self, info: RegionInfo) -> None:
        blocks = sparse.zeros(info.size // BLOCK_BYTES, np.int64)
        self._blocks = words(blocks)
        weakref.finalize(self, _free, blocks).atexit = False

    def add(self, batches: list[NodeChanges]) -> npt.NDArray[np.void]:
        """Record changes in order; return a `CONFLICT` for each race, or raise `MemoryError`."""
        arrays = [  # C has pointers to them
            (ffi.from_buffer("struct dsm_change[]", it.changes), ffi.new("uint64_t[]", it.time))
            for it in batches
        ]
        native = [
            (changes, len(changes), time, len(time), it.node, it.is_addition)
            for it, (changes, time) in zip(batches, arrays, strict=True)
        ]
        conflicts = np.empty(sum(len(changes) for changes, _ in arrays), CONFLICT)
        out = ffi.from_buffer("struct dsm_conflict[]", conflicts)
        count = lib.dsm_history_add(self._blocks, native, len(native), out)
        if count < 0:
            raise MemoryError
        return conflicts[:count]


def _free(blocks: npt.NDArray[np.int64]) -> None:
    for part in sparse.parts(blocks):
        lib.dsm_history_free(words(blocks[part]), len(blocks[part]))
