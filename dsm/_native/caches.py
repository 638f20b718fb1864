"""A worker's block cache: free small blocks of a heap, ready for use.  ``cache.c`` explains the design.

The worker passes `BlockCache.handle` directly to `lib.dsm_cache_take` and `lib.dsm_cache_put`, which saves a
Python call for each block.  The manager reads the same memory file with its own `BlockCache`.
"""

import errno
import mmap
from collections.abc import Collection, Iterable, Mapping, Sequence

from dsm._native import ffi, lib
from dsm.errors import UsageError

_MASK = (1 << 64) - 1
#: The file ends with a word for `BlockCache.is_destroyed`.
_FLAG_BYTES = 8


def file_bytes(capacities: Sequence[int], batches: Sequence[int]) -> int:
    """Return the size in bytes of the file for a `BlockCache` with these `capacities` and `batches`."""
    return int(lib.dsm_cache_bytes(list(capacities), list(batches), len(batches))) + _FLAG_BYTES


class BlockCache:
    """A block cache that is stored in a memory file.  A file of zeros is an empty cache.

    Parameters
    ----------
    fd : int
        The file, of at least `file_bytes` bytes.  The caller may close it afterwards.
    class_of_step : bytes
        The size class of a block of 0, 16, 32, … bytes.
    capacities, batches : sequence of int
        For each size class, how many blocks the worker keeps, and how many are moved in a batch.
    """

    def __init__(
        self, fd: int, class_of_step: bytes, capacities: Sequence[int], batches: Sequence[int]
    ) -> None:
        #: The memory file.
        self.map = mmap.mmap(fd, file_bytes(capacities, batches))
        self._classes = len(batches)
        self._blocks = ffi.new("uint64_t[]", max(map(sum, zip(capacities, batches, strict=True))))
        handle = lib.dsm_cache_new(
            ffi.from_buffer(self.map),
            class_of_step,
            len(class_of_step),
            list(capacities),
            list(batches),
            len(batches),
        )
        if not handle:
            raise MemoryError("cannot open the block cache of a heap: out of memory")
        #: The C object, which is freed together with this `BlockCache`.
        self.handle = ffi.gc(handle, lib.dsm_cache_free)

    @property
    def is_destroyed(self) -> bool:
        """Whether the heap has been destroyed."""
        return bool(self.map[-1])

    def mark_destroyed(self) -> None:
        """Tell the worker that the heap has been destroyed."""
        self.map[-1] = 1

    # -- the worker ------------------------------------------------------------------------------------------

    def fill(self, cls: int, addresses: Sequence[int], number: int) -> bool:
        """Push a batch from the pool onto the stack of class `cls`; return False if it does not fit.

        The pool numbers its batches from 1.  Repeating a call for the same number has no effect.
        """
        return bool(lib.dsm_cache_fill(self.handle, cls, list(addresses), len(addresses), number))

    def spill(self, cls: int) -> int:
        """Move a batch to the outbox and return its size; 0 if the stack is empty or the outbox is in use."""
        return int(lib.dsm_cache_spill(self.handle, cls))

    def sent(self, number: int) -> None:
        """Empty the outbox, because the manager has acknowledged batch `number`."""
        lib.dsm_cache_sent(self.handle, number)

    def count(self, allocations: int, frees: int, bytes_allocated: int, bytes_freed: int) -> None:
        """Count blocks that were allocated or freed without going through the cache."""
        lib.dsm_cache_count(self.handle, allocations, frees, bytes_allocated & _MASK, bytes_freed & _MASK)

    def return_home(self, node: int, address: int, nbytes: int) -> bool:
        """Put a freed block from another node's pool into the return ring; False if the ring is full."""
        return bool(lib.dsm_cache_return(self.handle, node, address, nbytes))

    @property
    def returning(self) -> int:
        """Number of blocks in the return ring."""
        return int(lib.dsm_cache_returning(self.handle))

    def outbox(self) -> tuple[int, tuple[int, ...]]:
        """Return the outbox's latest batch number and its blocks; an acknowledged batch has no blocks.

        Raises
        ------
        UsageError
            The worker overwrote its cache.
        """
        number = ffi.new("uint64_t *")
        count = lib.dsm_cache_outbox(self.handle, number, self._blocks)
        return number[0], tuple(self._read(count, "the outbox"))

    # -- the manager -----------------------------------------------------------------------------------------

    def counters(self) -> tuple[int, int, int, int]:
        """Return the blocks allocated, blocks freed, bytes allocated and bytes freed by the worker."""
        allocations, frees, allocated, freed, _ = self._counters()
        return allocations, frees, allocated, freed

    @property
    def filled(self) -> int:
        """Number of the last batch from the pool that was pushed onto a stack."""
        return self._counters()[4]

    def take_returns(self) -> dict[int, list[tuple[int, int]]]:
        """Empty the return ring and return the address and size of each block, by node.

        Raises
        ------
        UsageError
            The worker overwrote its cache.
        """
        entries = ffi.new("uint64_t[]", 3 * lib.DSM_RETURN_SLOTS)
        count = lib.dsm_cache_take_returns(self.handle, entries)
        _check(count, "the return ring")
        returns: dict[int, list[tuple[int, int]]] = {}
        for at in range(0, 3 * count, 3):
            node, address, nbytes = entries[at : at + 3]
            returns.setdefault(node, []).append((address, nbytes))
        return returns

    def contents(
        self,
        sent: Mapping[int, Iterable[int]] | None = None,
        received: int = 0,
        classes: Collection[int] | None = None,
    ) -> list[int]:
        """Return the cached blocks without duplicates, so the pool can reclaim them if the worker dies.

        Parameters
        ----------
        sent : mapping of int to iterable of int, optional
            The batches that the pool sent to the worker, by number.  Those up to `filled` may be omitted.
        received : int, default 0
            Number of the last batch that the pool received from the worker.
        classes : collection of int, optional
            Read only the stacks of these size classes.  Batches in flight are included for every class.

        Raises
        ------
        UsageError
            The worker overwrote its cache.
        """
        blocks: dict[int, None] = {}
        for cls in range(self._classes) if classes is None else classes:
            count = lib.dsm_cache_stack(self.handle, cls, self._blocks)
            blocks.update(dict.fromkeys(self._read(count, f"the stack of size class {cls}")))
        number, leaving = self.outbox()
        if number > received:
            blocks.update(dict.fromkeys(leaving))
        filled = self.filled
        for number, addresses in (sent or {}).items():
            if number > filled:
                blocks.update(dict.fromkeys(addresses))
        blocks.pop(0, None)
        return list(blocks)

    def _counters(self) -> list[int]:
        values = ffi.new("uint64_t[5]")
        lib.dsm_cache_counters(self.handle, values)
        return list(values)

    def _read(self, count: int, part: str) -> list[int]:
        _check(count, part)
        return list(ffi.unpack(self._blocks, count)) if count else []


def _check(count: int, part: str) -> None:
    if count == -errno.EBADMSG:
        raise UsageError(f"cannot read the block cache of a worker: {part} was overwritten")
