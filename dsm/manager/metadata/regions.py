"""The names, numbers and addresses of a cluster's regions, and the heaps to which they belong."""

from collections.abc import Iterator
from typing import Protocol

import msgspec

from dsm.base.limits import (
    MAX_REGIONS,
    MAX_REPLICATED_NODES,
    UNPACKED_REGIONS,
)
from dsm.base.types import (
    HeapOptions,
    HeapRecord,
    RegionInfo,
    RegionOptions,
    RetiredRegion,
)
from dsm.base.units import show_bytes
from dsm.errors import (
    FullError,
    InternalError,
    LimitError,
    TooLargeError,
    UnknownNameError,
)
from dsm.manager.metadata.database import Database, fitting, inserted
from dsm.manager.metadata.options import (
    check_heap,
    check_name,
    check_options,
    check_same,
    check_same_heap,
)
from dsm.protocol.memory.addresses import AddressRange
from dsm.protocol.memory.arenas import OpenArenas

_encode = msgspec.msgpack.Encoder().encode
_decode_options = msgspec.msgpack.Decoder(RegionOptions).decode
_decode_heap = msgspec.msgpack.Decoder(HeapOptions).decode
_decode_members = msgspec.msgpack.Decoder(tuple[int, ...]).decode


class Members(Protocol):
    """What a `RegionTable` must know about the cluster; see `MetadataStore`."""

    def epoch(self) -> int:
        """Return the number of membership changes so far."""

    def next_node(self) -> int:
        """Return the number that the next node will get."""

    def live_companies(self) -> set[int]:
        """Return the companies that are not lost."""


class RegionTable:
    """The regions and heaps in a database, which may have some already."""

    def __init__(self, database: Database, members: Members, addresses: AddressRange) -> None:
        self._database = database
        self._members = members
        self.addresses = addresses
        self._arenas = OpenArenas()
        for table in ("regions", "retired"):
            for address, size in database.execute(f"SELECT address, size FROM {table} WHERE arena = 0"):
                addresses.place(address, size)

    # -- regions -----------------------------------------------------------------------------------------

    def create_region(
        self,
        options: RegionOptions,
        members: tuple[int, ...],
        ready: bool = True,
        address: int = 0,
        may_pack: bool = False,
    ) -> tuple[RegionInfo, bool]:
        """Create a region, or find the existing one with this name.

        Parameters
        ----------
        options
            Options of the region.  Without a name, a region is always created.
        members
            Live nodes, which become the directory nodes of the region.
        ready
            False if the creator has yet to fill the region.  Call `mark_ready` once the region is filled.
            A packed region is also unready if its bin does not have the right contents.
        address
            Where a new region must start; 0 for anywhere.
        may_pack
            Whether the region may go into an arena.

        Returns
        -------
        region : RegionInfo
            The new or existing region.
        created : bool
            True if the region is new.

        Raises
        ------
        UsageError
            An option is invalid, or the region exists with other options.  The message contains every
            difference.
        LimitError
            No addresses are left.
        UnknownNameError
            The region belongs to a heap that does not exist.
        FullError, TooLargeError
            The heap would exceed its `max_bytes`; `TooLargeError` if the region would not fit even into an
            empty heap.
        """
        if options.name is not None:
            check_name("region", options.name)
        with self._database.transaction():
            if options.name is not None and (found := self._regions("name = ?", options.name)):
                existing = found[0]  # accept the region's placement even if its node has died
                check_same(existing.options, check_options(options, (*members, *existing.members)))
                return existing, False
            options = check_options(options, members)
            if not members:
                raise InternalError("a region needs at least one live node")
            if options.replicas and self._members.next_node() > MAX_REPLICATED_NODES:
                raise LimitError(
                    f"cannot use replicas={options.replicas}: {self._members.next_node()} nodes have joined "
                    "this cluster since it was started, and the limit with replicas is "
                    f"{MAX_REPLICATED_NODES}. Use checkpoints instead, or a smaller cluster"
                )
            latest = self._database.number(
                "SELECT ifnull(max(seq), 0) FROM sqlite_sequence WHERE name = 'regions'"
            )
            if latest + 2 > MAX_REGIONS:  # it may also need an arena
                raise LimitError(
                    f"cannot create another region: this cluster has used its {MAX_REGIONS} region numbers. "
                    "Start a new cluster, and reuse arrays or allocate them from a heap"
                )
            if address or not (may_pack and self._has_many_unpacked(options.consistency)):
                return self._insert_region(options, members, ready, address, may_pack=may_pack), True
            arena, address, is_zeroed = self._arenas.allocate(
                options, self._members.epoch(), lambda of_arena: self._insert_region(of_arena, members)
            )
            ready = ready and is_zeroed and options.starts_as_zeros
            return self._insert_region(options, members, ready, address, arena), True

    def _has_many_unpacked(self, consistency: str) -> bool:
        query = "SELECT count(*) FROM regions WHERE arena = 0 AND packable = ?"
        return self._database.number(query, consistency) >= UNPACKED_REGIONS

    def _insert_region(
        self,
        options: RegionOptions,
        members: tuple[int, ...],
        ready: bool = True,
        address: int = 0,
        arena: int = 0,
        may_pack: bool = False,
    ) -> RegionInfo:
        size = RegionInfo(0, options, 0, members).size
        heap = None if options.heap is None else self._room(options.heap, size)
        if not arena:
            address = self.addresses.place(address, size) if address else self.addresses.allocate(size)
        node = options.home if isinstance(options.home, int) else None
        packable = options.consistency if may_pack else None
        row = options.name, _encode(options), address, _encode(members), ready, heap, size, node
        cursor = self._database.execute(
            "INSERT INTO regions (name, options, address, members, ready, heap, size, node, arena, packable) "
            "VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
            (*row, arena, packable),
        )
        return RegionInfo(inserted(cursor), options, address, members, arena)

    def find_region(self, key: str | int) -> RegionInfo:
        """Return a region by name or number; raise `UnknownNameError` if it does not exist."""
        found = self._regions("name = ?" if isinstance(key, str) else "number = ?", fitting(key))
        if not found:
            raise _unknown(key)
        return found[0]

    def has_region(self, number: int, ready: bool = False) -> bool:
        """Return whether a region exists and, with `ready`, has been filled."""
        return bool(
            self._database.number(
                "SELECT count(*) FROM regions WHERE number = ? AND ready >= ?", fitting(number), ready
            )
        )

    def count_packed(self, arena: int, most: int) -> int:
        """Count the regions in an arena, up to `most`."""
        return self._database.number(
            "SELECT count(*) FROM (SELECT 1 FROM regions WHERE arena = ? LIMIT ?)", arena, most
        )

    def mark_ready(self, number: int) -> None:
        """Record that the creator of a region has filled it."""
        cursor = self._database.execute("UPDATE regions SET ready = 1 WHERE number = ?", (fitting(number),))
        if not cursor.rowcount:
            raise _unknown(number)

    def destroy_region(self, key: str | int) -> RegionInfo:
        """Delete a region and return it.  It loses its name, but keeps its addresses until `free_region`."""
        with self._database.transaction() as database:
            region = self.find_region(key)
            database.execute("DELETE FROM regions WHERE number = ?", (region.region,))
            retired = region.region, region.address, region.size, region.arena
            database.execute("INSERT INTO retired VALUES (?, ?, ?, ?)", retired)
        self._arenas.discard(region.region)
        return region

    def retired_regions(self) -> Iterator[RetiredRegion]:
        """Yield the destroyed regions that still have their addresses."""
        return (RetiredRegion(*row) for row in self._database.select("* FROM retired", "1", ()))

    def free_region(self, region: RetiredRegion) -> None:
        """Let new regions use the addresses of a destroyed one."""
        self._database.execute("DELETE FROM retired WHERE number = ?", (region.region,))
        if region.arena:
            self._arenas.free(region.arena, region.address)
        else:
            self.addresses.free(region.address, region.size)

    def awaits_addresses(self, size: int) -> bool:
        """Return whether a region of `size` bytes does not fit, but may once retired regions are freed."""
        return not self.addresses.make_room(size) and any(self.retired_regions())

    def unpacked_regions(self) -> list[RegionInfo]:
        """Return the regions that every node has, in the order of their creation."""
        return self._regions("arena = 0")

    def list_regions(self, named_only: bool = True, after: int = 0) -> Iterator[RegionInfo]:
        """Yield the regions with numbers above `after`, in the order of their creation.

        With `named_only`, yield only regions that a user can open: those that are named and ready.
        """
        condition = "name IS NOT NULL AND ready" if named_only else "1"
        return self._iterate_regions(f"number > ? AND {condition}", fitting(after))

    # -- heaps -------------------------------------------------------------------------------------------

    def open_heap(self, options: HeapOptions, given: tuple[str, ...]) -> tuple[HeapRecord, bool]:
        """Create a heap, or find the existing one with this name; return it, and whether it is new.

        Parameters
        ----------
        options
            Options of the heap.
        given
            Names of the options that an existing heap must match.

        Raises
        ------
        UsageError
            An option is invalid, or the heap exists with other options.  The message contains every
            difference.
        """
        check_heap(options)
        with self._database.transaction() as database:
            if found := self._heaps("name = ?", options.name):
                check_same_heap(found[0].options, options, given)
                return found[0], False
            cursor = database.execute(
                "INSERT INTO heaps (name, options) VALUES (?, ?)", (options.name, _encode(options))
            )
            return HeapRecord(inserted(cursor), options), True

    def find_heap(self, key: str | int) -> HeapRecord:
        """Return a heap by name or number; raise `UnknownNameError` if it does not exist."""
        found = self._heaps("name = ?" if isinstance(key, str) else "number = ?", fitting(key))
        if not found:
            raise UnknownNameError(
                f"no heap with the name or number {key!r}: it never existed, or was destroyed. Create one "
                "with node.heap()."
            )
        return found[0]

    def list_heaps(self) -> list[HeapRecord]:
        """Return the heaps in the order of their creation."""
        return self._heaps("1")

    def destroy_heap(self, number: int) -> list[RegionInfo]:
        """Delete a heap and return its regions, which the caller must destroy.  The name can be reused."""
        with self._database.transaction() as database:
            self.find_heap(number)
            regions = self._regions("heap = ?", number)
            database.execute("DELETE FROM heaps WHERE number = ?", (number,))
        return regions

    def _room(self, name: str, size: int) -> int:
        """Check that a heap may grow by `size` bytes, and return the heap's number."""
        heap = self.find_heap(name)
        most = heap.options.max_bytes
        if most and size > most:
            raise TooLargeError(
                f"cannot add {size} bytes to heap {name!r}: its max_bytes is {most} ({show_bytes(most)}). "
                "Allocate less, or create a heap with a larger max_bytes."
            )
        if most:
            live = {None, *self._members.live_companies()}
            rows = self._database.execute(
                "SELECT node, sum(size) FROM regions WHERE heap = ? GROUP BY node", (heap.number,)
            )
            used = sum(total for node, total in rows if node in live)  # lost regions do not count
            if used + size > most:
                raise FullError(
                    f"cannot add {size} bytes to heap {name!r}: it already uses {used} bytes, and max_bytes "
                    f"is {most} ({show_bytes(most)}). Free blocks, or create a heap with a larger max_bytes."
                )
        return heap.number

    # -- rows --------------------------------------------------------------------------------------------

    def _regions(self, condition: str, *values: str | int) -> list[RegionInfo]:
        return list(self._iterate_regions(condition, *values))

    def _iterate_regions(self, condition: str, *values: str | int) -> Iterator[RegionInfo]:
        rows = self._database.select(
            "number, options, address, members, arena FROM regions", condition, values
        )
        for number, options, address, members, arena in rows:
            yield RegionInfo(number, _decode_options(options), address, _decode_members(members), arena)

    def _heaps(self, condition: str, *values: str | int) -> list[HeapRecord]:
        rows = self._database.select("number, options FROM heaps", condition, values)
        return [HeapRecord(number, _decode_heap(options)) for number, options in rows]


def _unknown(key: str | int) -> UnknownNameError:
    if isinstance(key, str):
        return UnknownNameError(
            f"no region named {key!r}; node.arrays() lists the existing ones, and node.array({key!r}, shape, "
            "dtype) creates it"
        )
    return UnknownNameError(f"no region has the number {key}: it was destroyed. Create it again.")
