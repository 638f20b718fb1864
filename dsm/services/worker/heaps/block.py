"""Blocks of heap memory: `Block`, and `BlockRef`, a reference that lets other processes open the same block.

`dsm.services.worker.heaps.heap` allocates and frees blocks.  This module provides access to their memory.
"""

import math
from dataclasses import dataclass
from typing import Any, Protocol, Self

import msgspec
import numpy as np
import numpy.typing as npt

from dsm.base import arguments, dtypes
from dsm.base.public import public
from dsm.errors import UsageError
from dsm.protocol.memory.size_classes import SIZES
from dsm.services.worker.heaps.memory import HeapMemory
from dsm.worker.arrays.regions import Region, array_in
from dsm.worker.runtime import current

#: Used as the size class of blocks that do not have one: large blocks, and blocks with their own region.
NO_CLASS = 255
#: The usable size of a block that was opened by address, until its pool has been asked.
UNKNOWN_SIZE = -1


class BlockOwner(Protocol):
    """The parts of `Heap` that a block uses."""

    _memory: HeapMemory

    def free(self, what: Any) -> None:
        """See `Heap.free`."""


class _InRegion(msgspec.Struct, eq=False, kw_only=True):
    #: The block's region, once the block has been used or the region destroyed.  This reference keeps the
    #: addresses from being reused.
    _extent: Region | None = None


@public
class Block(_InRegion, eq=False):
    """A block of heap memory.  `Heap.alloc` returns it, and other processes open it from a reference.

    A block exists until a process frees it, even if the process that allocated it has exited.  Each process
    has only one `Block` object for a block, and that object becomes unusable after `free`.  This class
    represents small blocks from this node's pool; subclasses represent all other blocks.
    """

    _heap: BlockOwner
    #: Address of the first byte; 0 once the block has been freed.
    _address: int
    _nbytes: int
    _class: int

    @property
    def heap(self) -> Any:
        """The `Heap` that the block belongs to."""
        return self._heap

    @property
    def address(self) -> int:
        """Address of the first byte, which is the same in every worker.

        Raises
        ------
        UsageError
            The block was freed.
        FullError
            The heap has no room for the block.  This can happen here because a direct block in a lazy heap is
            not given memory until it is first used.
        """
        return self._place()

    @property
    def nbytes(self) -> int:
        """Size in bytes that was requested for the block."""
        return self._nbytes

    @property
    def usable_size(self) -> int:
        """Number of bytes that you can use, which is at least `nbytes`."""
        self._check()
        return self._usable()

    @property
    def freed(self) -> bool:
        """Whether this process has freed the block."""
        return not self._address

    @property
    def __array_interface__(self) -> dict[str, Any]:
        """Lets ``numpy.asarray(block)`` return the block as an array of bytes without copying it."""
        return self.array().__array_interface__

    @property
    def buffer(self) -> memoryview:
        """The block as a writable memoryview of `nbytes` bytes."""
        everything: Any = self.array()
        return memoryview(everything)

    def array(
        self, shape: dtypes.ShapeLike | None = None, dtype: npt.DTypeLike = "u1"
    ) -> np.ndarray[Any, Any]:
        """Return the block's memory as an array.

        Parameters
        ----------
        shape
            An integer or a tuple of integers.  None means one dimension with as many items as fit.
        dtype
            Any dtype that has a fixed size and contains no Python objects.

        Returns
        -------
        numpy.ndarray
            A normal, writable array that uses the block's memory, not a copy.  Do not use it after freeing
            the block.

        Raises
        ------
        UsageError
            The array does not fit into the block, or the block was freed.
        """
        found = dtypes.check_dtype(dtype)
        sizes = (self._nbytes // max(1, found.itemsize),) if shape is None else dtypes.check_shape(shape)
        if math.prod(sizes) * found.itemsize > self._nbytes:
            raise UsageError(
                f"an array of shape {arguments.short_repr(sizes)} and dtype {found} does not fit into "
                f"{self!r}; allocate a larger block, or use fewer items"
            )
        region, offset = self._region()
        try:
            return array_in(np.asarray(region), sizes, found, offset)
        except ValueError as error:
            raise UsageError(
                f"numpy cannot make an array of shape {arguments.short_repr(sizes)} and dtype {found}: "
                f"{error}"
            ) from None

    def free(self) -> None:
        """Free the block; see `Heap.free`."""
        self._heap.free(self)

    def ref(self) -> BlockRef:
        """Return a small picklable reference.

        Any attached worker can call `block()` on it to get this block.
        """
        region, offset = self._region()
        memory = self._heap._memory
        return BlockRef(
            memory.context.attachment.cluster, memory.number, region.options.home, region.number,
            region.address + offset, self._nbytes, self._usable(), self._class, region.options.use == "block",
        )  # fmt: skip

    _as_ref = ref  # for `dsm.ref`

    def _place(self) -> int:
        self._check()
        return self._address

    def _check(self) -> None:
        if self.freed:
            raise UsageError(
                f"cannot use a block of {self._nbytes} bytes from heap {self._heap._memory.options.name!r}: "
                "this process has already freed it. Allocate another one"
            )

    def _usable(self) -> int:
        return SIZES[self._class]

    def _update(self, ref: BlockRef) -> bool:
        """Copy the size from a reference; return False if the reference is to a different block."""
        if ref.direct or self._class != ref.size_class:
            return False
        self._nbytes = ref.nbytes
        return True

    def _region(self) -> tuple[Region, int]:
        """Return the region that contains the block, and the block's offset within the region."""
        address, memory, extent = self._place(), self._heap._memory, self._extent
        if memory.closed:
            memory.check_open()
        if extent is not None and not extent.closed:
            return extent, address - extent.address
        self._extent, offset = memory.region_of(address)
        return self._extent, offset

    def __reduce__(self) -> tuple[Any, ...]:
        return _open_block, (self.ref(),)

    def __copy__(self) -> Self:
        return self

    def __deepcopy__(self, memo: object) -> Self:
        return self

    def __repr__(self) -> str:
        state = "freed" if self.freed else f"at {self._address:#x}" if self._address else "not used yet"
        return f"<dsm.Block of heap {self._heap._memory.options.name!r}: {self._nbytes} bytes, {state}>"


class PoolBlock(Block, eq=False):
    """A block that bypasses the cache, because it is large, in another node's pool, or in debug mode."""

    _size: int
    #: The node whose pool contains the block.
    _pool_node: int

    def _usable(self) -> int:
        if self._size == UNKNOWN_SIZE:
            self._size = self._heap._memory.usable_size(self._pool_node, self._address, self._nbytes)
        return self._size

    def _update(self, ref: BlockRef) -> bool:
        if not super()._update(ref):
            return False
        self._size = ref.usable
        return True


@public
@dataclass(frozen=True)
class BlockRef:
    """A reference to a block, which `Block.ref` and `dsm.ref` create.

    Attributes
    ----------
    cluster
        Unique id of the cluster.
    heap
        Number of the heap.
    node
        The node whose pool contains the block.
    region, address
        Number of the region that contains the block, and address of the block's first byte.
    nbytes, usable
        Number of bytes that were requested, and number of bytes that can be used.
    size_class
        Size class of a small block; 255 for other blocks.
    direct
        Whether the block has its own region.
    """

    cluster: str
    heap: int
    node: str | int
    region: int
    address: int
    nbytes: int
    usable: int
    size_class: int
    direct: bool

    def block(self) -> Block:
        """Open the block in this process, attaching to the node first if necessary.

        Raises
        ------
        UsageError
            This process is attached to another cluster.
        ClosedError, UnknownNameError
            The heap was destroyed, or the block was freed and its memory was returned to the system.
        """
        block: Block = (
            current.attach_to(self.cluster, "this block")._services.heaps.find(self.heap)._adopt(self)
        )
        return block


def _open_block(reference: BlockRef) -> Block:
    return reference.block()
