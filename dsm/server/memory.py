"""Manages the region from which a server leases memory, and zeroes the memory of ended leases.

The kernel copies data between sockets and the region, so the region's pages stay pinned for writing while the
server is running.  Pages are as large as possible, because pinning takes time for each page.  The system
allocates memory only for pages that have been written to.
"""

from __future__ import annotations

import ctypes
import errno
import os
from typing import TYPE_CHECKING, Any, Final

import numpy as np

from dsm.base.limits import LEASE_CLEAN_BYTES, MAX_PAGE_BYTES, OS_PAGE_BYTES
from dsm.base.types import RegionOptions
from dsm.errors import InternalError
from dsm.server.leases import ServerLeases
from dsm.system.libc import libc
from dsm.system.processes import proc

if TYPE_CHECKING:
    from dsm.worker.node import Node

#: If more bytes than this were written to a lease, its memory is returned to the system, which zeroes it on
#: the next access.
_RETURN_BYTES: Final = 64 * 1024 * 1024
#: The minimum cost of zeroing a lease, expressed as the number of bytes that could be zeroed in the same
#: time.
_LEAST_BYTES: Final = 16 * 1024

_MADV_REMOVE = 9


class ServerMemory:
    """A region that system calls can write to.

    Parameters
    ----------
    node
        The node of this process.
    nbytes
        Size in bytes.
    """

    def __init__(self, node: Node, nbytes: int) -> None:
        self.nbytes = nbytes
        self._node = node
        options = RegionOptions(nbytes, page_size=MAX_PAGE_BYTES, home=node.node_id, use="extent")
        self._region = node._regions.create(options)[0]
        try:
            self._pin = node.pin(self._region, write=True)
            self._pin.__enter__()
        except BaseException:
            node.destroy(self._region)
            raise
        self.address = self._region.address
        array: Any = np.asarray(self._region)
        self.view = memoryview(array)
        #: False for a spill file, where a store into a returned page would raise SIGBUS on a full disk.
        self._can_return = any(
            low <= self.address < high and name.startswith("/memfd:") for low, high, name in proc.mappings()
        )

    @property
    def lost(self) -> bool:
        """Whether the memory is lost because the node has ended."""
        return self._node.lost or self._node.closed

    def zero(self, offset: int, nbytes: int, return_pages: bool) -> None:
        """Zero a range; with `return_pages`, return whole pages to the system instead of writing them."""
        address = self.address + offset
        first = -(-address // OS_PAGE_BYTES) * OS_PAGE_BYTES
        last = (address + nbytes) // OS_PAGE_BYTES * OS_PAGE_BYTES
        if not (return_pages and self._can_return) or first >= last:
            ctypes.memset(address, 0, nbytes)
            return
        ctypes.memset(address, 0, first - address)
        ctypes.memset(last, 0, address + nbytes - last)
        if libc.madvise(first, last - first, _MADV_REMOVE):
            if ctypes.get_errno() != errno.ENOSYS:  # gVisor cannot return pages
                raise InternalError(f"madvise of leased memory failed: {os.strerror(ctypes.get_errno())}")
            ctypes.memset(first, 0, last - first)

    def close(self) -> None:
        """Destroy the region."""
        self.view.release()
        if self.lost:
            return
        self._pin.__exit__(None, None, None)
        self._node.destroy(self._region)


class Cleaner:
    """Zeroes the memory of ended leases, a limited amount in each round of the loop."""

    def __init__(self, leases: ServerLeases, memory: ServerMemory) -> None:
        self._leases = leases
        self._memory = memory
        #: Offset up to which the first ended lease has been zeroed.
        self._position = 0

    def clean(self) -> bool:
        """Zero up to `LEASE_CLEAN_BYTES`; return whether any memory has become free."""
        budget = LEASE_CLEAN_BYTES
        leases, memory = self._leases, self._memory
        freed = False
        while budget > 0 and (allocation := leases.next_to_clean()) is not None:
            low = max(allocation.low, self._position)
            part = min(max(0, allocation.high - low), budget)
            if part:
                return_pages = allocation.high - allocation.low > _RETURN_BYTES
                memory.zero(allocation.address - memory.address + low, part, return_pages)
            budget -= max(part, _LEAST_BYTES)
            if low + part >= allocation.high:
                self._position = 0
                leases.cleaned(allocation)
                freed = True
            else:
                self._position = low + part
        return freed
