"""The pools of data objects.  Each has its own heap, which is destroyed once the pool is closed and empty."""

from __future__ import annotations

import itertools
from typing import Protocol

import msgspec

from dsm.depot.switchboard import DepotCall, Switchboard
from dsm.errors import ClosedError, LimitError, UsageError
from dsm.limits import MAX_OBJECT_POOLS
from dsm.properties import heap_options
from dsm.types import HeapOptions
from dsm.wire import objects as wire
from dsm.wire.status import ObjectPoolInfo


class PoolHeaps(Protocol):
    """The cluster's heaps.  No method waits."""

    def create_heap(self, options: HeapOptions) -> int: ...
    def destroy_heap(self, heap: int) -> None: ...
    def free_block(self, block: wire.ObjectBlock) -> None: ...
    def managed_bytes(self, name: str) -> int: ...


class PoolService:
    """Opens and closes pools, and counts their blocks."""

    def __init__(self, switchboard: Switchboard, heaps: PoolHeaps) -> None:
        self._heaps = heaps
        #: By the number of the heap.  A closed pool stays here while it has objects.
        self.totals: dict[int, ObjectPoolInfo] = {}
        self._options: dict[int, HeapOptions] = {}
        self._open: dict[str, int] = {}
        self._serials = itertools.count(1)
        switchboard.handlers |= {
            wire.OpenPool: self._open_pool,
            wire.ClosePool: self._close,
            wire.DescribePool: lambda _, request: self.describe(request.heap),
        }

    def find(self, heap: int, allocating: bool = False) -> ObjectPoolInfo:
        """Return the totals of a pool that still exists."""
        pool = self.totals.get(heap)
        if pool is None or (allocating and pool.closed):
            raise ClosedError("cannot use the pool: it was closed. Start it again with pool(name)")
        return pool

    def describe(self, heap: int) -> ObjectPoolInfo:
        """Return a snapshot of a pool's totals."""
        pool = self.find(heap)
        return msgspec.structs.replace(pool, managed=self._heaps.managed_bytes(self._options[heap].name))

    def _open_pool(self, call: DepotCall, request: wire.OpenPool) -> int:
        values = {str(key): value for key, value in request.options.items()}
        if request.name not in self._open:
            if len(self.totals) >= MAX_OBJECT_POOLS:
                raise LimitError(
                    f"cannot start a pool: the limit is {MAX_OBJECT_POOLS} pools. Close one first"
                )
            options, _ = heap_options(f"{wire.HEAP_PREFIX}{next(self._serials)}", values, {})
            heap = self._open[request.name] = self._heaps.create_heap(options)
            self.totals[heap] = ObjectPoolInfo(request.name, options.kind, options.manager)
            self._options[heap] = options
        heap = self._open[request.name]
        for key, value in values.items():
            if key in request.given and (found := getattr(self._options[heap], key)) != value:
                raise UsageError(
                    f"cannot open pool {request.name!r}: it exists with {key}={found!r}, not {value!r}. Use "
                    "the same options, or close the pool first"
                )
        return heap

    def _close(self, call: DepotCall, request: wire.ClosePool) -> int:
        pool = self.totals.get(request.heap)
        if pool is None:
            return 0
        if not pool.closed:
            pool.closed = True
            del self._open[pool.name]
            self._destroy_if_done(request.heap)
        return pool.objects

    def add(self, block: wire.ObjectBlock) -> str:
        """Add the block of a new object to its pool's totals; return the pool's name."""
        pool = self.find(block.heap, allocating=True)
        pool.objects += 1
        pool.allocated += block.nbytes
        pool.peak = max(pool.peak, pool.allocated)
        return pool.name

    def remove(self, block: wire.ObjectBlock) -> None:
        """Free a block, and subtract it from its pool's totals."""
        pool = self.totals[block.heap]
        pool.objects -= 1
        pool.allocated -= block.nbytes
        self._destroy_if_done(block.heap)
        self.free(block)

    def free(self, block: wire.ObjectBlock) -> None:
        """Free a block, unless its heap is already destroyed."""
        if block.heap in self.totals:
            self._heaps.free_block(block)

    def _destroy_if_done(self, heap: int) -> None:
        if self.totals[heap].closed and not self.totals[heap].objects:
            del self.totals[heap], self._options[heap]
            self._heaps.destroy_heap(heap)
