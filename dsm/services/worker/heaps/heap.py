"""`Heap`, which allocates, resizes and frees blocks in the cluster's memory.

This module also keeps a table of the heaps that this process has open.

* A *small* block comes from this worker's block cache, in one call into C.  When the cache is empty, it gets
  a batch of blocks from this node's pool; when it is full, it returns a batch
  (`dsm.services.worker.heaps.memory`).
* A *large* block comes directly from the pool.
* A *direct* block has its own region (`dsm.services.worker.heaps.direct_blocks`).

Several threads can use a heap at the same time.  The cache has its own lock, `free` claims a block with a
single dict operation, and another lock lets only one thread at a time send requests to the manager.
"""

import contextlib
import math
from bisect import bisect
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import numpy.typing as npt

from dsm import _native
from dsm.base import arguments, dtypes, parsers
from dsm.base.limits import ADDRESS_ALIGNMENT, HEAP_MANAGERS, MAX_REGION_BYTES
from dsm.base.public import public
from dsm.base.types import OBJECT_HEAP_PREFIX, HeapOptions
from dsm.base.units import bytes_of
from dsm.errors import (
    ClosedError,
    HeapCorruptionError,
    InternalError,
    PageLostError,
    PageTimeoutError,
    TooLargeError,
    UnknownNameError,
    UsageError,
)
from dsm.protocol.memory.size_classes import BY_STEP, MAX_SMALL_BYTES, SIZES, STEP_BYTES, class_of
from dsm.protocol.wire import control
from dsm.protocol.wire.memory import heaps
from dsm.services.worker.heaps import debug as heap_debug
from dsm.services.worker.heaps.block import NO_CLASS, UNKNOWN_SIZE, Block, BlockRef, PoolBlock
from dsm.services.worker.heaps.direct_blocks import DirectBlock, DirectBlocks
from dsm.services.worker.heaps.memory import HeapContext, HeapMemory
from dsm.services.worker.heaps.statistics import HeapStatistics, statistics_of
from dsm.worker.arrays.regions import Region
from dsm.worker.runtime import current, region_labels
from dsm.worker.runtime.session import Descriptors
from dsm.worker.runtime.threads import RequestLock, finishes_elsewhere

#: A heap scans at most this many blocks, on average, for each destroyed extent.
_SCAN_BLOCKS = 4096


def _empty(cache: object, nbytes: int, zero: bool) -> int:
    """Stand in for `dsm_cache_take` in a heap that is closed or does not use its cache."""
    return 0


@public
class Heap:
    """A heap, which allocates blocks of any size in the cluster's memory.  `Node.heap` creates it.

    Examples
    --------
    >>> heap = node.heap("work")  # doctest: +SKIP
    >>> block = heap.alloc(1000)  # doctest: +SKIP
    >>> block.array(125, "f8")[:] = 1.0  # doctest: +SKIP
    >>> queue.put(block)  # a worker of any node can use and free it  # doctest: +SKIP
    """

    def __init__(
        self,
        context: HeapContext,
        opened: heaps.HeapOpened,
        received: Descriptors,
        forget: Callable[[int], object],
    ) -> None:
        #: Removes the heap from this process's table of open heaps.
        self._forget = forget
        #: The blocks that this process can use, by address.
        self._live: dict[int, Block] = {}
        #: Destroyed extents that may still have entries in `_live`.
        self._dropped: list[Region] = []
        self._memory = HeapMemory(context, opened, received, self._closed)
        self._direct = DirectBlocks(self._memory, self._live)
        self._use_cache()

    def _use_cache(self) -> None:
        """Store the block cache's C functions in attributes, which makes `alloc` and `free` faster."""
        self._handle = self._memory.cache.handle
        fast = self.options.manager == "pooled" and not self.options.debug
        self._take: Any = _native.lib.dsm_cache_take if fast else _empty
        self._put: Any = _native.lib.dsm_cache_put

    # -- properties --------------------------------------------------------------------------------------

    @property
    def name(self) -> str:
        """Name of the heap."""
        return self._memory.options.name

    @property
    def options(self) -> HeapOptions:
        """The options that the heap was created with."""
        return self._memory.options

    @property
    def closed(self) -> bool:
        """Whether this process has closed its node, or knows that the heap was destroyed."""
        return self._memory.closed

    def __repr__(self) -> str:
        return f"<dsm.Heap {self.name!r}: {self.options.kind}, {self.options.manager}>"

    def __reduce__(self) -> tuple[Any, ...]:
        self._memory.check_open()
        return _open_heap, (self._memory.context.attachment.cluster, self._memory.number)

    # -- blocks ------------------------------------------------------------------------------------------

    def alloc(
        self, nbytes: int | str, align: int = 16, zero: bool = True, manager: str | None = None
    ) -> Block:
        """Allocate a block.

        Parameters
        ----------
        nbytes
            Size in bytes, 0 or more, or text such as ``"64K"``.
        align
            A power of two up to 2 MiB.  The block's address is a multiple of it.
        zero
            True to fill the block with zeros.  Otherwise its contents are undefined.
        manager
            ``"pooled"`` or ``"direct"``; None uses the heap's default.

        Returns
        -------
        Block
            The new block, which exists until a process on any node frees it.

        Raises
        ------
        UsageError
            An argument is invalid.
        FullError, TooLargeError
            The block would exceed the heap's `max_bytes`: `FullError` if it might fit once other blocks have
            been freed, and `TooLargeError` if it would not fit even into an empty heap.
        LimitError
            The system has no memory or addresses left.
        ClosedError
            The heap was destroyed, or the node was closed.
        """
        if align == 16 and manager is None and type(nbytes) is int:
            try:
                address = self._take(self._handle, nbytes, zero)
            except TypeError, OverflowError:  # `_alloc` raises an error that explains the problem
                address = 0
            if address:
                block = self._live[address] = Block(self, address, nbytes, BY_STEP[(nbytes + 15) >> 4])
                return block
        return self._alloc(nbytes, align, zero, manager)

    def free(self, what: Block | np.ndarray[Any, Any]) -> None:
        """Free a block.  Do not use its memory afterwards.

        Parameters
        ----------
        what
            A block, or an array that `array` returned (not a view of part of it).  It does not matter which
            process allocated it.

        Raises
        ------
        UsageError
            The block does not belong to this heap, or this process has already freed it.
        HeapCorruptionError
            In debug mode: another process has already freed the block, or a process wrote outside it.
        """
        if type(what) is Block:
            address = what._address
            if address:
                found = self._live.pop(address, None)
                if found is what:
                    what._address = 0
                    if not self._put(self._handle, address, what._nbytes, what._class):
                        self._memory.put(address, what._nbytes, what._class)
                    return
                if found is not None:  # another process freed `what`, and a new block is using its memory
                    self._live.setdefault(address, found)
        self._free(what)

    def usable_size(self, block: Block) -> int:
        """Return how many bytes of a block you can use, which is at least `nbytes`."""
        return self._own_block(block).usable_size

    def realloc(self, block: Block, nbytes: int | str) -> Block:
        """Resize a block.  The contents are preserved; any new bytes are zeroed.

        If there is enough room after the block, it stays at the same address.  Otherwise it moves to another
        address, which is a multiple of 16.

        Returns
        -------
        Block
            `block` itself if it stayed in place.  Otherwise a new block; `block` has then been freed.

        Raises
        ------
        UsageError, FullError, TooLargeError, ClosedError
            For the same reasons as in `alloc`.  `block` is then unchanged.
        """
        self._memory.check_open()
        old, new = self._own_block(block), bytes_of(nbytes, "nbytes")
        old._check()
        if self._resize(old, new):
            return old
        moved = self.alloc(new, 16, False, "direct" if isinstance(old, DirectBlock) else "pooled")
        try:
            kept = min(old._nbytes, new)
            _native.lib.dsm_copy(moved._place(), old._place(), kept)
            _native.lib.dsm_zero(moved._place() + kept, new - kept)
        except BaseException:
            self.free(moved)
            raise
        self.free(old)
        return moved

    def array(
        self, shape: dtypes.ShapeLike, dtype: npt.DTypeLike = "f8", zero: bool = True
    ) -> np.ndarray[Any, Any]:
        """Allocate a block and return it as an array.  To free the block, pass the array to `free`.

        Parameters
        ----------
        shape, dtype
            As in `Node.array`.
        zero
            As in `alloc`.
        """
        sizes, found = dtypes.check_shape(shape), dtypes.check_dtype(dtype)
        block = self.alloc(math.prod(sizes) * found.itemsize, 16, zero)
        try:
            return block.array(sizes, found)
        except BaseException:
            self.free(block)
            raise

    def block(self, address: int, nbytes: int) -> Block:
        """Return the existing block at an address.  Addresses stay valid when a job resumes.

        Once this process has mapped the memory around the block, this sends no message.  It then checks only
        that the range is aligned and inside the heap; `free`, `realloc`, `usable_size` and pickling check
        the block, unless this process has already used a small one there.  Debug mode checks every call.

        Parameters
        ----------
        address, nbytes
            `Block.address` and `Block.nbytes` of a block that has not been freed.

        Raises
        ------
        UsageError
            This heap has no such block.
        """
        memory = self._memory
        memory.check_open()
        address, nbytes = arguments.check_count(address, "address", 0, 1 << 47), bytes_of(nbytes, "nbytes")
        region = memory.find_region(address)
        if region is None or address % STEP_BYTES or address + nbytes > region.address + region.size:
            raise memory.no_block(address, nbytes)
        pool_node, is_direct = int(region.options.home), region.options.use == "block"
        if region.options.use == "lease" or (is_direct and address != region.address):
            raise memory.no_block(address, nbytes)
        known = self._live.get(address)
        usable, size_class = UNKNOWN_SIZE, NO_CLASS if known is None else known._class
        grows_known = isinstance(known, PoolBlock) and size_class == NO_CLASS and nbytes > known._nbytes
        if self.options.debug or grows_known:
            usable = memory.usable_size(pool_node, address, nbytes)
        elif size_class != NO_CLASS:
            usable = SIZES[size_class]
            # Another process may have freed `known`.  A smaller block must not enter the cache in its place.
            if nbytes > usable or class_of(nbytes) != size_class:
                usable = memory.usable_size(pool_node, address, nbytes)
                size_class = size_class if usable == SIZES[size_class] else NO_CLASS
        reference = BlockRef(
            memory.context.attachment.cluster, memory.number, pool_node, region.number, address, nbytes,
            usable, size_class, is_direct,
        )  # fmt: skip
        return self._adopt(reference)

    # -- the whole heap ----------------------------------------------------------------------------------

    def statistics(self) -> HeapStatistics:
        """Return the heap's statistics for all nodes.

        They are exact only if no process allocates or frees blocks during the call.
        """
        self._memory.check_open()
        return statistics_of(self._memory.call(heaps.HeapFigures(self._memory.number), heaps.HeapCounted))

    def check(self) -> None:
        """Check all of the heap's pools and caches for errors.  In debug mode, also check every block.

        Raises
        ------
        InternalError
            The heap's own data is inconsistent, which is a bug in dsm.
        HeapCorruptionError
            In debug mode: a process wrote outside a block, or to a block that had been freed.
        PageTimeoutError
            No error was found, but some nodes did not answer.  The message lists them.
        """
        self._memory.check_open()
        checked = self._memory.call(heaps.HeapCheck(self._memory.number), heaps.HeapChecked)
        if checked.wrong:
            raise InternalError(f"heap {self.name!r}: {checked.wrong}")
        silent = checked.silent
        if self.options.debug:
            silent = heap_debug.check(self._memory, silent, checked.inherited)
        if silent:
            nodes = ", ".join(map(str, silent))
            raise PageTimeoutError(
                f"cannot verify heap {self.name!r} on node {nodes}, which did not answer in time or was "
                "lost. No errors were found on the other nodes. Run `dsm status` to see which processes are "
                "stopped, then check again"
            )

    def trim(self) -> None:
        """Immediately return unused memory to the system on all nodes."""
        self._memory.check_open()
        self._memory.empty_cache()
        self._memory.call(heaps.HeapTrim(self._memory.number), control.Done)

    @finishes_elsewhere
    def destroy(self) -> None:
        """Destroy the heap and free all its memory.  Using its blocks or arrays then raises `ClosedError`.

        Raises
        ------
        ClosedError
            The heap was already destroyed.
        UsageError
            The heap belongs to a pool of data objects.
        """
        self._memory.check_open()
        if self.name.startswith(OBJECT_HEAP_PREFIX):
            raise UsageError(f"cannot destroy heap {self.name!r}: it belongs to a pool. Use pool.close()")
        try:
            self._memory.context.attachment.session.call(heaps.DestroyHeap(self._memory.number), control.Done)
        except UnknownNameError:
            self._memory.close()
            self._memory.check_open()
        self._memory.close()

    # -- allocation --------------------------------------------------------------------------------------

    def _alloc(self, requested: int | str, align: int, zero: bool | str, manager: str | None) -> Block:
        """The slow path of `alloc`: validate the arguments and allocate a block."""
        self._memory.check_open()
        nbytes = bytes_of(requested, "nbytes")
        align = arguments.as_integer(align, "align", "Pass a power of two")
        if align < 1 or align & (align - 1) or align > ADDRESS_ALIGNMENT:
            raise UsageError(f"align is {align}; it must be a power of two up to {ADDRESS_ALIGNMENT}")
        if isinstance(zero, str):
            zero = parsers.switch(zero, "zero")
        manager = parsers.spelled(manager, HEAP_MANAGERS)
        if not isinstance(zero, (bool, np.bool_)):
            raise UsageError(f"zero is {arguments.short_repr(zero)}; pass True or False")
        if manager is not None and manager not in HEAP_MANAGERS:
            raise UsageError(
                f"manager is {arguments.short_repr(manager)}; "
                f"it must be {' or '.join(map(repr, HEAP_MANAGERS))}"
            )
        self._check_size(nbytes)
        if self.options.debug:
            return self._pool_block(heap_debug.allocate(self._memory, nbytes, max(align, 16), zero), nbytes)
        if (manager or self.options.manager) == "direct":
            return self._direct.allocate(self, nbytes)
        if nbytes <= MAX_SMALL_BYTES and align <= MAX_SMALL_BYTES:
            cls = class_of(nbytes, align)
            address = self._memory.take(cls, nbytes, zero)
            block = self._live[address] = Block(self, address, nbytes, cls)
            return block
        allocated = self._memory.allocate(nbytes, align)
        if zero and not allocated.fresh:
            _native.lib.dsm_zero(allocated.address, nbytes)
        return self._pool_block(allocated, nbytes)

    def _check_size(self, nbytes: int) -> None:
        limit = self.options.max_bytes or MAX_REGION_BYTES
        if nbytes > limit:
            raise TooLargeError(
                f"cannot allocate {nbytes} bytes in heap {self.name!r}: its limit is {limit} bytes. Allocate "
                "less, or create a heap with a larger max_bytes"
            )

    def _pool_block(self, allocated: heaps.HeapAllocated, nbytes: int) -> Block:
        address = allocated.address
        block = PoolBlock(self, address, nbytes, NO_CLASS, allocated.usable, self._memory.node)
        self._live[address] = block
        return block

    def _resize(self, block: Block, nbytes: int) -> bool:
        """Resize a block in place; return False if it has to move instead."""
        before = block._nbytes
        if nbytes > before:
            self._check_size(nbytes)
        if isinstance(block, DirectBlock) and block._own is None:
            block._nbytes = nbytes
            return True
        if self.options.debug or (
            nbytes > block._usable() and (block._class != NO_CLASS or isinstance(block, DirectBlock))
        ):
            return False
        memory = self._memory
        if isinstance(block, PoolBlock) and nbytes != before:
            if nbytes < before:
                memory.release_before_free(block._pool_node)
            elif nbytes > block._usable() and self.options.consistency == "release":
                return False  # the last writes to the memory after the block may not be visible here
            grown = memory.call(
                heaps.HeapGrow(memory.number, block._pool_node, block._address, nbytes, before),
                heaps.HeapGrown,
            )
            if not grown.grown:
                return False
            block._size = grown.usable
        if nbytes > before:
            _native.lib.dsm_zero(block._place() + before, nbytes - before)
        block._nbytes = nbytes
        if isinstance(block, DirectBlock):
            self._direct.report_size(block)
        elif not isinstance(block, PoolBlock):
            memory.cache.count(0, 0, max(0, nbytes - before), max(0, before - nbytes))
        return True

    # -- freeing -----------------------------------------------------------------------------------------

    @finishes_elsewhere
    def _free(self, what: object) -> None:
        """Free anything other than a small block from this node's pool, or explain why it cannot be freed."""
        self._memory.check_open()
        if isinstance(what, np.ndarray):
            self._free_array(what)
            return
        block = self._own_block(what)
        if isinstance(block, DirectBlock):
            self._direct.free(block)
            return
        address, memory = block._address, self._memory
        if isinstance(block, PoolBlock):
            if self._live.get(address) is block:
                with contextlib.suppress(PageLostError):  # freeing a lost block has no effect
                    block._usable()  # checks a block that was opened by address
            memory.release_before_free(block._pool_node)
        if not address or self._live.get(address) is not block or self._live.pop(address, None) is not block:
            memory.check_open()  # closing the heap forgets its blocks
            raise UsageError(
                f"double free: this process has already freed the block of {block._nbytes} bytes of heap "
                f"{self.name!r}; free it once"
            )
        if self.options.debug:
            try:
                verified = heap_debug.verify(memory, address)
            except HeapCorruptionError:  # another process has freed it
                block._address = 0
                raise
            except BaseException:
                self._live[address] = block
                raise
            block._address = 0
            heap_debug.free(memory, verified)
            return
        block._address = 0
        assert isinstance(block, PoolBlock)
        if block._pool_node == memory.node or block._class == NO_CLASS:
            memory.free(block._pool_node, address, block._nbytes)
        else:
            memory.return_to_pool(block._pool_node, address, block._nbytes)

    def _free_array(self, array: np.ndarray[Any, Any]) -> None:
        address = array.__array_interface__["data"][0]
        block = self._live.get(address)
        if block is not None:
            if block._nbytes - array.nbytes >= max(1, array.itemsize):
                raise UsageError(
                    f"cannot free the array of shape {array.shape} at {address:#x}: it is only a part of "
                    f"{block!r}. Pass the array that array() returned, or the block"
                )
            self.free(block)
            return
        # Another process allocated the block, or the block has already been freed.
        memory = self._memory
        found = _native.region_find(address)
        region = memory.context.regions.get(found[0]) if found else None
        use = region.options.use if region is not None and region.options.heap == self.name else None
        if region is None or use not in ("extent", "block"):
            raise UsageError(
                f"cannot free the array of shape {array.shape} at {address:#x}: it is not in heap "
                f"{self.name!r}, or was already freed. Pass the array that array() returned"
            )
        if use == "block":
            if address != region.address:
                raise UsageError(
                    f"cannot free the array at {address:#x}: it is only a part of a block. Pass the array "
                    "that array() returned"
                )
            self.free(DirectBlock(self, address, array.nbytes, NO_CLASS, self._direct, region))
        elif self.options.debug:
            heap_debug.free(memory, heap_debug.verify(memory, address))
        else:
            assert isinstance(region.options.home, int)
            memory.release_before_free(region.options.home)
            memory.free(region.options.home, address, array.nbytes)

    # -- blocks by reference -----------------------------------------------------------------------------

    def _adopt(self, ref: BlockRef) -> Block:
        """Return the block that `ref` refers to.  Repeated calls return the same `Block` object."""
        memory = self._memory
        memory.check_open()
        regions = memory.context.regions
        region = regions.get(ref.region) or regions.reopen(ref.region)  # first, because addresses are reused
        block = self._live.get(ref.address)
        if block is not None and block._update(ref):
            return block
        if ref.direct:
            block = DirectBlock(self, ref.address, ref.nbytes, NO_CLASS, self._direct, region)
        elif ref.node == memory.node and ref.size_class != NO_CLASS:
            block = Block(self, ref.address, ref.nbytes, ref.size_class)
        else:
            assert isinstance(ref.node, int)
            block = PoolBlock(self, ref.address, ref.nbytes, ref.size_class, ref.usable, ref.node)
        found = self._live.setdefault(ref.address, block)
        if found._update(ref):  # this process already had the block, or another thread has just opened it
            return found
        # `found` refers to a block that another process has freed.  The new block uses the same memory.
        self._live[ref.address] = block
        return block

    def _own_block(self, block: object) -> Block:
        if not isinstance(block, Block):
            raise UsageError(
                f"{type(block).__name__} is not a block of heap {self.name!r}; pass an object that alloc() "
                "or array() returned"
            )
        if block._heap is not self:
            raise UsageError(f"{block!r} does not belong to heap {self.name!r}; pass it to its own heap")
        return block

    # -- lifetime ----------------------------------------------------------------------------------------

    def _closed(self) -> None:
        """Stop allocating from the cache, because the heap was destroyed or the node was closed."""
        self._take = _empty
        self._live.clear()
        self._forget(self._memory.number)

    def _region_dropped(self, region: Region) -> None:
        """Forget the blocks of a destroyed region, which other processes have freed."""
        self._memory.extents.pop(region.number, None)
        if region.options.use == "block":
            self._live.pop(region.address, None)
            return
        self._dropped.append(region)
        if len(self._dropped) * _SCAN_BLOCKS < len(self._live):
            return
        dropped, self._dropped = sorted(self._dropped, key=lambda it: it.address), []
        bounds = [bound for it in dropped for bound in (it.address, it.address + it.size)]
        for address, block in self._live.copy().items():
            if (position := bisect(bounds, address)) % 2:
                block._extent = dropped[position // 2]
                self._live.pop(address, None)

    def _renew(self, opened: heaps.HeapOpened, received: Descriptors) -> None:
        """Switch to a new cache in a forked child."""
        self._memory.attach(opened, received)
        self._use_cache()


def _open_heap(cluster: str, number: int) -> Heap:
    heap: Heap = current.attach_to(cluster, "this heap")._services.heaps.find(number)
    return heap


class HeapTable:
    """The heaps that this process has open, by number."""

    def __init__(self, context: HeapContext) -> None:
        self._context = context
        self._open: dict[int, Heap] = {}
        context.regions.on_drop.append(self._region_dropped)

    def open(self, options: HeapOptions, given: tuple[str, ...], prepare: bool = True) -> Heap:
        """Open the heap with the name in `options`, or create it if it does not exist.

        `given` contains the names of the options that must match those of an existing heap.  If `prepare` is
        false, an eager heap gets no memory yet.
        """
        return self._ask(partial(heaps.OpenHeap, options, given, prepare=prepare))

    def find(self, number: int) -> Heap:
        """Return the heap that a reference names; raise `ClosedError` if it was destroyed."""
        found = self._open.get(number)
        if found is not None:
            return found
        try:
            return self._ask(partial(heaps.FindHeap, number))
        except UnknownNameError as error:
            raise region_labels.ClosedError(str(error)) from None

    def _ask(self, request: Callable[..., heaps.OpenHeap | heaps.FindHeap]) -> Heap:
        with self._context.lock:  # the request lists this process's caches, so none may be added meanwhile
            cached = self._open.copy()  # any thread may still close one of these heaps
            opened, received = self._context.attachment.session.call(
                request(cached=tuple(cached)), heaps.HeapOpened
            )
            number = opened.heap.number
            heap = self._open.get(number) or cached.get(number)
            if heap is None:
                self._close_destroyed()
                heap = self._open[number] = Heap(self._context, opened, received, self._forget)
            return heap

    def _forget(self, number: int) -> None:
        self._open.pop(number, None)

    def _close_destroyed(self) -> None:
        for heap in list(self._open.values()):
            if heap._memory.cache.is_destroyed:
                heap._memory.close()

    def _region_dropped(self, region: Region) -> None:
        if region.options.heap is not None:
            self._close_destroyed()  # the manager drops a heap before its regions
            for heap in list(self._open.values()):
                if heap.name == region.options.heap:
                    heap._region_dropped(region)

    def renew(self) -> None:
        """Give every heap a new cache after a forked child has attached."""
        self._context.lock = RequestLock()
        for number, heap in list(self._open.items()):
            try:
                heap._renew(*self._context.attachment.session.call(heaps.FindHeap(number), heaps.HeapOpened))
            except ClosedError, UsageError:  # the heap has been destroyed
                heap._memory.close()

    def close(self) -> None:
        """Close every heap, because the node is being closed."""
        for heap in list(self._open.values()):
            heap._memory.close()
