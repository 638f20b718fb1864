"""The manager's side of the cache in which a worker keeps free blocks of a heap.

Both processes map the cache file.  A worker may overwrite the file by mistake, so a cache that cannot
be read counts as empty.
"""

import os
from collections.abc import Collection

from dsm._native.caches import BlockCache, file_bytes
from dsm.errors import UsageError
from dsm.protocol.memory.size_classes import BATCHES, BY_STEP, CAPACITIES
from dsm.system.log import logger


class WorkerCacheFile:
    """One worker's cache, and the batches of blocks that are on their way to it."""

    def __init__(self) -> None:
        self.fd = os.memfd_create("dsm-cache", os.MFD_CLOEXEC)
        try:
            os.ftruncate(self.fd, file_bytes(CAPACITIES, BATCHES))
            self.cache = BlockCache(self.fd, BY_STEP, CAPACITIES, BATCHES)
        except BaseException:
            os.close(self.fd)
            raise
        #: Batches that were sent to the worker but that it has not stored yet, by number.
        self.sent: dict[int, tuple[int, ...]] = {}
        #: Number of the last batch sent to the worker.
        self.batches = 0
        #: Number of the last batch received from the worker.
        self.received = 0
        #: Extents of the heap that the worker knows about, by region number.
        self.extents: set[int] = set()

    def send(self, addresses: tuple[int, ...]) -> int:
        """Record a batch that is being sent to the worker, and return its number."""
        filled = self.cache.filled
        self.sent = {number: batch for number, batch in self.sent.items() if number > filled}
        self.batches += 1
        self.sent[self.batches] = addresses
        return self.batches

    def held(self, classes: Collection[int] | None = None) -> list[int]:
        """Return the cached blocks in the size `classes` (default: all), plus all blocks in flight."""
        try:
            return self.cache.contents(self.sent, self.received, classes)
        except UsageError as error:
            logger.warning("%s", error)
            return []

    def away(self) -> dict[int, list[tuple[int, int]]]:
        """Remove and return the freed blocks that belong to other nodes, as (address, size) by node."""
        try:
            return self.cache.take_returns()
        except UsageError as error:
            logger.warning("%s", error)
            return {}

    def close(self) -> None:
        """Close the file.  Its memory is freed when both processes have unmapped it."""
        os.close(self.fd)
