"""Allocates addresses to regions from the cluster's range.

Each region starts at a multiple of `ADDRESS_ALIGNMENT`.  A gap of that size stays free before each region and
at the end of the range, so an access past the end of an array traps instead of reaching the next array.

A region gets the lowest hole that fits, which keeps the top of the range free for large ones.  The latest
freed addresses wait in a quarantine, so that a dangling raw pointer usually traps too.
"""

from bisect import bisect_left
from collections import deque

from dsm.base.limits import ADDRESS_ALIGNMENT, ADDRESS_HIGH, ADDRESS_LOW
from dsm.errors import InternalError, LimitError, UsageError

#: Free bytes before each region and after the last one.
GUARD_BYTES = ADDRESS_ALIGNMENT
#: The quarantine holds at most this many regions, and this part of the range.
QUARANTINED_REGIONS, _QUARANTINED_PART = 1024, 64


def largest_region(low: int, high: int) -> int:
    """Return the size in bytes of the largest region that fits into an unused range of addresses."""
    return max(0, high - low - 2 * GUARD_BYTES)


class AddressRange:
    """A range of addresses and its unallocated parts.

    Parameters
    ----------
    low, high
        First address, and the address after the last one; multiples of `ADDRESS_ALIGNMENT`.

    Raises
    ------
    UsageError
        The bounds are not aligned, or not in order.
    """

    def __init__(self, low: int = ADDRESS_LOW, high: int = ADDRESS_HIGH) -> None:
        if low % ADDRESS_ALIGNMENT or high % ADDRESS_ALIGNMENT or not 0 < low < high < 1 << 63:
            raise UsageError(
                f"invalid address range DSM_ADDRESS_LOW={low:#x} and DSM_ADDRESS_HIGH={high:#x}: both must "
                f"be multiples of {ADDRESS_ALIGNMENT:#x}, and the first must be less than the second. "
                f"The default is {ADDRESS_LOW:#x} to {ADDRESS_HIGH:#x}"
            )
        self.low = self._first_low = low
        self.high = high
        #: Free ranges (start, end) in ascending order, of which no two are adjacent.
        self._holes = [(low, high - GUARD_BYTES)]
        #: Free ranges that are used only if nothing else fits, oldest first, and their total size.
        self._quarantine: deque[tuple[int, int]] = deque()
        self._quarantined_bytes = 0

    def make_room(self, size: int) -> bool:
        """End as much of the quarantine as a region of `size` bytes needs; return whether it fits."""
        while self._first_fit(size) is None:
            if not self._quarantine:
                return False
            self._end_oldest_quarantine()
        return True

    @property
    def largest(self) -> int:
        """Size in bytes of the largest region that fits outside the quarantine."""
        return max([0, *(end - start - GUARD_BYTES for start, end in self._holes)])

    def allocate(self, size: int) -> int:
        """Allocate `size` bytes to a region and return their address.

        Raises
        ------
        LimitError
            No free range is long enough; nothing was allocated.
        """
        if size < 1:
            raise InternalError(f"cannot allocate {size} bytes of addresses")
        self.make_room(size)
        address = self._first_fit(size)
        if address is None:
            raise LimitError(
                f"cannot allocate {size} bytes of addresses: only {self.largest} are left in one piece in "
                f"the range {self.low:#x} to {self.high:#x}. Destroy arrays and delete their views in all "
                "workers, or set DSM_ADDRESS_LOW and DSM_ADDRESS_HIGH to a wider range on every node"
            )
        return self.place(address, size)

    def place(self, address: int, size: int) -> int:
        """Allocate `size` bytes at a given address, and return it.  The range grows downwards if necessary.

        Raises
        ------
        LimitError
            The addresses are in use, or lie beyond the range's end.
        """
        start, end = _extent(address, size)
        is_valid = start > 0 and not address % ADDRESS_ALIGNMENT
        if is_valid and start < self.low:
            self._add_hole(start, self.low)
            self.low = start
        index = bisect_left(self._holes, (start + 1,)) - 1
        if not is_valid or index < 0 or self._holes[index][1] < end:
            raise LimitError(
                f"cannot restore a heap at {address:#x}: these addresses are in use, or outside the range "
                f"{self.low:#x} to {self.high:#x}. Restart the nodes, with the address range of the job "
                "that saved the checkpoint"
            )
        low, high = self._holes[index]
        self._holes[index : index + 1] = [rest for rest in ((low, start), (end, high)) if rest[0] < rest[1]]
        return address

    def free(self, address: int, size: int) -> None:
        """Free the addresses of a region that no process can reach."""
        start, end = _extent(address, size)
        self._quarantine.append((start, end))
        self._quarantined_bytes += end - start
        most_bytes = (self.high - self.low) // _QUARANTINED_PART
        while len(self._quarantine) > QUARANTINED_REGIONS or self._quarantined_bytes > most_bytes:
            self._end_oldest_quarantine()

    def _first_fit(self, size: int) -> int | None:
        """Avoid the part that `place` has added, where a program may have views of an earlier cluster."""
        for low in self._first_low, self.low:
            for start, end in self._holes:
                if (address := max(start, low) + GUARD_BYTES) + size <= end:
                    return address
        return None

    def _end_oldest_quarantine(self) -> None:
        start, end = self._quarantine.popleft()
        self._quarantined_bytes -= end - start
        self._add_hole(start, end)

    def _add_hole(self, start: int, end: int) -> None:
        holes = self._holes
        index = bisect_left(holes, (start,))
        if index < len(holes) and holes[index][0] == end:
            end = holes.pop(index)[1]
        if index and holes[index - 1][1] == start:
            index -= 1
            start = holes.pop(index)[0]
        holes.insert(index, (start, end))


def _extent(address: int, size: int) -> tuple[int, int]:
    """Return the start and end of the addresses that a region occupies, including the gap before it."""
    return address - GUARD_BYTES, address + -(-size // ADDRESS_ALIGNMENT) * ADDRESS_ALIGNMENT
