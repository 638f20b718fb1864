"""Packs small regions into arenas, so that they share descriptors and memory maps.

An *arena* is a region that is divided into equal *bins* of whole pages.  A *packed* region has a name, a
number and one bin, but the coherence protocol sees only its arena.  An arena is always sequentially
consistent, so no stale copy or late diff of a bin's earlier contents can exist.
"""

from collections.abc import Callable

import msgspec

from dsm.base.limits import MAX_ARENA_BYTES, MAX_PACKED_BYTES, MIN_ARENA_BYTES
from dsm.base.types import RegionInfo, RegionOptions


def is_packable(options: RegionOptions) -> bool:
    """Return whether a region is small, and an arena can keep all the promises of its options."""
    # In an arena, a released write stays with its writer.  Other programs may expect it to survive that node.
    may_stay_with_writer = bool(options.replicas) or (
        not options.keeps_homes and options.home == "first-touch"
    )
    return (
        options.use == "array"
        and options.nbytes <= MAX_PACKED_BYTES
        and options.consistency != "bounded"
        and (options.consistency != "release" or may_stay_with_writer)
        and options.home not in ("block", "cyclic")
        and options.writer is None
        and options.source is None
    )


def bin_bytes(options: RegionOptions) -> int:
    """Return the size of a packed region's bin.  The address just after the region is still in the bin."""
    return max(options.page_size, 1 << options.nbytes.bit_length())


class _Arena(msgspec.Struct):
    region: RegionInfo
    kind: object
    #: Bins from this offset on have never been used.
    untouched: int = 0
    #: Addresses of the other free bins.
    freed: list[int] = []


class OpenArenas:
    """The arenas that accept new regions."""

    def __init__(self) -> None:
        self._arenas: dict[int, _Arena] = {}
        self._epoch = 0

    def allocate(
        self, options: RegionOptions, epoch: int, create: Callable[[RegionOptions], RegionInfo]
    ) -> tuple[int, int, bool]:
        """Find a bin for a region, calling `create` if a new arena is needed.

        Arenas from before the membership's current `epoch` are not used, because they may have lost pages.

        Returns
        -------
        arena, address : int
            Where the bin is.
        is_zeroed : bool
            False if the bin still has the contents of an earlier region.
        """
        if epoch != self._epoch:
            self._epoch = epoch
            self._arenas.clear()
        size = bin_bytes(options)
        kind = size, options.page_size, options.home, options.replicas
        suitable = [arena for arena in self._arenas.values() if arena.kind == kind]
        for arena in suitable:
            if arena.freed:
                return arena.region.region, arena.freed.pop(), False
        if not suitable or suitable[-1].untouched == suitable[-1].region.size:
            nbytes = min(MIN_ARENA_BYTES << len(suitable), MAX_ARENA_BYTES)
            region = create(
                RegionOptions(
                    nbytes, None, options.page_size, home=options.home, use="arena", replicas=options.replicas
                )
            )
            suitable.append(self._arenas.setdefault(region.region, _Arena(region, kind)))
        arena = suitable[-1]
        address = arena.region.address + arena.untouched
        arena.untouched += size
        return arena.region.region, address, True

    def free(self, arena: int, address: int) -> None:
        """Free a bin that no process can reach."""
        if arena in self._arenas:
            self._arenas[arena].freed.append(address)

    def discard(self, region: int) -> None:
        """Stop using a destroyed region, if it is an arena."""
        self._arenas.pop(region, None)
