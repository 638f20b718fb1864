"""The part of a heap whose memory is on this node.

`NodePool` allocates blocks for this node's workers.  Small ones go to a worker's cache in batches
(`cache.py`).  The pool grows and shrinks by whole regions (`extents.py`).  In debug mode, each block has
guards and a history (`debug.py`).
"""

import contextlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial

from dsm.base.types import HeapRecord, RegionInfo
from dsm.errors import ClosedError, DSMError, InternalError, LimitError, UsageError
from dsm.protocol.memory.size_classes import CLASSES, MAX_SMALL_BYTES, SIZES, class_of, span_bytes
from dsm.protocol.replication.ledger import Key, Record
from dsm.protocol.replication.tracker import ChangeTracker, RecordKind
from dsm.protocol.wire.memory import heaps
from dsm.services.manager.heaps.cache import WorkerCacheFile
from dsm.services.manager.heaps.debug import DebugBlocks
from dsm.services.manager.heaps.extents import Grown, HeapExtents
from dsm.services.protocol.heaps.block_guards import front_bytes, guarded_bytes
from dsm.services.protocol.heaps.pool import extent_for
from dsm.system.log import logger

#: Maximum number of invalid frees that a pool logs.
_LOGGED = 5
#: How many times `NodePool.check` reads two caches before it reports a block that is in both.
CHECKS = 3


class NodePool:
    """The memory of one heap on this node.

    Parameters
    ----------
    heap
        Number and options of the heap.
    node
        The node that created the pool.
    extents
        The regions of the pool.
    """

    def __init__(self, heap: HeapRecord, node: int, extents: HeapExtents) -> None:
        self.heap = heap
        self.node = node
        self._pool = extents.pool
        self.extents = extents
        #: Direct block -> how many of its bytes are locked in memory, and how many are padding up to the end
        #: of its last page.
        self.locked_blocks: dict[int, int] = {}
        self.unrequested: dict[int, int] = {}
        self.caches: dict[int, WorkerCacheFile] = {}
        #: Allocations, frees, requested bytes and freed bytes that are not counted in a live worker's cache.
        self._counted = [0, 0, 0, 0]
        #: Numbers of invalid frees, and of freed blocks that could not be returned to their pools.
        self.refused = self.lost = 0
        #: The blocks of a heap in debug mode.
        self.debug_blocks = DebugBlocks(heap.options.name)
        #: True if the pool's node has died.  Such a pool only shrinks.
        self.inherited = False
        self._earlier_peak = 0
        self.tracker = ChangeTracker()

    @property
    def closed(self) -> bool:
        """Whether the heap was destroyed."""
        return self.extents.closed

    # -- records for the backups -------------------------------------------------------------------------

    def start_tracking(self) -> None:
        """Start tracking changes, because the cluster has replicas."""
        tracker, pool, blocks = self.tracker, self._pool, self.debug_blocks
        tracker.active = True
        tracker.kinds = {
            "heap": RecordKind(HeapRecord, lambda: [()], lambda: self.heap, lambda _: None),
            "counters": RecordKind(list[int], lambda: [()], self._saved_counters, self._restore_counters),
            "block": RecordKind(
                int | tuple[int, bytes], lambda: zip(pool.starts()), pool.describe, self._restore
            ),
            "debug": RecordKind(
                tuple[heaps.DebugBlock, bool],
                lambda: zip(blocks.addresses()),
                blocks.describe,
                blocks.restore,
            ),
        }
        tracker.keep("unrequested", int, self.unrequested)
        tracker.mark("heap")
        pool.on_change.append(partial(tracker.mark, "block"))
        blocks.on_change.subscribe(partial(tracker.mark, "debug"))

    def changes(self) -> list[Record]:
        """Return the records that have changed since the last call."""
        self.tracker.mark("counters")  # workers change them without telling the manager
        return self.tracker.changes()

    def _totals(self) -> list[int]:
        cached = (cache.cache.counters() for cache in self.caches.values())
        return list(map(sum, zip(self._counted, *cached, strict=True)))

    def _saved_counters(self) -> list[int]:
        peak = max(self._earlier_peak, self._pool.usage().peak)
        return [peak, self.refused, self.lost, *map(_clamped, self._totals())]

    def _restore_counters(self, saved: list[int]) -> None:
        self._earlier_peak, self.refused, self.lost, *self._counted = saved

    def _restore(self, start: int, described: int | tuple[int, bytes]) -> None:
        if self._pool.extent_of(start) is not None:  # otherwise the heap is being destroyed
            self._pool.restore(start, described)

    def inherit(self, records: dict[Key, bytes]) -> None:
        """Rebuild a dead node's pool.  Its workers' cached blocks may be in use, so they stay allocated."""
        self.inherited = True
        self.tracker.restore(records)
        self._shrink()

    def _shrink(self) -> None:
        self.extents.shrink(0 if self.inherited else 1)

    # -- checkpoints -------------------------------------------------------------------------------------

    def export_runs(self, start: int, end: int) -> Iterator[heaps.AllocatedRun]:
        """Yield the program's blocks in a range.  Blocks in caches or in quarantine count as free."""
        cached = {address for cache in self.caches.values() for address in cache.held()}
        guarded = {block.address - front_bytes(block.align): block for block in self.debug_blocks.live()}
        for address in sorted(each for each in self._pool.starts() if start <= each < end):
            described = self._pool.describe(address)
            assert described is not None
            if isinstance(described, tuple):
                size, flags = SIZES[described[0]], enumerate(described[1])
                used = "".join("1" if flag and address + i * size not in cached else "0" for i, flag in flags)
                if "1" in used:
                    yield heaps.AllocatedRun(address, size, used)
            elif block := guarded.get(address):
                yield heaps.AllocatedRun(address, described, "", block.nbytes, block.align, block.place)
            elif not self.heap.options.debug and address not in cached:
                yield heaps.AllocatedRun(address, described)

    def find_block(self, address: int) -> int | None:
        """Return the start of the program's block that contains an address, if this pool has one."""
        extent = self._pool.extent_of(address)
        for run in () if extent is None else self.export_runs(extent, address + 1):
            number = (address - run.address) // run.size
            if (run.used or "1")[number : number + 1] == "1":
                front = front_bytes(run.align) if self.heap.options.debug else 0
                return run.address + number * run.size + front
        return None

    def import_runs(self, extent: RegionInfo, body: heaps.HeapImport, then: Callable[[], None]) -> None:
        """Allocate the blocks that `export_runs` listed, in ascending order, and call `then`."""
        free, end = extent.address, extent.address + extent.size
        for run in body.runs:
            behind = run.address + run.size * max(1, len(run.used))
            if not free <= run.address < behind <= end or (run.used and run.size not in SIZES):
                raise UsageError(f"cannot restore the block at {run.address:#x}: invalid address or size")
            free = behind

        def place() -> None:
            for run in () if self.closed else body.runs:
                flags = bytes(flag == "1" for flag in run.used)
                self._pool.restore(run.address, (SIZES.index(run.size), flags) if flags else run.size)
                self.tracker.mark("block", run.address)
                self._counted[0] += sum(flags) or 1
                if run.align:
                    address = run.address + front_bytes(run.align)
                    self.debug_blocks.allocated(address, run.nbytes, run.align, run.place)
                    self.debug_blocks.guarded(address)
            self._counted[2] += body.requested
            then()

        self.extents.add_restored(extent, place)

    # -- workers -----------------------------------------------------------------------------------------

    def open(self, worker: int) -> int | None:
        """Return the descriptor of a new cache for a worker; None if it already has one."""
        if worker in self.caches:
            return None
        cache = self.caches[worker] = WorkerCacheFile()
        return cache.fd

    def _new_extents(self, cache: WorkerCacheFile) -> tuple[tuple[int, ...], tuple[int, ...]]:
        """Return the extents that have been added and dropped since the last message to a worker."""
        gone = self._dropped_extents(cache)
        new = self.extents.regions - cache.extents
        cache.extents |= new
        return tuple(sorted(new)), gone

    def _dropped_extents(self, cache: WorkerCacheFile) -> tuple[int, ...]:
        gone = cache.extents - self.extents.regions
        cache.extents -= gone
        return tuple(sorted(gone))

    def remove_worker(self, worker: int) -> dict[int, list[tuple[int, int]]]:
        """Empty an exited worker's cache; return the freed blocks that belong to other nodes, by node."""
        cache = self.caches.pop(worker, None)
        if cache is None:
            return {}
        away = cache.away()
        for index, value in enumerate(cache.cache.counters()):
            self._counted[index] += value
        self.put_back(cache.held())
        cache.close()
        return away

    # -- blocks ------------------------------------------------------------------------------------------

    def take(
        self, worker: int, size_class: int, count: int, then: Callable[[heaps.HeapTaken], None], fail: Grown
    ) -> None:
        """Send a batch of small blocks to a worker's cache; call ``then`` or ``fail`` once."""
        if not 0 <= size_class < CLASSES or not 0 < count <= 1024:
            raise UsageError(
                f"cannot allocate {count} blocks of size class {size_class}: the count must be from 1 to "
                f"1024, and the class from 0 to {CLASSES - 1}"
            )

        cache = self.caches.get(worker)
        # The size of a new extent: room for a whole span, or for one block if the heap cannot grow that much.
        needed = [SIZES[size_class], span_bytes(size_class)]

        def again(error: DSMError | None) -> None:
            if isinstance(error, LimitError) and len(needed) > 1:
                needed.pop()
                error = None
            if error is not None or cache is None or self.caches.get(worker) is not cache:
                fail(error)
                return
            addresses = tuple(self._pool.take(size_class, count))
            if not addresses:
                self.extents.grow(extent_for(needed[-1]), again)
                return
            for address in addresses:
                self.extents.touch(address)
            then(heaps.HeapTaken(cache.send(addresses), addresses, *self._new_extents(cache)))

        again(None)

    def return_batch(self, worker: int, number: int, addresses: tuple[int, ...]) -> heaps.HeapReturned:
        """Return a batch of blocks from a worker's cache to the pool.  A repeated batch is ignored."""
        cache = self.caches.get(worker)
        if cache is None:
            return heaps.HeapReturned()
        refused: list[int] = []
        if number > cache.received:
            cache.received = number
            refused = self.put_back(addresses)
        return heaps.HeapReturned(tuple(refused), self._dropped_extents(cache))

    def _cached(self, addresses: Iterable[int]) -> set[int]:
        """Return the free blocks in the workers' caches that have the same size classes as these blocks."""
        classes: set[int] = set()
        for address in addresses:
            with contextlib.suppress(UsageError):
                size = self._pool.usable_size(address)
                if size <= MAX_SMALL_BYTES:  # larger blocks are never cached
                    classes.add(class_of(size))
        if not classes:
            return set()
        return {address for cache in self.caches.values() for address in cache.held(classes)}

    def return_blocks(self, blocks: Sequence[tuple[int, int]]) -> list[int]:
        """Take back blocks that workers of other nodes have freed, given as (address, requested bytes).

        Returns the addresses of the blocks that were already free.
        """
        cached = self._cached(address for address, _ in blocks)
        twice = [address for address, _ in blocks if address in cached]
        self.refused += len(twice)
        refused = twice + self.put_back(address for address, _ in blocks if address not in cached)
        left = Counter(refused)
        for address, nbytes in blocks:
            if left[address]:
                left[address] -= 1
            else:
                self.count_free(nbytes)
        return refused

    def count_free(self, nbytes: int) -> None:
        self._counted[1] += 1
        self._counted[3] += nbytes

    def put_back(self, addresses: Iterable[int]) -> list[int]:
        """Put blocks back into the pool; return the addresses of any that were not allocated."""
        if self.closed:
            return []
        refused = self._pool.free_batch(addresses)
        for address in refused[: max(0, _LOGGED - self.refused)]:  # `refused` counts all of them
            reason = self._pool.explain(address)
            logger.warning("heap %r: invalid free of %#x: %s", self.heap.options.name, address, reason)
        self.refused += len(refused)
        self._shrink()
        return refused

    def allocate(
        self, worker: int, asked: heaps.HeapAllocate, then: Callable[[heaps.HeapAllocated], None], fail: Grown
    ) -> None:
        """Allocate one block; call ``then`` or ``fail`` once."""
        nbytes, align = asked.nbytes, asked.align
        if not 0 <= nbytes < 1 << 47 or not 0 < align < 1 << 47:
            raise UsageError(
                f"cannot allocate {nbytes} bytes aligned to {align}: both must be below {1 << 47}"
            )
        debug = self.heap.options.debug
        whole = guarded_bytes(nbytes, align) if debug else nbytes
        extent_for(whole, align)  # raises `UsageError` for an invalid alignment

        cache = self.caches.get(worker)

        def again(error: DSMError | None) -> None:
            if error is not None or cache is None or self.caches.get(worker) is not cache:
                fail(error)
                return
            address = self._pool.allocate(whole, align)
            if address is None:
                self.extents.grow(extent_for(whole, align), again)
                return
            self._counted[0] += 1
            self._counted[2] += nbytes
            usable = self._pool.usable_size(address)
            fresh = self.extents.touch(address)
            if debug:
                address, usable = address + front_bytes(align), nbytes
                self.debug_blocks.allocated(address, nbytes, align, asked.place)
            then(heaps.HeapAllocated(address, usable, fresh, *self._new_extents(cache)))

        again(None)

    def free(self, address: int, nbytes: int, place: str = "") -> heaps.HeapFreed:
        """Free one block that was allocated with a size of `nbytes`."""
        if not self.heap.options.debug:
            if address in self._cached((address,)):
                raise UsageError(
                    f"double free: the block at {address:#x} of heap {self.heap.options.name!r} is in a "
                    "worker's cache of free blocks. Free it only once."
                )
            size = self._pool.free(address)
            self.count_free(max(0, min(nbytes, size)))
            self._shrink()
            return heaps.HeapFreed()
        if not place:  # the allocation was interrupted
            block = self.debug_blocks.remove(address, place)
            self.count_free(block.nbytes)
            self._release(block)
            return heaps.HeapFreed()
        known = self.debug_blocks.find(address, place).nbytes
        leaving, forgotten = self.debug_blocks.freed(address, place)
        self.count_free(known)
        for block in forgotten:
            self._release(block)
        return heaps.HeapFreed(tuple(leaving))

    def _release(self, block: heaps.DebugBlock) -> None:
        """Free the memory of a block that has left the quarantine."""
        self._pool.free(block.address - front_bytes(block.align))

    def retire(self, addresses: Iterable[int]) -> None:
        """Free blocks that have left quarantine and whose guards a worker has checked."""
        for block in self.debug_blocks.retire(addresses):
            self._release(block)
        self._shrink()

    def grow_block(self, address: int, nbytes: int, before: int) -> heaps.HeapGrown:
        """Resize a block in place, if there is room.  `before` is the size that was last requested for it."""
        if not 0 <= nbytes < 1 << 63 or not 0 <= before < 1 << 63:
            raise UsageError(f"cannot resize a block from {before} to {nbytes} bytes: invalid size")
        grown = self._pool.grow(address, nbytes)
        if grown:
            self._counted[2] += max(0, nbytes - before)
            self._counted[3] += max(0, before - nbytes)
            self.extents.touch(address)
        return heaps.HeapGrown(grown, self._pool.usable_size(address))

    def find(self, address: int, place: str = "") -> heaps.HeapBlockFound:
        """Describe the block at an address."""
        if self.heap.options.debug:
            block = self.debug_blocks.find(address, place)
            return heaps.HeapBlockFound(block.nbytes, block.align, block.place)
        return heaps.HeapBlockFound(self._pool.usable_size(address))

    def close(self) -> None:
        """Close the pool of a heap that was destroyed, and fail its pending requests."""
        for then in self.extents.close():
            then(closed(self.heap.options.name))
        for cache in self.caches.values():
            cache.cache.mark_destroyed()
            cache.close()
        self.caches.clear()

    # -- figures -----------------------------------------------------------------------------------------

    def count(self) -> heaps.PoolCount:
        """Return the statistics of this pool.  Blocks in caches count as cached, not as used."""
        figures = self._pool.usage()
        cached = cached_bytes = 0
        counted = self._totals()
        for cache in self.caches.values():
            for address in cache.held():
                try:
                    cached_bytes += self._pool.usable_size(address)
                except UsageError:  # the worker is changing the cache
                    continue
                cached += 1
        quarantined = self.debug_blocks.quarantined()
        cached += len(quarantined)
        cached_bytes += sum(
            self._pool.usable_size(block.address - front_bytes(block.align)) for block in quarantined
        )
        requested = counted[2] - counted[3]
        if self.inherited:  # the last allocations from the workers' caches were never reported
            requested = max(0, min(requested, figures.used - cached_bytes))
            counted[0] = max(counted[0], counted[1] + figures.live - cached)
        return heaps.PoolCount(
            node=self.node,
            extents=figures.extents,
            managed=figures.managed,
            used=figures.used - cached_bytes,
            cached=cached_bytes,
            spare=figures.spare,
            free=figures.free,
            largest_free=figures.largest_free,
            in_use=figures.live - cached,
            peak=max(self._earlier_peak, figures.peak),
            locked=sum(self.extents.locked.values()) + sum(self.locked_blocks.values()),
            requested=_clamped(requested - sum(self.unrequested.values())),
            allocations=_clamped(counted[0]),
            frees=_clamped(counted[1]),
            refused=self.refused,
            lost=self.lost,
            unrequested=_clamped(sum(self.unrequested.values())),
        )

    def check(self) -> str:
        """Check every invariant; return the first violation, or an empty string."""
        try:
            self._pool.check()
        except InternalError as error:
            return f"node {self.node}: {error}"
        owners: dict[int, int] = {}
        for worker, cache in self.caches.items():
            for address in cache.held():
                if address in owners and self._is_in_both(address, owners[address], worker):
                    return (
                        f"node {self.node}: the block at {address:#x} is in the caches of workers "
                        f"{owners[address]} and {worker}: it was freed twice"
                    )
                owners[address] = worker
                try:
                    self._pool.usable_size(address)
                except UsageError as error:
                    return f"node {self.node}: invalid block in the cache of worker {worker}: {error}"
        out = self._pool.usage().live
        if self.heap.options.debug and len(self.debug_blocks) != out:
            return f"node {self.node}: {out} blocks are allocated, but {len(self.debug_blocks)} are recorded"
        return ""

    def _is_in_both(self, address: int, first: int, second: int) -> bool:
        """Whether a block is really in two caches, and did not just move between them during the check."""
        return all(address in self.caches[worker].held() for _ in range(CHECKS) for worker in (first, second))

    def list_blocks(self, after: int) -> heaps.HeapListed:
        """In debug mode, list the next live and quarantined blocks above address `after`."""
        blocks, more = self.debug_blocks.listed(after)
        return heaps.HeapListed(blocks, more, tuple(self.extents.regions))


def _clamped(count: int) -> int:
    """Clamp a count so that it fits in a message, in case a worker has corrupted its counters."""
    return max(-(1 << 62), min(count, 1 << 62))


def closed(name: object) -> ClosedError:
    """Return the error for a heap that was destroyed."""
    return ClosedError(f"heap {name!r} was destroyed. Create it again with node.heap().")
