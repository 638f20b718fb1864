"""A worker's cache of heap blocks, in a memory file of its own."""

from __future__ import annotations

import os

from dsm._native.caches import BlockCache, file_bytes
from dsm.protocol.memory.size_classes import BATCHES, BY_STEP, CAPACITIES

FILE_BYTES = file_bytes(CAPACITIES, BATCHES)


def open_cache(fd: int | None = None) -> BlockCache:
    """Open the cache in a file, by default a new one."""
    if fd is not None:
        return BlockCache(fd, BY_STEP, CAPACITIES, BATCHES)
    fd = os.memfd_create("test-cache")
    try:
        os.ftruncate(fd, FILE_BYTES)
        return open_cache(fd)
    finally:
        os.close(fd)
