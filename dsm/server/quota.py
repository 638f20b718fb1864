"""A limit on the total size of buffers.  If too few bytes are free, clients wait in order of arrival.

This module only counts bytes.  It does not allocate buffers or know about connections.
"""

from collections.abc import Hashable


class BufferQuota[H: Hashable]:
    """Bytes that holders reserve and release.  Each holder has at most one reservation.

    Parameters
    ----------
    nbytes
        Total number of bytes.  No reservation may be larger.

    Attributes
    ----------
    free
        Bytes that are not reserved.
    held, waiting
        Reserved bytes by holder, and requested bytes by waiter in order of arrival.
    """

    def __init__(self, nbytes: int) -> None:
        self.free = nbytes
        self.held: dict[H, int] = {}
        self.waiting: dict[H, int] = {}

    def reserve(self, holder: H, nbytes: int) -> bool:
        """Reserve bytes; return False if the holder must wait for a later `release` to grant them."""
        self.waiting[holder] = nbytes
        return holder in self._grant()

    def release(self, holder: H) -> list[H]:
        """End a holder's reservation or its wait; return the waiters that have now received their bytes."""
        self.waiting.pop(holder, None)
        self.free += self.held.pop(holder, 0)
        return self._grant()

    def _grant(self) -> list[H]:
        granted = []
        for holder, nbytes in self.waiting.items():
            if nbytes > self.free:
                break
            self.free -= nbytes
            self.held[holder] = nbytes
            granted.append(holder)
        for holder in granted:
            del self.waiting[holder]
        return granted
