"""Direct blocks, which a heap with the "direct" manager allocates.  Each block has its own region.

In an eager heap, a block gets its region when it is allocated; in a lazy heap, when it is first used.  The
region is destroyed when a process frees the block.
"""

from dsm.base.types import RegionOptions
from dsm.errors import UnknownNameError, UsageError
from dsm.protocol.wire import control
from dsm.protocol.wire.memory import heaps
from dsm.services.worker.heaps.block import NO_CLASS, Block, BlockOwner, BlockRef
from dsm.services.worker.heaps.memory import HeapMemory
from dsm.worker.arrays.regions import Region


class DirectBlock(Block, eq=False):
    """A block that has its own region."""

    _blocks: DirectBlocks
    #: The block's region; in a lazy heap, None until the block is first used.
    _own: Region | None = None
    _freed: bool = False
    #: Number of bytes in the last page beyond the requested size, as last reported to the manager; -1 if
    #: another process may have reported a different number.
    _unrequested: int = -1

    @property
    def freed(self) -> bool:
        """Whether this process has freed the block."""
        return self._freed

    def _place(self) -> int:
        self._check()
        if self._own is None:
            self._blocks.make_region(self)
        return self._address

    def _usable(self) -> int:
        if self._own is not None:
            return self._own.size
        page = self._heap._memory.options.page_size
        return max(page, -(-self._nbytes // page) * page)

    def _update(self, ref: BlockRef) -> bool:
        if not ref.direct:
            return False
        self._nbytes = ref.nbytes
        return True

    def _region(self) -> tuple[Region, int]:
        self._place()
        assert self._own is not None
        self._own._check_open()
        return self._own, 0


class DirectBlocks:
    """The direct blocks of a heap.

    Parameters
    ----------
    memory
        The memory of the heap.
    live
        All blocks of the heap that this process can use, by address.
    """

    def __init__(self, memory: HeapMemory, live: dict[int, Block]) -> None:
        self._memory = memory
        self._live = live

    def allocate(self, heap: BlockOwner, nbytes: int) -> DirectBlock:
        """Allocate a block.  In a lazy heap, it gets its region when it is first used."""
        block = DirectBlock(heap, 0, nbytes, NO_CLASS, self)
        if self._memory.options.kind == "eager":
            self.make_region(block)
        return block

    def make_region(self, block: DirectBlock) -> None:
        """Create a block's region, unless another thread has already created it."""
        memory = self._memory
        with memory.context.lock:
            block._check()
            if block._own is not None:
                return
            memory.check_open()
            options = RegionOptions(
                nbytes=block._usable(),
                page_size=memory.options.page_size,
                consistency=memory.options.consistency,
                home=memory.node,
                use="block",
                heap=memory.options.name,
            )
            try:
                region, _ = memory.context.regions.create(options, ready=False)
            except UnknownNameError:
                memory.check_exists()
                raise
            memory.context.attachment.session.post(control.RegionReady(region.number))
            block._own, block._address = region, region.address
            memory.cache.count(1, 0, 0, 0)
            block._unrequested = 0
            self.report_size(block)
            self._live[region.address] = block

    def free(self, block: DirectBlock) -> None:
        """Free a block and destroy its region."""
        memory = self._memory
        with memory.context.lock:
            if block._freed:
                raise self._freed_twice(block, "this process")
            if block._own is not None:
                self._live.pop(block._address, None)
                try:
                    memory.context.regions.destroy(block._own.number)
                except UnknownNameError:
                    block._freed = True
                    memory.context.regions.drop(block._own.number)
                    memory.check_exists()
                    raise self._freed_twice(block, "another process") from None
                memory.cache.count(0, 1, 0, 0)
            block._freed, block._address = True, 0

    def _freed_twice(self, block: DirectBlock, process: str) -> UsageError:
        return UsageError(
            f"double free: {process} has already freed the block of {block._nbytes} bytes of heap "
            f"{self._memory.options.name!r}; free it once"
        )

    def report_size(self, block: DirectBlock) -> None:
        """Tell the manager if the slack between a block's requested size and its usable size has changed."""
        unrequested = block._usable() - block._nbytes
        own = block._own
        if own is not None and unrequested != block._unrequested:
            assert isinstance(own.options.home, int)
            self._memory.context.attachment.session.post(
                heaps.HeapUnrequested(self._memory.number, own.options.home, own.number, unrequested)
            )
            block._unrequested = unrequested
