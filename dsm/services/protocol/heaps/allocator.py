"""Allocates blocks of any size from free runs of memory.

The allocator keeps track of which parts of several *extents* are allocated.  It works only with addresses and
never touches the memory.  Its tables grow with the number of blocks, not with the size of the extents.

A *run* is a maximal piece of free memory within an extent.  Runs are sorted by length into *bins*, eight for
each power of two.  An allocation takes the longest run from the first bin that has a sufficiently long run,
so it fails only if no run is long enough.

An aligned block can begin only at a multiple of its alignment.  So each alignment in use has its own set of
bins, which sorts the runs by their usable length, counted from the first such multiple.

When a run is cut or merged, its entry in a bin becomes stale and stays there until a search encounters it.
For n blocks, `allocate`, `free` and `grow` take O(log n) amortized steps per alignment in use.
"""

from bisect import bisect_right, insort
from heapq import heappop, heappush
from itertools import pairwise
from typing import Final

from dsm.errors import InternalError, UsageError

#: Addresses and sizes of blocks are multiples of this.
MIN_BLOCK_BYTES: Final = 32
#: A set of bins has at most twice as many entries as there are runs, plus this number.
_STALE: Final = 64


def block_bytes(nbytes: int) -> int:
    """Round a requested size up to the size of its block, a positive multiple of `MIN_BLOCK_BYTES`."""
    return (nbytes + MIN_BLOCK_BYTES - 1) & -MIN_BLOCK_BYTES or MIN_BLOCK_BYTES


def _bin_of(length: int) -> int:
    """Return the bin for a length, based on the position of its highest set bit and the next three bits."""
    order = length.bit_length() - 4
    return (order << 3) + (length >> order)


class _Bins:
    """All free runs, sorted by their usable length, counted from the first multiple of `align`.

    Parameters
    ----------
    free
        Maps the start of each run to its end.  The allocator keeps this table up to date.
    align
        A power of two.
    """

    __slots__ = ("_bins", "_entries", "_filled", "_free", "_mask")

    def __init__(self, free: dict[int, int], align: int) -> None:
        self._free = free
        self._mask = align - 1
        self._rebuild()

    def _rebuild(self) -> None:
        """Add every run again, and drop all stale entries."""
        #: Heap of (-length, start) by bin.
        self._bins: dict[int, list[tuple[int, int]]] = {}
        #: Bit k is set if bin k has entries.
        self._filled = 0
        self._entries = 0
        for start, end in self._free.items():
            self.add(start, end)

    def _length(self, start: int) -> int:
        """Return a run's length from its first aligned address; 0 or less if it has no such address."""
        return self._free.get(start, 0) - start - (-start & self._mask)

    def add(self, start: int, end: int) -> None:
        """Add a new run."""
        length = end - start - (-start & self._mask)
        if length <= 0:
            return
        order = length.bit_length() - 4  # `_bin_of`, inlined
        number = (order << 3) + (length >> order)
        entries = self._bins.get(number)
        if entries is None:
            entries = self._bins[number] = []
        heappush(entries, (-length, start))
        self._filled |= 1 << number
        self._entries += 1
        if self._entries > 2 * len(self._free) + _STALE:
            self._rebuild()

    def find(self, nbytes: int) -> int | None:
        """Return the start of a run with room for an aligned block of `nbytes`, or None."""
        number = _bin_of(nbytes)
        while above := self._filled >> number:
            number += (above & -above).bit_length() - 1
            longest = self._longest_in(number)
            if longest is not None and -longest[0] >= nbytes:
                return longest[1]
            number += 1
        return None

    @property
    def longest(self) -> int:
        """Length of the longest run; 0 if there is none."""
        while self._filled:
            longest = self._longest_in(self._filled.bit_length() - 1)
            if longest is not None:
                return -longest[0]
        return 0

    def _longest_in(self, number: int) -> tuple[int, int] | None:
        """Return the first entry of a bin that is not stale, and drop the entries before it."""
        entries, free, mask = self._bins[number], self._free, self._mask
        while entries:
            longest = entries[0]
            start = longest[1]
            if free.get(start, 0) - start - (-start & mask) == -longest[0]:
                return longest
            heappop(entries)
            self._entries -= 1
        self._filled ^= 1 << number
        return None

    def check(self) -> None:
        """Raise `InternalError` if a run is missing, or a bin with entries is marked as empty."""
        if self._entries != sum(map(len, self._bins.values())):
            raise InternalError(f"allocator: the bins do not contain the expected {self._entries} entries")
        for number, entries in self._bins.items():
            if bool(entries) != bool(self._filled >> number & 1):
                raise InternalError(f"allocator: bin {number} is wrongly marked as empty or as non-empty")
        for start in self._free:
            length = self._length(start)
            if length > 0 and (-length, start) not in self._bins.get(_bin_of(length), ()):
                raise InternalError(f"allocator: the free run at {start:#x} is not in its bin")


class Allocator:
    """Allocates blocks in extents of memory.  It starts without extents."""

    __slots__ = ("_bins", "_empty", "_ends", "_extents", "_free", "_starts", "_used", "free_bytes")

    def __init__(self) -> None:
        #: Start of each extent -> its end, and a sorted list of the starts.
        self._extents: dict[int, int] = {}
        self._starts: list[int] = []
        #: Extents without blocks, each of which is a single free run.
        self._empty: dict[int, None] = {}
        #: Start of each free run -> its end, and the reverse mapping.
        self._free: dict[int, int] = {}
        self._ends: dict[int, int] = {}
        #: Start of each block -> its end.
        self._used: dict[int, int] = {}
        #: Alignment -> its set of bins.
        self._bins = {MIN_BLOCK_BYTES: _Bins(self._free, MIN_BLOCK_BYTES)}
        #: Total size of the free runs in bytes.
        self.free_bytes = 0

    def __len__(self) -> int:
        """Number of blocks."""
        return len(self._used)

    def __contains__(self, address: int) -> bool:
        """Whether a block starts at an address."""
        return address in self._used

    # -- extents -----------------------------------------------------------------------------------------

    def add_extent(self, address: int, nbytes: int) -> None:
        """Add memory for blocks.

        Raises
        ------
        UsageError
            The extent overlaps another one, or its address or size is not a positive multiple of
            `MIN_BLOCK_BYTES`.
        """
        if address <= 0 or nbytes <= 0 or (address | nbytes) % MIN_BLOCK_BYTES:
            raise UsageError(
                f"cannot add an extent of {nbytes} bytes at {address:#x}: address and size must be positive "
                f"multiples of {MIN_BLOCK_BYTES}"
            )
        end = address + nbytes
        index = bisect_right(self._starts, address)
        if (index and self._extents[self._starts[index - 1]] > address) or (
            index < len(self._starts) and self._starts[index] < end
        ):
            raise UsageError(f"cannot add an extent of {nbytes} bytes at {address:#x}: it overlaps another")
        insort(self._starts, address)
        self._extents[address] = end
        self.free_bytes += nbytes
        self._add_run(address, end)

    def remove_extent(self, address: int) -> int:
        """Remove an empty extent and return its size in bytes.

        Raises
        ------
        UsageError
            No extent starts there, or it has blocks.
        """
        end = self._extents.get(address)
        if end is None:
            raise UsageError(f"cannot remove the extent at {address:#x}: no extent starts there")
        if address not in self._empty:
            raise UsageError(f"cannot remove the extent at {address:#x}: it is in use. Free its blocks first")
        self._remove_run(address)
        self._starts.remove(address)
        del self._extents[address]
        self.free_bytes -= end - address
        return end - address

    def empty_extents(self) -> list[int]:
        """Return the addresses of empty extents."""
        return list(self._empty)

    def extent_of(self, address: int) -> int | None:
        """Return the start of the extent that contains an address."""
        index = bisect_right(self._starts, address)
        if not index or address >= self._extents[self._starts[index - 1]]:
            return None
        return self._starts[index - 1]

    # -- blocks ------------------------------------------------------------------------------------------

    def allocate(self, nbytes: int, align: int = MIN_BLOCK_BYTES) -> int | None:
        """Return the address of a new block, or None if no free run is long enough.

        Parameters
        ----------
        nbytes
            Size in bytes; 0 is treated as 1.
        align
            A power of two; the address is a multiple of it.
        """
        align = max(align, MIN_BLOCK_BYTES)
        bins = self._bins.get(align)
        if bins is None:
            bins = self._bins[align] = _Bins(self._free, align)
        size = block_bytes(nbytes)
        start = bins.find(size)
        if start is None:
            return None
        address = start + (-start & (align - 1))
        self._cut(start, address, size)
        return address

    def place(self, address: int, size: int) -> None:
        """Allocate a block at a given address, which must be above all other blocks of its extent."""
        end = self._extents[self.extent_of(address) or 0]
        self._cut(self._ends[end], address, size)

    def _cut(self, start: int, address: int, size: int) -> None:
        """Make a block of `size` bytes at `address` from the free run at `start`."""
        end = self._remove_run(start)
        if start < address:
            self._add_run(start, address)
        if address + size < end:
            self._add_run(address + size, end)
        self._used[address] = address + size
        self.free_bytes -= size

    def free(self, address: int) -> int:
        """Free a block and return its size in bytes.

        Raises
        ------
        UsageError
            No block starts there.
        """
        size = self.size_of(address)
        start, end = address, self._used.pop(address)
        self.free_bytes += size
        # Don't merge runs across neighbouring extents, so that each extent can still be removed.
        if start in self._ends and start not in self._extents:
            start = self._ends[start]
            self._remove_run(start)
        if end in self._free and end not in self._extents:
            end = self._remove_run(end)
        self._add_run(start, end)
        return size

    def grow(self, address: int, nbytes: int) -> bool:
        """Make a block at least `nbytes` long without moving it; False if the memory after it is not free.

        Raises
        ------
        UsageError
            No block starts there.
        """
        end = address + self.size_of(address)
        wanted = address + block_bytes(nbytes)
        if wanted <= end:
            return True
        if self._free.get(end, 0) < wanted or end in self._extents:
            return False
        after = self._remove_run(end)
        if wanted < after:
            self._add_run(wanted, after)
        self._used[address] = wanted
        self.free_bytes -= wanted - end
        return True

    def size_of(self, address: int) -> int:
        """Return the size of a block in bytes.

        Raises
        ------
        UsageError
            No block starts there.
        """
        end = self._used.get(address)
        if end is None:
            raise UsageError(f"no block starts at {address:#x}: {self.explain(address)}")
        return end - address

    def explain(self, address: int) -> str:
        """Describe what is at an address, for error messages."""
        if self.extent_of(address) is None:
            return "it is outside the extents"
        if address in self._used:
            return f"a block of {self._used[address] - address} bytes starts there"
        if any(start <= address < end for start, end in self._free.items()):
            return "its memory is free (freed twice?)"
        return "it is inside a block, not at its start"

    @property
    def extents(self) -> int:
        """Number of extents."""
        return len(self._extents)

    @property
    def largest_free(self) -> int:
        """Size in bytes of the largest block that can currently be allocated."""
        return self._bins[MIN_BLOCK_BYTES].longest

    def blocks(self) -> dict[int, int]:
        """Return the size of each block in bytes, by address."""
        return {start: end - start for start, end in self._used.items()}

    # -- free runs ---------------------------------------------------------------------------------------

    def _add_run(self, start: int, end: int) -> None:
        self._free[start] = end
        self._ends[end] = start
        if self._extents.get(start) == end:
            self._empty[start] = None
        for bins in self._bins.values():
            bins.add(start, end)

    def _remove_run(self, start: int) -> int:
        """Remove a free run and return its end."""
        end = self._free.pop(start)
        del self._ends[end]
        self._empty.pop(start, None)
        return end

    # -- invariants --------------------------------------------------------------------------------------

    def check(self) -> None:
        """Verify every invariant.

        Raises
        ------
        InternalError
            An invariant does not hold.  The message describes the first such violation.
        """
        if self._starts != sorted(self._extents):
            raise InternalError("allocator: the list of extents is not in order or is incomplete")
        pieces = sorted([*self._used.items(), *self._free.items()])
        for (_, end), (start, _) in pairwise(pieces):
            if start < end:
                raise InternalError(f"allocator: two blocks or runs overlap at {start:#x}")
        if sum(self._check_extent(start, end) for start, end in self._extents.items()) != len(pieces):
            raise InternalError("allocator: a block or run is outside the extents")
        if self._ends != {end: start for start, end in self._free.items()}:
            raise InternalError("allocator: the two tables of free runs differ")
        free_bytes = sum(end - start for start, end in self._free.items())
        if free_bytes != self.free_bytes:
            raise InternalError(
                f"allocator: {free_bytes} bytes are free, but free_bytes is {self.free_bytes}"
            )
        for bins in self._bins.values():
            bins.check()

    def _check_extent(self, start: int, end: int) -> int:
        """Return the number of blocks and runs in an extent, after checking that they leave no gaps."""
        if (start in self._empty) != (self._free.get(start) == end):
            raise InternalError(
                f"allocator: the extent at {start:#x} is wrongly listed as empty or as in use"
            )
        place, count, after_run = start, 0, False
        while place < end:
            if after_run and place in self._free:
                raise InternalError(f"allocator: the free run at {place:#x} was not merged")
            after_run = place in self._free
            following = self._free.get(place) or self._used.get(place)
            if following is None:
                raise InternalError(f"allocator: the memory at {place:#x} is neither free nor allocated")
            if following % MIN_BLOCK_BYTES or following > end:
                raise InternalError(f"allocator: the block or run at {place:#x} ends at {following:#x}")
            place, count = following, count + 1
        return count
