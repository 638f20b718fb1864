"""`HeapStatistics`, which `Heap.statistics` returns.

It contains totals and ratios for all nodes.  Each node keeps the counters of its own pool
(`dsm.protocol.wire.memory.heaps.PoolFigures`).
"""

from dataclasses import dataclass

import msgspec

from dsm.base.public import public
from dsm.protocol.wire.memory import heaps


@public
class PoolStatistics(heaps.PoolFigures, frozen=True):
    __doc__ = heaps.PoolFigures.__doc__

    @property
    def external_fragmentation(self) -> float:
        """Fraction of the free bytes that are outside the largest free piece, from 0 to 1."""
        return 1 - self.largest_free / self.free if self.free else 0.0


@public
@dataclass(frozen=True)
class HeapStatistics:
    """Memory use of a heap on all nodes.

    Attributes
    ----------
    allocated
        Number of bytes that the program requested for live blocks.
    managed
        Total size of all extents and direct blocks, in bytes.
    used, in_use
        Total size of all live blocks in bytes, rounded up to size classes and pages, and the number of these
        blocks.
    cached, spare, free, largest_free, locked
        Totals of the values in `PoolStatistics`, except that `largest_free` is the maximum of all pools.
    peak
        Sum of the pools' peaks.
    direct, direct_bytes
        Number of direct blocks, and their total size in bytes.
    allocations, frees
        How many blocks have ever been allocated and freed, not counting lost nodes.
    refused_frees
        How many blocks were already free when a batch returned them to their pool.  All other double frees
        raise an error.
    lost_frees
        How many blocks were freed after their node was lost.  Freeing them has no effect.
    pools
        The statistics of each node's pool.
    silent
        Nodes that did not answer.  Their pools are not included.
    """

    allocated: int
    managed: int
    used: int
    in_use: int
    cached: int
    spare: int
    free: int
    largest_free: int
    peak: int
    locked: int
    direct: int
    direct_bytes: int
    allocations: int
    frees: int
    refused_frees: int
    lost_frees: int
    pools: tuple[PoolStatistics, ...]
    silent: tuple[int, ...] = ()

    @property
    def internal_fragmentation(self) -> float:
        """Fraction of the used bytes that the program did not request, from 0 to 1."""
        return max(0.0, 1 - self.allocated / self.used) if self.used else 0.0

    @property
    def external_fragmentation(self) -> float:
        """Fraction of the free bytes that are outside the largest free piece, from 0 to 1."""
        return 1 - self.largest_free / self.free if self.free else 0.0


def statistics_of(counted: heaps.HeapCounted) -> HeapStatistics:
    """Add up the counters of all nodes."""
    pools = counted.pools

    def total(name: str) -> int:
        return sum(getattr(pool, name) for pool in pools)

    return HeapStatistics(
        allocated=max(0, total("requested") + counted.block_bytes),
        managed=total("managed") + counted.block_bytes,
        used=total("used") + counted.block_bytes,
        in_use=total("in_use") + counted.blocks,
        cached=total("cached"),
        spare=total("spare"),
        free=total("free"),
        largest_free=max((pool.largest_free for pool in pools), default=0),
        peak=total("peak"),
        locked=total("locked"),
        direct=counted.blocks,
        direct_bytes=counted.block_bytes,
        allocations=total("allocations"),
        frees=total("frees"),
        refused_frees=total("refused"),
        lost_frees=total("lost"),
        pools=tuple(
            msgspec.convert(pool, PoolStatistics, from_attributes=True)
            for pool in pools
            if pool.extents or pool.peak
        ),
        silent=counted.silent,
    )
