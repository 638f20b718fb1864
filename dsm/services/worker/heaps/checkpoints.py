"""Lists the blocks of a heap for a checkpoint, and allocates them again when the job resumes."""

import msgspec

from dsm.base.types import HeapOptions, RegionInfo
from dsm.errors import PageTimeoutError
from dsm.protocol.wire.memory import heaps
from dsm.services.worker.heaps.heap import HeapTable
from dsm.system.files.checkpoint_manifest import SavedBlocks, SavedHeap


class HeapBlocks:
    """Creates or opens a heap, and provides its `dsm.worker.checkpoints.team.HeapContents`."""

    def __init__(self, table: HeapTable, options: HeapOptions) -> None:
        self._memory = table.open(options, (), prepare=False)._memory

    def describe(self) -> SavedHeap:
        memory = self._memory
        saved = msgspec.convert(memory.options, SavedHeap, from_attributes=True)
        # Counting also returns the blocks that other nodes have freed to their pools.
        counted = memory.call(heaps.HeapFigures(memory.number), heaps.HeapCounted)
        if counted.silent:
            raise PageTimeoutError(f"node {counted.silent[0]} did not answer. See `dsm status`")
        saved.requested = sum(pool.requested + pool.unrequested for pool in counted.pools)
        return saved

    def blocks_in(self, extent: RegionInfo) -> list[SavedBlocks]:
        memory, node = self._memory, extent.options.home
        assert isinstance(node, int)
        blocks: list[SavedBlocks] = []
        while True:
            start = blocks[-1].address + 1 if blocks else extent.address
            request = heaps.HeapExport(memory.number, node, start, extent.address + extent.size)
            runs = memory.call(request, heaps.HeapExported).runs
            if not runs:
                return blocks
            blocks += msgspec.convert(runs, list[SavedBlocks], from_attributes=True)

    def restore_extent(self, region: int, blocks: list[SavedBlocks], requested: int) -> None:
        memory = self._memory
        runs = msgspec.convert(blocks, list[heaps.AllocatedRun], from_attributes=True)
        while batch := heaps.fitting_runs(runs):
            memory.call(heaps.HeapImport(memory.number, region, batch, requested), heaps.HeapReturned)
            runs, requested = runs[len(batch) :], 0

    def count_direct_block(self) -> None:
        self._memory.cache.count(1, 0, 0, 0)
