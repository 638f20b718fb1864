"""Allocates and maps the blocks of data objects in a worker.  The coordinator frees them."""

from __future__ import annotations

import numpy as np

from dsm import _native
from dsm.errors import ClosedError, PageLostError, UnknownNameError, UsageError
from dsm.objects.memory import ObjectMemory
from dsm.wire.objects import ALIGNMENT, Action, ObjectBlock, ObjectRecord, worker_proof
from dsm.worker import paging
from dsm.worker.attachment import Attachment
from dsm.worker.directblocks import CHECK_AT_LEAST
from dsm.worker.heap import Heap, HeapTable
from dsm.worker.regions import Region, RegionTable

#: A copy fetches this many bytes at a time.
_STEP_BYTES = 64 << 20


class MappedObject(ObjectMemory):
    """An object in shared memory.  Every operation prefetches its pages, which also reports lost ones."""

    def __init__(self, view: memoryview, regions: RegionTable) -> None:
        super().__init__(view)
        self._regions = regions

    def _copy(self, target: memoryview, source: memoryview, write: bool) -> None:
        to, origin = np.asarray(target), np.asarray(source)
        step = len(to) if np.may_share_memory(to, origin) else _STEP_BYTES
        for start in range(0, len(to), step):
            piece = slice(start, start + step)
            paging.prefetch((to if write else origin)[piece], self._regions, write)
            to[piece] = origin[piece]
        self._regions._attachment.raiser.check()

    def _atomic(self, action: Action, word: memoryview, operands: tuple[int, ...]) -> int:
        address = np.asarray(word).ctypes.data
        if address % 8:
            raise UsageError(f"{action} needs an aligned window of 8 bytes")
        paging.prefetch(np.asarray(word), self._regions, True)
        function = _native.lib.dsm_fetch_add if action == "fetch_add" else _native.lib.dsm_compare_exchange
        old: int = function(address, *operands)
        self._regions._attachment.raiser.check()
        return old


class ObjectHeaps:
    """A worker's `dsm.objects.memory.ClusterMemory`."""

    def __init__(self, attachment: Attachment, regions: RegionTable, heaps: HeapTable) -> None:
        self._attachment = attachment
        self._regions = regions
        self._heaps = heaps
        #: The regions that `_open` has opened, and their count at which to look for destroyed ones.
        self._opened: set[int] = set()
        self._check_at = CHECK_AT_LEAST

    def proof(self, session: int) -> bytes:
        """Return the proof that a session belongs to a worker."""
        return worker_proof(self._attachment.attached.depot_key, session)

    def heap(self, number: int) -> Heap:
        """Return the heap of a pool."""
        return self._heaps.find(number)

    def allocate(self, heap: int, nbytes: int) -> tuple[ObjectBlock, bool]:
        """Return a new block, and whether it contains zeros."""
        try:
            found = self.heap(heap)
            found._check_size(nbytes)
            if direct := found.options.manager == "direct":
                address, fresh = found.alloc(nbytes).address, True
            else:  # bypass the block cache, because the block will not return to it
                allocated = found._memory.allocate(nbytes, ALIGNMENT)
                address, fresh = allocated.address, allocated.fresh
            region, _ = found._memory.region_of(address)
        except (ClosedError, UnknownNameError):
            raise ClosedError("cannot use the pool: it was closed. Start it again with pool(name)") from None
        return ObjectBlock(heap, self._attachment.node_id, region.number, address, nbytes, direct), fresh

    def zero(self, block: ObjectBlock, fresh: bool) -> None:
        """Fill a block with zeros.  A fresh one only needs a check of its first page, which may be lost."""
        if block.direct:
            return
        array = np.asarray(self._view(block))[: 1 if fresh else None]
        paging.prefetch(array, self._regions, True)
        array[:] = 0
        self._attachment.raiser.check()

    def allocate_zeros(self, heap: int, nbytes: int) -> ObjectBlock:
        """Return a block of zeros.  Blocks with lost pages stay allocated, which prevents their reuse."""
        while True:
            block, fresh = self.allocate(heap, nbytes)
            try:
                self.zero(block, fresh)
            except PageLostError:
                continue
            except BaseException:
                self.heap(heap)._memory.free(block.node, block.address, nbytes)
                raise
            return block

    def map(self, record: ObjectRecord) -> MappedObject:
        """Return the memory of an object that the caller keeps alive."""
        assert record.block is not None
        return MappedObject(self._view(record.block)[record.block.nbytes - record.size :], self._regions)

    def _view(self, block: ObjectBlock) -> memoryview:
        region = self._regions.get(block.region) or self._open(block.region)
        return region.buffer[block.address - region.address :][: block.nbytes]

    def _open(self, number: int) -> Region:
        if len(self._opened) >= self._check_at:
            for old in list(self._opened):
                try:
                    self._regions.open(old)
                except (ClosedError, UnknownNameError):
                    self._regions.drop(old)
                    self._opened.discard(old)
            self._check_at = max(CHECK_AT_LEAST, 2 * len(self._opened))
        self._opened.add(number)
        return self._regions.open(number)
