"""The pools of data objects.  Each has its own heap, which is destroyed once the pool is closed and empty."""

from collections.abc import Callable
from functools import partial
from typing import Protocol

import msgspec

from dsm.base.limits import MAX_OBJECT_POOLS
from dsm.base.types import OBJECT_HEAP_PREFIX, HeapOptions
from dsm.errors import ClosedError, DSMError, LimitError, UsageError
from dsm.protocol.replication.tracker import RecordKind
from dsm.protocol.wire.monitoring.status import ObjectPoolInfo
from dsm.services.protocol.heaps.properties import heap_options
from dsm.services.protocol.store.dispatcher import LATER, Dispatcher, StoreCall
from dsm.services.protocol.wire.store import objects as wire


class PoolHeaps(Protocol):
    """The cluster's heaps.  No method waits."""

    def create_heap(self, options: HeapOptions, then: Callable[[int | DSMError], None]) -> None: ...
    def destroy_heap(self, heap: int) -> None: ...
    def free_block(self, block: wire.ObjectBlock) -> None: ...
    def managed_bytes(self, name: str) -> int: ...


class PoolService:
    """Opens and closes pools, and counts their blocks."""

    def __init__(self, dispatcher: Dispatcher, heaps: PoolHeaps) -> None:
        self._heaps = heaps
        #: By the number of the heap.  A closed pool stays here while it has objects.
        self.totals: dict[int, ObjectPoolInfo] = {}
        self._options: dict[int, HeapOptions] = {}
        self._open: dict[str, int] = {}
        #: Name -> the requests that wait for the heap of a new pool.
        self._opening: dict[str, list[tuple[StoreCall, wire.OpenPool]]] = {}
        self._dispatcher = dispatcher
        self._changed = partial(dispatcher.tracker.mark, "pool")
        dispatcher.tracker.kinds["pool"] = RecordKind(
            tuple[ObjectPoolInfo, HeapOptions],
            lambda: zip(self.totals),
            lambda heap: (pool := self.totals.get(heap)) and (pool, self._options[heap]),
            lambda heap, saved: self._insert(heap, *saved),
        )
        dispatcher.handlers |= {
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

    def _insert(self, heap: int, pool: ObjectPoolInfo, options: HeapOptions) -> None:
        self.totals[heap], self._options[heap] = pool, options
        if not pool.closed:
            self._open[pool.name] = heap
        self._changed(heap)

    def _open_pool(self, call: StoreCall, request: wire.OpenPool) -> object:
        name = request.name
        if name in self._open:
            return self._matching(request)
        self._dispatcher.postpone(call, request)
        if name in self._opening:
            self._opening[name].append((call, request))
            return LATER
        if len(self.totals) + len(self._opening) >= MAX_OBJECT_POOLS:
            raise LimitError(f"cannot start a pool: the limit is {MAX_OBJECT_POOLS} pools. Close one first")
        values = {str(key): value for key, value in request.options.items()}
        options, _ = heap_options(f"{OBJECT_HEAP_PREFIX}{next(self._dispatcher.serials) + 1}", values, {})
        self._opening[name] = [(call, request)]
        self._heaps.create_heap(options, partial(self._created, name, options))
        return LATER

    def _created(self, name: str, options: HeapOptions, heap: int | DSMError) -> None:
        if isinstance(heap, int):
            self._insert(heap, ObjectPoolInfo(name, options.kind, options.manager), options)
        for call, request in self._opening.pop(name):
            try:
                if isinstance(heap, DSMError):
                    raise heap
                self._dispatcher.answer(call, self._matching(request))
            except DSMError as error:
                self._dispatcher.fail(call, error)
        self._dispatcher.on_late_answer()

    def _matching(self, request: wire.OpenPool) -> int:
        heap = self._open[request.name]
        for key, value in request.options.items():
            if key in request.given and (found := getattr(self._options[heap], key)) != value:
                raise UsageError(
                    f"cannot open pool {request.name!r}: it exists with {key}={found!r}, not {value!r}. Use "
                    "the same options, or close the pool first"
                )
        return heap

    def _close(self, call: StoreCall, request: wire.ClosePool) -> int:
        pool = self.totals.get(request.heap)
        if pool is None:
            return 0
        if not pool.closed:
            pool.closed = True
            self._changed(request.heap)
            del self._open[pool.name]
            self._destroy_if_done(request.heap)
        return pool.objects

    def add(self, block: wire.ObjectBlock) -> str:
        """Add the block of a new object to its pool's totals; return the pool's name."""
        pool = self.find(block.heap, allocating=True)
        self._changed(block.heap)
        pool.objects += 1
        pool.allocated += block.nbytes
        pool.peak = max(pool.peak, pool.allocated)
        return pool.name

    def remove(self, block: wire.ObjectBlock) -> None:
        """Free a block, and subtract it from its pool's totals."""
        pool = self.totals[block.heap]
        self._changed(block.heap)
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
