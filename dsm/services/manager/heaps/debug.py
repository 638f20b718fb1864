"""Records where each block of a heap in debug mode was allocated and freed, and keeps freed blocks in
quarantine.

The memory of a freed block stays in quarantine for a while.  When the block leaves quarantine, a worker
checks whether the program wrote to the block after freeing it, and then allows the pool to use the memory
again.  The manager cannot check the block itself, because its pages may be on another node.
"""

from collections import OrderedDict
from collections.abc import Iterable

from dsm.errors import DSMError, HeapCorruptionError, UsageError
from dsm.manager.events import Event
from dsm.protocol.wire.memory.heaps import MAX_PLACE, DebugBlock

#: Limits of the quarantine.
MAX_BLOCKS = 256
MAX_BYTES = 16 * 1024 * 1024
#: Maximum number of blocks waiting to be checked.  A worker that dies never checks its blocks.
MAX_RETIRING = 1024
#: Maximum number of blocks in one answer.
LISTED = 64


class DebugBlocks:
    """The blocks of one pool, indexed by the address that the program sees.

    Parameters
    ----------
    heap
        Name of the heap, for messages.
    """

    def __init__(self, heap: str) -> None:
        self._heap = heap
        #: Allocated blocks, blocks in quarantine, and blocks that a worker is checking.
        self._live: dict[int, DebugBlock] = {}
        self._freed: OrderedDict[int, DebugBlock] = OrderedDict()
        self._retiring: OrderedDict[int, DebugBlock] = OrderedDict()
        self._bytes = 0
        #: Allocated blocks whose guards are incomplete, because a worker is writing or removing them.
        self._open: set[int] = set()
        #: Called with the address of each block that changes.
        self.on_change: Event[int] = Event()

    def addresses(self) -> list[int]:
        """Return the addresses of all blocks."""
        return [*self._live, *self._freed, *self._retiring]

    def describe(self, address: int) -> tuple[DebugBlock, bool] | None:
        """Return a block, and whether a worker is changing or checking its guards."""
        block = self._live.get(address) or self._freed.get(address) or self._retiring.get(address)
        return None if block is None else (block, address in self._open or address in self._retiring)

    def restore(self, address: int, described: tuple[DebugBlock, bool]) -> None:
        """Add a block that another pool has described."""
        block, is_busy = described
        if not block.freed:
            self._live[address] = block
            if is_busy:
                self._open.add(address)
        elif is_busy:
            self._retiring[address] = block
        else:
            self._freed[address] = block
            self._bytes += block.nbytes

    def __len__(self) -> int:
        return len(self._live) + len(self._freed) + len(self._retiring)

    def allocated(self, address: int, nbytes: int, align: int, place: str) -> None:
        """Add an allocated block.  `listed` includes it once `guarded` has been called for it."""
        self._open.add(address)
        self._live[address] = DebugBlock(address, nbytes, align, _place(place))
        self.on_change(address)

    def guarded(self, address: int) -> None:
        """Record that a worker has written the guards of a block."""
        self._open.discard(address)
        self.on_change(address)

    def find(self, address: int, place: str) -> DebugBlock:
        """Return the block at an address, which the program is about to free at `place`.

        Raises
        ------
        HeapCorruptionError
            The block has already been freed.
        UsageError
            No block begins at this address.
        """
        if address not in self._live:
            raise self._no_block(address, place)
        self._open.add(address)
        self.on_change(address)
        return self._live[address]

    def remove(self, address: int, place: str) -> DebugBlock:
        """Remove an allocated block without putting it into quarantine.

        Raises the same errors as `find`.
        """
        block = self.find(address, place)
        del self._live[address]
        self._open.discard(address)
        return block

    def freed(self, address: int, place: str) -> tuple[list[DebugBlock], list[DebugBlock]]:
        """Put a freed block into quarantine.  Raises the same errors as `find`.

        Returns
        -------
        leaving
            Blocks that leave the quarantine.  The worker must check them.
        forgotten
            Blocks that were never checked.  Their memory can be used again.
        """
        block = self.remove(address, place)
        self._freed[address] = DebugBlock(address, block.nbytes, block.align, block.place, _place(place))
        self._bytes += block.nbytes
        leaving: list[DebugBlock] = []
        while len(leaving) < LISTED and (len(self._freed) > MAX_BLOCKS or self._bytes > MAX_BYTES):
            _, oldest = self._freed.popitem(last=False)
            self._bytes -= oldest.nbytes
            self._retiring[oldest.address] = oldest
            leaving.append(oldest)
        forgotten = []
        while len(self._retiring) > MAX_RETIRING:
            forgotten.append(self._retiring.popitem(last=False)[1])
        for each in (*leaving, *forgotten):
            self.on_change(each.address)
        return leaving, forgotten

    def retire(self, addresses: Iterable[int]) -> list[DebugBlock]:
        """Remove blocks that a worker has checked; return those whose memory can be used again."""
        retired = [block for address in addresses if (block := self._retiring.pop(address, None))]
        for block in retired:
            self.on_change(block.address)
        return retired

    def live(self) -> Iterable[DebugBlock]:
        """Return the blocks that have not been freed."""
        return self._live.values()

    def quarantined(self) -> list[DebugBlock]:
        """Return the freed blocks whose memory cannot be used again yet."""
        return [*self._freed.values(), *self._retiring.values()]

    def listed(self, after: int) -> tuple[tuple[DebugBlock, ...], bool]:
        """Return up to `LISTED` blocks above `after` whose guards are written, and whether more follow."""
        kept = {**self._freed, **self._live}
        addresses = sorted(address for address in kept if address > after and address not in self._open)
        return tuple(kept[address] for address in addresses[:LISTED]), len(addresses) > LISTED

    def _no_block(self, address: int, place: str) -> DSMError:
        earlier = self._freed.get(address) or self._retiring.get(address)
        if earlier is None:
            return UsageError(
                f"{address:#x} is not a block of heap {self._heap!r}. Pass the value that alloc() returned."
            )
        return HeapCorruptionError(
            f"double free: the block of {earlier.nbytes} bytes at {address:#x} of heap {self._heap!r}, "
            f"allocated at {earlier.place}, was freed at {earlier.freed} and again at {_place(place)}. "
            "Free it once."
        )


def _place(place: str) -> str:
    return place[-MAX_PLACE:] or "an unknown line"
