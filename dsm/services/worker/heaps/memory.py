"""Manages the memory of a heap in this process.

This module owns the heap's block cache, the batches in flight between the cache and the node's pool
(`dsm.services.manager.heaps.pool`), and the mapped extents.  It works with addresses;
`dsm.services.worker.heaps.heap` turns them into blocks.

A signal handler can interrupt any step here and use the same heap.  New extents and batches are therefore
recorded by the thread that receives the manager's answers, so that an interruption cannot leak memory.  The
record of a batch is kept until the batch is in the cache.  A batch that leaves the cache is resent until
the manager acknowledges it.
"""

import os
from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec

from dsm import _native
from dsm._native import caches
from dsm.errors import ClosedError, InternalError, UnknownNameError, UsageError
from dsm.protocol.memory.size_classes import BATCHES, BY_STEP, CAPACITIES, SIZES
from dsm.protocol.wire import control
from dsm.protocol.wire.memory import heaps
from dsm.worker.arrays.regions import Region, RegionTable
from dsm.worker.runtime.attachment import Attachment
from dsm.worker.runtime.session import Descriptors
from dsm.worker.runtime.threads import RequestLock, finishes_elsewhere

#: Freed blocks that belong to other nodes are returned in batches of this size.
RETURN_BATCH = 32


class HeapContext(msgspec.Struct, eq=False):
    """The parts of a node that its heaps use.

    Parameters
    ----------
    attachment, regions
        The node's attachment and region table.
    acquire, release
        The methods `Node.acquire` and `Node.release`.
    """

    attachment: Attachment
    regions: RegionTable
    acquire: Callable[[], None]
    release: Callable[[], None]
    #: Held while a heap sends the manager a request about memory.  All heaps share this lock.  With a lock
    #: for each heap, two threads whose signal handlers use each other's heap could deadlock.
    lock: RequestLock = msgspec.field(default_factory=RequestLock)


class HeapMemory:
    """The memory of one heap.

    Parameters
    ----------
    context
        The parts of the node that all heaps share.
    opened, received
        The manager's answer, and the descriptor of the block cache's memory file.
    on_close
        Called when the heap has been destroyed, or this process has closed its node.
    """

    def __init__(
        self,
        context: HeapContext,
        opened: heaps.HeapOpened,
        received: Descriptors,
        on_close: Callable[[], None],
    ) -> None:
        self.context = context
        self._on_close = on_close
        self.number, self.options = opened.heap.number, opened.heap.options
        self.closed = False
        #: Number of this node.  After a fork, the child attaches to the same node, so this never changes.
        self.node = context.attachment.node_id
        #: The extents of this node's pool.  The cache points into them, so they stay here if the heap is
        #: destroyed, which keeps their addresses from being reused.
        self.extents: dict[int, Region] = {}
        self.attach(opened, received)

    def attach(self, opened: heaps.HeapOpened, received: Descriptors) -> None:
        """Switch to a new block cache.  A forked child must do this, because its parent uses the old one."""
        (fd,) = received.take(1)
        try:
            self.cache = caches.BlockCache(fd, BY_STEP, CAPACITIES, BATCHES)
        finally:
            os.close(fd)
        #: Batches from the pool that are not yet in the cache: number → (size class, batch).
        self._batches: dict[int, tuple[int, heaps.HeapTaken]] = {}
        #: Extents of this node's pool that are not yet mapped.
        self._unmapped: set[int] = set()
        #: A batch that has left the cache but has not been acknowledged, or None.
        self._leaving: heaps.HeapReturn | None = None

    # -- requests ----------------------------------------------------------------------------------------

    def call(self, body: Any, expect: type[Any], **more: Any) -> Any:
        """Send a request to the manager and return its answer; see `ManagerSession.call`."""
        try:
            return self.context.attachment.session.call(body, expect, **more)[0]
        except ClosedError:
            if not self.context.attachment.closed:
                self.close()
            raise
        except UnknownNameError:  # the pool asked for an extent before it learned of the destruction
            self.check_exists()
            raise

    def close(self) -> None:
        """Record that the heap was destroyed or the node was closed."""
        self.closed = True
        self._on_close()
        self._on_close = lambda: None  # a cycle would keep the cache mapped

    def check_open(self) -> None:
        """Raise `ClosedError` if the heap is known to be destroyed, or the node is closed."""
        if self.closed or self.context.attachment.closed:
            name = self.options.name
            why = "its node was closed" if self.context.attachment.closed else "it was destroyed"
            raise ClosedError(f"heap {name!r} is closed: {why}; open it again with node.heap({name!r})")

    def check_exists(self) -> None:
        """Like `check_open`, but ask the coordinator, which deletes a heap before any of its regions."""
        request = heaps.FindHeap(self.number, cached=(self.number,))
        try:
            self.context.attachment.session.call(request, heaps.HeapOpened)
        except UnknownNameError:
            self.close()
        self.check_open()

    # -- small blocks: the cache -------------------------------------------------------------------------

    def take(self, cls: int, nbytes: int, zero: bool) -> int:
        """Allocate a small block from the cache, after refilling the cache if it is empty."""
        take, handle = _native.lib.dsm_cache_take_class, self.cache.handle
        while not (address := take(handle, cls, nbytes, zero)):
            with self.context.lock:
                self._store_batches()
                if address := take(handle, cls, nbytes, zero):
                    break
                self.call(
                    heaps.HeapTake(self.number, cls, BATCHES[cls]),
                    heaps.HeapTaken,
                    arrived=partial(self._batch_arrived, cls),
                )
                self._store_batches()
        return int(address)

    def _batch_arrived(self, cls: int, taken: heaps.HeapTaken, received: Descriptors) -> None:
        self._batches[taken.number] = cls, taken
        self._answer_arrived(taken, received)

    def _store_batches(self) -> None:
        """Map the memory of the batches that have arrived, and put their blocks into the cache."""
        for number, (cls, taken) in list(self._batches.items()):
            self._map_extents()
            self._acquire_after_frees(taken)
            while not self.cache.fill(cls, taken.addresses, number):  # other threads have filled it
                self._send_batch(cls)
            self._batches.pop(number, None)

    @finishes_elsewhere
    def put(self, address: int, nbytes: int, cls: int) -> None:
        """Put a freed small block into the cache.  If the cache is full, return a batch to the pool first."""
        while not _native.lib.dsm_cache_put(self.cache.handle, address, nbytes, cls):
            with self.context.lock:
                self._send_batch(cls)

    def _send_batch(self, cls: int) -> bool:
        """Return a batch of free blocks from the cache to the pool; return False if there are none.

        If an earlier batch was not sent because its sender was interrupted, that batch is sent instead.
        """
        leaving = self._leaving
        if leaving is None:
            self.cache.spill(cls)
            number, addresses = self.cache.outbox()  # may be an earlier batch whose sender was interrupted
            if not addresses:
                return False
            leaving = self._leaving = heaps.HeapReturn(self.number, number, addresses)
        self.call(leaving, heaps.HeapReturned, arrived=self._answer_arrived)
        if self._leaving is leaving:  # otherwise a signal handler has already sent it
            self.cache.sent(leaving.number)
            self._leaving = None
        return True

    def empty_cache(self) -> None:
        """Return all free blocks to their pools."""
        with self.context.lock:
            self._send_returns()
            for cls in range(len(SIZES)):
                while self._send_batch(cls):
                    pass

    # -- blocks of a pool --------------------------------------------------------------------------------

    def allocate(self, nbytes: int, align: int, place: str = "") -> heaps.HeapAllocated:
        """Allocate a block directly from this node's pool, and map its memory."""
        allocated: heaps.HeapAllocated = self.call(
            heaps.HeapAllocate(self.number, nbytes, align, place),
            heaps.HeapAllocated,
            arrived=self._answer_arrived,
            undo=lambda answer: heaps.HeapFree(self.number, self.node, answer.address, nbytes),
        )
        self._map_extents()
        try:
            self._acquire_after_frees(allocated)
        except BaseException:
            self.context.attachment.session.post(
                heaps.HeapFree(self.number, self.node, allocated.address, nbytes)
            )
            raise
        return allocated

    def free(self, node: int, address: int, nbytes: int) -> None:
        """Immediately free a block in a node's pool."""
        self.call(heaps.HeapFree(self.number, node, address, nbytes), heaps.HeapFreed)

    def usable_size(self, node: int, address: int, nbytes: int) -> int:
        """Ask a pool for the size of a block; raise `UsageError` unless it has one of at least `nbytes`."""
        usable: int = self.call(heaps.HeapFindBlock(self.number, node, address), heaps.HeapBlockFound).usable
        if self.options.debug:  # the pool assumes that the block is about to be freed
            self.call(heaps.HeapGuarded(self.number, node, address), control.Done)
        if nbytes > usable:
            raise self.no_block(address, nbytes)
        return usable

    def no_block(self, address: int, nbytes: int) -> UsageError:
        """Return the error for a wrong address or size."""
        return UsageError(
            f"heap {self.options.name!r} has no block of {nbytes} bytes at {address:#x}. Pass the address "
            "and nbytes of a block that has not been freed"
        )

    def return_to_pool(self, node: int, address: int, nbytes: int) -> None:
        """Free a small block from another node's pool.  The block is returned later, as part of a batch."""
        with self.context.lock:
            if not self.cache.return_home(node, address, nbytes):
                self._send_returns()
                if not self.cache.return_home(node, address, nbytes):
                    raise InternalError(
                        f"the manager is not collecting the {self.cache.returning} blocks in the return ring"
                    )
            if self.cache.returning >= RETURN_BATCH:
                self._send_returns()

    def _send_returns(self) -> None:
        if self.cache.returning:
            self.call(heaps.HeapReturn(self.number), heaps.HeapReturned, arrived=self._answer_arrived)

    def release_before_free(self, node: int) -> None:
        """Publish this node's writes before it frees a block that belongs to another node.

        With release consistency, these writes could otherwise arrive late and overwrite those of the block's
        next owner.
        """
        if node != self.node and self.options.consistency == "release":
            self.context.release()

    def _acquire_after_frees(self, answer: heaps.HeapTaken | heaps.HeapAllocated) -> None:
        """Complete `release_before_free`.  A write that equals a stale copy would cause no diff."""
        if answer.follows_remote_frees and self.options.consistency == "release":
            self.context.acquire()

    # -- extents -----------------------------------------------------------------------------------------

    def _answer_arrived(
        self, answer: heaps.HeapTaken | heaps.HeapAllocated | heaps.HeapReturned, _: Descriptors
    ) -> None:
        """Record new extents, and close those that the pool has dropped.

        The manager announces each change only once, even if the caller was interrupted.  This method
        therefore runs in the thread that receives the manager's answers, where signal handlers never run.
        """
        if not isinstance(answer, heaps.HeapReturned):
            self._unmapped.update(answer.extents)
        for number in answer.gone:
            self.context.regions.drop(number)
            self.extents.pop(number, None)

    def _map_extents(self) -> None:
        """Map the pool's new extents.  Until then, their addresses may be reused for other regions."""
        if not self._unmapped:
            return
        regions = self.context.regions
        with self.context.lock:
            for number in sorted(self._unmapped):
                try:
                    self.extents[number] = regions.get(number) or regions.open(number)
                except ClosedError, UnknownNameError:
                    self.check_exists()  # if the heap exists, the pool has dropped an extent without blocks
                self._unmapped.discard(number)

    def find_region(self, address: int) -> Region | None:
        """Return the region of this heap that contains an address, after mapping it if necessary."""
        found, regions = _native.region_find(address), self.context.regions
        if found and (mapped := regions.get(found[0])):
            return mapped if mapped.options.heap == self.options.name else None
        for info in self.context.attachment.inventory().regions:
            if info.options.heap == self.options.name and 0 <= address - info.address < info.size:
                return regions.reopen(info.region)
        self.check_exists()
        return None

    def region_of(self, address: int) -> tuple[Region, int]:
        """Return the region that contains a block, and the block's offset within the region.

        Raises
        ------
        ClosedError
            The region was destroyed, including all its blocks.
        """
        found = _native.region_find(address)
        region = self.context.regions.get(found[0]) if found else None
        if region is None or found is None or region.options.heap != self.options.name:
            self.check_open()
            raise ClosedError(
                f"cannot use the block at {address:#x} of heap {self.options.name!r}: it was freed, and its "
                "memory was returned to the system"
            )
        return region, found[1]
