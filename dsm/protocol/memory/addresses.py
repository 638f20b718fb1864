"""Allocates addresses to regions from the cluster's range.

Regions follow one another, each starting at a multiple of `ADDRESS_ALIGNMENT`.  A gap of that size stays free
before the first region, between any two regions, and after the last one, so an access past the end of an
array traps instead of reaching the next array.  Addresses are never reused: a worker that still holds an
array of a destroyed region must get an error there, not another region's data.
"""

from __future__ import annotations

from dsm.base.limits import ADDRESS_ALIGNMENT, ADDRESS_HIGH, ADDRESS_LOW
from dsm.errors import InternalError, LimitError, UsageError

#: Free bytes before each region and after the last one.
GUARD_BYTES = ADDRESS_ALIGNMENT


def largest_region(low: int, high: int) -> int:
    """Return the size in bytes of the largest region that fits into an unused range of addresses."""
    return max(0, high - low - 2 * GUARD_BYTES)


class AddressRange:
    """A range of addresses that is allocated to regions from the low end upwards.

    Parameters
    ----------
    low, high
        First address, and the address after the last one; multiples of `ADDRESS_ALIGNMENT`.
    used
        Addresses below this one are already allocated (default: none).

    Raises
    ------
    UsageError
        The bounds are not aligned, or not in order.
    """

    def __init__(self, low: int = ADDRESS_LOW, high: int = ADDRESS_HIGH, used: int | None = None) -> None:
        if low % ADDRESS_ALIGNMENT or high % ADDRESS_ALIGNMENT or not 0 < low < high < 1 << 63:
            raise UsageError(
                f"invalid address range DSM_ADDRESS_LOW={low:#x} and DSM_ADDRESS_HIGH={high:#x}: both must "
                f"be multiples of {ADDRESS_ALIGNMENT:#x}, and the first must be less than the second. "
                f"The default is {ADDRESS_LOW:#x} to {ADDRESS_HIGH:#x}"
            )
        self.low = low
        self.high = high
        #: End of the last region, rounded up; `low` if there are no regions.
        self.used = low if used is None else used

    @property
    def largest(self) -> int:
        """Size in bytes of the largest region that still fits."""
        return largest_region(self.used, self.high)

    def allocate(self, size: int) -> int:
        """Allocate `size` bytes to a region and return their address.

        Raises
        ------
        LimitError
            The rest of the range is too small; nothing was allocated.
        """
        if size < 1:
            raise InternalError(f"cannot allocate {size} bytes of addresses")
        if size > self.largest:
            raise LimitError(
                f"cannot allocate {size} bytes of addresses: only {self.largest} are left in the range "
                f"{self.low:#x} to {self.high:#x}, and addresses of destroyed regions are not reused. Start "
                "a new cluster, or set DSM_ADDRESS_LOW and DSM_ADDRESS_HIGH to a wider range on every node"
            )
        address = self.used + GUARD_BYTES
        self.used = address + -(-size // ADDRESS_ALIGNMENT) * ADDRESS_ALIGNMENT
        return address

    def place(self, address: int, size: int) -> int:
        """Allocate `size` bytes at a given address, and return it.  The range grows downwards if necessary.

        Raises
        ------
        LimitError
            The bytes are neither below nor above all earlier allocations, or lie beyond the range's end.
        """
        end = address + -(-size // ADDRESS_ALIGNMENT) * ADDRESS_ALIGNMENT
        is_below, is_above = address > GUARD_BYTES and end <= self.low, self.used < address < end < self.high
        if address % ADDRESS_ALIGNMENT or not (is_below or is_above):
            raise LimitError(
                f"cannot restore a heap at {address:#x}: this cluster has used {self.low:#x} to "
                f"{self.used:#x}, and its addresses end at {self.high:#x}. Restart the nodes with "
                "DSM_CHECKPOINT set, and with the address range of the job that saved the checkpoint"
            )
        self.low, self.used = min(self.low, address - GUARD_BYTES), max(self.used, end)
        return address
