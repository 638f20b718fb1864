"""A metadata store that uses an in-memory SQLite database in the coordinator's process.

The metadata is lost when the coordinator exits, unless the subclass `EtcdStore` also writes it to etcd.  A
store only records decisions; the coordinator announces them to the nodes once they are durable.

Every method is atomic: it either succeeds completely, or raises an error and changes nothing.  The numbers of
nodes, regions and heaps are never reused.
"""

from __future__ import annotations

import sqlite3
import zlib
from collections.abc import Callable, Iterator, MutableMapping
from contextlib import contextmanager

import msgspec

from dsm.base.limits import (
    ADDRESS_HIGH,
    ADDRESS_LOW,
    MAX_NODES,
    MAX_REGIONS,
    MAX_REPLICATED_NODES,
    UNPACKED_REGIONS,
)
from dsm.base.types import (
    FENCE,
    GROUP_PREFIX,
    JOB_BARRIER,
    HeapOptions,
    HeapRecord,
    RegionInfo,
    RegionOptions,
    RetiredRegion,
    SyncObject,
)
from dsm.base.units import show_bytes
from dsm.errors import (
    BrokenBarrierError,
    FullError,
    InternalError,
    LimitError,
    PageLostError,
    TooLargeError,
    UnknownNameError,
    UsageError,
)
from dsm.manager.metadata.options import (
    check_heap,
    check_name,
    check_options,
    check_rank,
    check_same,
    check_same_heap,
    check_same_sync,
    check_sync,
)
from dsm.protocol.memory.addresses import AddressRange
from dsm.protocol.memory.arenas import OpenArenas
from dsm.protocol.wire.companies import GroupConfig

# AUTOINCREMENT never reuses the number of a deleted row.
_SCHEMA = """
CREATE TABLE cluster (epoch INTEGER NOT NULL, next_node INTEGER NOT NULL);
INSERT INTO cluster VALUES (0, 0);
CREATE TABLE members (
    node INTEGER PRIMARY KEY, address TEXT NOT NULL, epoch INTEGER NOT NULL, host TEXT, joined INTEGER
);
CREATE TABLE regions (
    number INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT UNIQUE, options BLOB NOT NULL,
    address INTEGER NOT NULL, members BLOB NOT NULL, ready INTEGER NOT NULL,
    heap INTEGER, size INTEGER NOT NULL, home INTEGER, arena INTEGER NOT NULL,
    packable TEXT -- the consistency of a region that could be packed
);
CREATE INDEX arenas_regions ON regions (arena, packable);
CREATE TABLE retired (
    number INTEGER PRIMARY KEY, address INTEGER NOT NULL, size INTEGER NOT NULL, arena INTEGER NOT NULL
);
CREATE INDEX heaps_regions ON regions (heap);
CREATE TABLE heaps (
    number INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT UNIQUE NOT NULL, options BLOB NOT NULL
);
CREATE TABLE sync (
    number INTEGER PRIMARY KEY, kind TEXT NOT NULL, name TEXT NOT NULL,
    home INTEGER NOT NULL, value INTEGER NOT NULL, bounded INTEGER NOT NULL, UNIQUE (kind, name)
);
CREATE TABLE sync_counts (is_cyclic INTEGER PRIMARY KEY, count INTEGER NOT NULL);
CREATE TABLE ranks (rank INTEGER PRIMARY KEY);
"""

#: Synchronization objects have 32-bit numbers, which a lock for each request could use up within days.  So
#: after `_SHARED_NUMBERS` objects, the transient ones cycle through a range of their own.
_SHARED_NUMBERS, _CYCLIC_NUMBERS = 1 << 20, range(3 << 30, 1 << 32)

_encode = msgspec.msgpack.Encoder().encode
_decode_options = msgspec.msgpack.Decoder(RegionOptions).decode
_decode_heap = msgspec.msgpack.Decoder(HeapOptions).decode
_decode_members = msgspec.msgpack.Decoder(tuple[int, ...]).decode


class MemberRecord(msgspec.Struct, frozen=True):
    """A live node."""

    node: int
    #: ``host:port`` at which it accepts other nodes; empty if it accepts none.
    address: str
    #: Epoch that began when it was added.
    epoch: int
    #: Equal for nodes that would fail together.
    host: str = ""


class MetadataStore:
    """The metadata of one cluster.

    Parameters
    ----------
    ranks : int, default 0
        Number of ranks in the job; 0 without a launcher.
    address_low, address_high : int
        Range of addresses for regions (DSM_ADDRESS_LOW, DSM_ADDRESS_HIGH).
    """

    def __init__(
        self, ranks: int = 0, address_low: int = ADDRESS_LOW, address_high: int = ADDRESS_HIGH
    ) -> None:
        self._ranks = ranks
        self._group_config = GroupConfig()
        self._addresses = AddressRange(address_low, address_high)
        self._arenas = OpenArenas()
        self._database = sqlite3.connect(":memory:", isolation_level=None)
        self._database.executescript(_SCHEMA)

    def close(self) -> None:
        """Close the connections and files of the store in this process."""
        self._database.close()

    def version(self) -> int:
        """Return a number that grows with every change that a later coordinator could see."""
        return 0

    def when_durable(self, then: Callable[[], None]) -> None:
        """Call `then` once no later coordinator can miss the changes so far, possibly before this returns.

        Callbacks run in order.  All changes that one event causes become durable together.
        """
        then()

    def records[Key, Value](self, name: str, kind: type[dict[Key, Value]]) -> MutableMapping[Key, Value]:
        """Return a mapping that a later coordinator inherits.  Call this once for each name.

        Values must not be None or be changed in place, and the order of the keys is not preserved.
        """
        return {}

    # -- members -----------------------------------------------------------------------------------------

    def epoch(self) -> int:
        """Return the number of membership changes so far; 1 after the first node was added."""
        return self._number("SELECT epoch FROM cluster")

    def add_member(self, address: str, host: str = "", joined: bool = True) -> int:
        """Add a node, which begins a new epoch; return the node's number.

        Raises
        ------
        LimitError
            All node numbers have been used.
        """
        with self._transaction() as database:
            node = self.next_node()
            if node >= MAX_NODES:
                live = self._number("SELECT count(*) FROM members")
                raise LimitError(
                    f"cannot add another node: {node} nodes have joined this cluster since it was started "
                    f"({live} are live), and node numbers are not reused. Start a new cluster"
                )
            if node == MAX_REPLICATED_NODES and self._has_replicas():
                raise LimitError(
                    f"cannot add another node: {node} nodes have joined this cluster since it was started, "
                    "which is the limit with replicas. Start a new cluster, with fewer nodes or no replicas"
                )
            database.execute("UPDATE cluster SET epoch = epoch + 1, next_node = next_node + 1")
            database.execute(
                "INSERT INTO members SELECT ?, ?, epoch, ?, ? FROM cluster", (node, address, host, joined)
            )
        return node

    def _has_replicas(self) -> bool:
        # The group configuration gets its replicas only after the first replicated region has been announced.
        regions = self.unpacked_regions()
        return bool(self._group_config.replicas) or any(region.options.replicas for region in regions)

    def mark_joined(self, node: int) -> None:
        """Make a node live that was added with ``joined=False``."""
        self._database.execute("UPDATE members SET joined = 1 WHERE node = ?", (node,))

    def nodes(self) -> tuple[int, ...]:
        """Return the numbers of the live nodes in ascending order."""
        rows = self._database.execute("SELECT node FROM members WHERE joined ORDER BY node")
        return tuple(node for (node,) in rows)

    def next_node(self) -> int:
        """Return the number that the next node will get."""
        return self._number("SELECT next_node FROM cluster")

    def remove_member(self, node: int) -> None:
        """Remove a node and begin a new epoch.  Do nothing if the node is not a member."""
        with self._transaction() as database:
            if database.execute("DELETE FROM members WHERE node = ?", (node,)).rowcount:
                database.execute("UPDATE cluster SET epoch = epoch + 1")

    def members(self) -> list[MemberRecord]:
        """Return the live and the joining nodes in ascending order."""
        rows = self._database.execute("SELECT node, address, epoch, host FROM members ORDER BY node")
        return [MemberRecord(*row) for row in rows]

    def group_config(self) -> GroupConfig:
        """Return the companies."""
        return self._group_config

    def set_group_config(self, group_config: GroupConfig) -> None:
        """Replace the companies, which begins a new epoch."""
        self._database.execute("UPDATE cluster SET epoch = epoch + 1")
        self._group_config = group_config

    def _served(self, members: tuple[int, ...]) -> set[int]:
        """Return the homes that are not lost: the live nodes, and the companies that they lead."""
        return {*members, *(each.number for each in self._group_config.companies if each.leader in members)}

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
        with self._transaction():
            if options.name is not None and (found := self._regions("name = ?", options.name)):
                existing = found[0]  # accept the region's home even if that node has died
                check_same(existing.options, check_options(options, (*members, *existing.members)))
                return existing, False
            options = check_options(options, members)
            if not members:
                raise InternalError("a region needs at least one live node")
            if options.replicas and self.next_node() > MAX_REPLICATED_NODES:
                raise LimitError(
                    f"cannot use replicas={options.replicas}: {self.next_node()} nodes have joined this "
                    f"cluster since it was started, and the limit with replicas is {MAX_REPLICATED_NODES}. "
                    "Use checkpoints instead, or a smaller cluster"
                )
            latest = self._number("SELECT ifnull(max(seq), 0) FROM sqlite_sequence WHERE name = 'regions'")
            if latest + 2 > MAX_REGIONS:  # it may also need an arena
                raise LimitError(
                    f"cannot create another region: this cluster has used its {MAX_REGIONS} region numbers. "
                    "Start a new cluster, and reuse arrays or allocate them from a heap"
                )
            if address or not (may_pack and self._has_many_unpacked(options.consistency)):
                return self._insert_region(options, members, ready, address, may_pack=may_pack), True
            arena, address, is_zeroed = self._arenas.allocate(
                options, self.epoch(), lambda of_arena: self._insert_region(of_arena, members)
            )
            ready = ready and is_zeroed and options.starts_as_zeros
            return self._insert_region(options, members, ready, address, arena), True

    def _has_many_unpacked(self, consistency: str) -> bool:
        query = "SELECT count(*) FROM regions WHERE arena = 0 AND packable = ?"
        return self._number(query, consistency) >= UNPACKED_REGIONS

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
            address = self._addresses.place(address, size) if address else self._addresses.allocate(size)
        home = options.home if isinstance(options.home, int) else None
        packable = options.consistency if may_pack else None
        row = options.name, _encode(options), address, _encode(members), ready, heap, size, home
        cursor = self._database.execute(
            "INSERT INTO regions (name, options, address, members, ready, heap, size, home, arena, packable) "
            "VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
            (*row, arena, packable),
        )
        return RegionInfo(_inserted(cursor), options, address, members, arena)

    def find_region(self, key: str | int) -> RegionInfo:
        """Return a region by name or number; raise `UnknownNameError` if there is none."""
        found = self._regions("name = ?" if isinstance(key, str) else "number = ?", _fitting(key))
        if not found:
            raise _unknown(key)
        return found[0]

    def has_region(self, number: int, ready: bool = False) -> bool:
        """Return whether a region exists and, with `ready`, has been filled."""
        return bool(
            self._number(
                "SELECT count(*) FROM regions WHERE number = ? AND ready >= ?", _fitting(number), ready
            )
        )

    def count_packed(self, arena: int, most: int) -> int:
        """Count the regions in an arena, up to `most`."""
        return self._number(
            "SELECT count(*) FROM (SELECT 1 FROM regions WHERE arena = ? LIMIT ?)", arena, most
        )

    def mark_ready(self, number: int) -> None:
        """Record that the creator of a region has filled it."""
        cursor = self._database.execute("UPDATE regions SET ready = 1 WHERE number = ?", (_fitting(number),))
        if not cursor.rowcount:
            raise _unknown(number)

    def destroy_region(self, key: str | int) -> RegionInfo:
        """Delete a region and return it.  It loses its name, but keeps its addresses until `free_region`."""
        with self._transaction() as database:
            region = self.find_region(key)
            database.execute("DELETE FROM regions WHERE number = ?", (region.region,))
            retired = region.region, region.address, region.size, region.arena
            database.execute("INSERT INTO retired VALUES (?, ?, ?, ?)", retired)
        self._arenas.discard(region.region)
        return region

    def retired_regions(self) -> Iterator[RetiredRegion]:
        """Yield the destroyed regions that still have their addresses."""
        return (RetiredRegion(*row) for row in self._select("* FROM retired", "1", ()))

    def free_region(self, region: RetiredRegion) -> None:
        """Let new regions use the addresses of a destroyed one."""
        self._database.execute("DELETE FROM retired WHERE number = ?", (region.region,))
        if region.arena:
            self._arenas.free(region.arena, region.address)
        else:
            self._addresses.free(region.address, region.size)

    def awaits_addresses(self, size: int) -> bool:
        """Return whether a region of `size` bytes does not fit, but may once retired regions are freed."""
        return not self._addresses.make_room(size) and any(self.retired_regions())

    def unpacked_regions(self) -> list[RegionInfo]:
        """Return the regions that every node has, in the order of their creation."""
        return self._regions("arena = 0")

    def list_regions(self, named_only: bool = True, after: int = 0) -> Iterator[RegionInfo]:
        """Yield the regions with numbers above `after`, in the order of their creation.

        With `named_only`, yield only regions that a user can open: those that are named and ready.
        """
        condition = "name IS NOT NULL AND ready" if named_only else "1"
        return self._iterate_regions(f"number > ? AND {condition}", _fitting(after))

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
        with self._transaction() as database:
            if found := self._heaps("name = ?", options.name):
                check_same_heap(found[0].options, options, given)
                return found[0], False
            cursor = database.execute(
                "INSERT INTO heaps (name, options) VALUES (?, ?)", (options.name, _encode(options))
            )
            return HeapRecord(_inserted(cursor), options), True

    def find_heap(self, key: str | int) -> HeapRecord:
        """Return a heap by name or number; raise `UnknownNameError` if there is none."""
        found = self._heaps("name = ?" if isinstance(key, str) else "number = ?", _fitting(key))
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
        with self._transaction() as database:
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
            homes = {None, *self._served(self.nodes())}
            rows = self._database.execute(
                "SELECT home, sum(size) FROM regions WHERE heap = ? GROUP BY home", (heap.number,)
            )
            used = sum(total for home, total in rows if home in homes)  # lost regions do not count
            if used + size > most:
                raise FullError(
                    f"cannot add {size} bytes to heap {name!r}: it already uses {used} bytes, and max_bytes "
                    f"is {most} ({show_bytes(most)}). Free blocks, or create a heap with a larger max_bytes."
                )
        return heap.number

    # -- synchronization objects, ranks ------------------------------------------------------------------

    def open_sync(
        self, kind: str, name: str, value: int, members: tuple[int, ...], bounded: bool = False
    ) -> SyncObject:
        """Create a synchronization object, or find the existing one with this kind and name.

        Parameters
        ----------
        kind
            Kind of the object; see `SyncObject`.  Objects of different kinds may have the same name.
        name
            Name of the object.
        value
            Parties of a barrier, units of a semaphore, number of a condition's lock, or initial value of an
            atomic.  The initial value is ignored if the atomic already exists.
        members
            Live nodes, one of which becomes the home of a new object.  A condition always has the same home
            as its lock.
        bounded
            Whether a semaphore is bounded.

        Raises
        ------
        UsageError
            An argument is invalid, or the object exists with another value.
        PageLostError, BrokenBarrierError
            The home of the existing object has died, so the object's state is lost.
        """
        bounded = bounded and kind == "semaphore"
        if kind in ("lock", "rwlock", "event"):
            value = 0
        check_sync(kind, name, value, bounded)
        with self._transaction() as database:
            found = self._objects("kind = ? AND name = ?", kind, name)
            if not found:
                if not members:
                    raise InternalError("a synchronization object needs a live node as its home")
                home = self._home_of(kind, name, value, members)
                fields = kind, name, home, value, bounded
                number = self._new_sync_number(SyncObject(0, *fields))
                database.execute("INSERT INTO sync VALUES (?, ?, ?, ?, ?, ?)", (number, *fields))
                return SyncObject(number, *fields)
        existing = found[0]
        if existing.home not in self._served(members):
            raise _lost(kind, name, existing.home)
        if kind == "condition" and existing.value != value:
            raise UsageError(
                f"cannot open condition {name!r}: it exists with lock {self._lock(existing.value)}, "
                f"not {self._lock(value)}. Pass the same lock, or choose another name."
            )
        check_same_sync(existing, value, bounded)
        return existing

    def _new_sync_number(self, new: SyncObject) -> int:
        counts: dict[int, int] = dict(self._database.execute("SELECT * FROM sync_counts"))
        is_cyclic = new.is_transient and counts.get(False, 0) >= _SHARED_NUMBERS
        number = count = counts.get(is_cyclic, 0) + 1
        if is_cyclic:
            while self.find_sync(number := _CYCLIC_NUMBERS[count % len(_CYCLIC_NUMBERS)]):
                count += 1
        elif number in _CYCLIC_NUMBERS:
            raise LimitError(
                f"cannot create {new.kind} {new.name!r}: this cluster has used all {number - 1} numbers for "
                "atomics, events and semaphores. Start a new cluster"
            )
        self._database.execute("REPLACE INTO sync_counts VALUES (?, ?)", (is_cyclic, count))
        return number

    def find_sync(self, number: int) -> SyncObject | None:
        """Return the synchronization object with this number, if it exists."""
        return next(iter(self._objects("number = ?", _fitting(number))), None)

    def delete_sync(self, number: int) -> None:
        """Delete a synchronization object, which frees its name."""
        self._database.execute("DELETE FROM sync WHERE number = ?", (number,))

    def _home_of(self, kind: str, name: str, value: int, members: tuple[int, ...]) -> int:
        """Choose one of the members as the home of a new object."""
        if kind == "condition":
            locks = self._objects("number = ? AND kind = 'lock'", value)
            if not locks:
                raise UsageError(f'condition "{name}" cannot have object {value} as its lock; pass a lock')
            if locks[0].home not in self._served(members):
                raise _lost("lock", locks[0].name, locks[0].home)
            return locks[0].home
        if name.startswith(JOB_BARRIER) or name == FENCE:  # all workers need these, so use the oldest home
            return min(self._served(members))
        if name.startswith(GROUP_PREFIX):  # a group must not depend on the nodes of other ranks
            for home in self._served(members):
                if name.startswith(f"{GROUP_PREFIX}{home}."):
                    return home
        return members[zlib.crc32(f"{kind}:{name}".encode()) % len(members)]

    def _lock(self, number: int) -> str:
        row = self._database.execute("SELECT name FROM sync WHERE number = ?", (number,)).fetchone()
        return f'"{row[0]}"' if row else str(number)

    def list_sync(self) -> list[SyncObject]:
        """Return the synchronization objects in the order of their creation."""
        return self._objects("1")

    def forget_ranks(self) -> None:
        """Restart rank numbering at 0 after the last worker has left."""
        with self._transaction() as database:
            database.execute("DELETE FROM ranks")

    def take_rank(self, rank: int | None = None) -> tuple[int, int]:
        """Assign a rank to a worker.

        Parameters
        ----------
        rank
            The rank that the launcher chose; None for the lowest free one.

        Returns
        -------
        rank, size : int
            The worker's rank, and the number of ranks of the job (without a launcher: those assigned so far).

        Raises
        ------
        UsageError
            The job has no such rank.
        """
        if rank is not None:
            check_rank(rank, self._ranks)
        with self._transaction() as database:
            if rank is None:
                given = [row[0] for row in database.execute("SELECT rank FROM ranks ORDER BY rank")]
                rank = next((i for i, taken in enumerate(given) if taken != i), len(given))
            database.execute("INSERT OR IGNORE INTO ranks VALUES (?)", (rank,))
            size = self._ranks or self._number("SELECT max(rank) + 1 FROM ranks")
        return rank, size

    # -- helpers -----------------------------------------------------------------------------------------

    @contextmanager
    def _transaction(self) -> Iterator[sqlite3.Connection]:
        """Run the `with` body in one transaction; roll back if it raises."""
        database = self._database
        database.execute("BEGIN IMMEDIATE")
        try:
            yield database
        except BaseException:
            database.execute("ROLLBACK")
            raise
        database.execute("COMMIT")

    def _number(self, query: str, *values: str | int) -> int:
        value = self._database.execute(query, values).fetchone()[0]
        assert isinstance(value, int)
        return value

    def _select(self, source: str, condition: str, values: tuple[str | int, ...]) -> sqlite3.Cursor:
        return self._database.execute(f"SELECT {source} WHERE {condition} ORDER BY number", values)

    def _regions(self, condition: str, *values: str | int) -> list[RegionInfo]:
        return list(self._iterate_regions(condition, *values))

    def _iterate_regions(self, condition: str, *values: str | int) -> Iterator[RegionInfo]:
        rows = self._select("number, options, address, members, arena FROM regions", condition, values)
        for number, options, address, members, arena in rows:
            yield RegionInfo(number, _decode_options(options), address, _decode_members(members), arena)

    def _heaps(self, condition: str, *values: str | int) -> list[HeapRecord]:
        rows = self._select("number, options FROM heaps", condition, values)
        return [HeapRecord(number, _decode_heap(options)) for number, options in rows]

    def _objects(self, condition: str, *values: str | int) -> list[SyncObject]:
        rows = self._select("number, kind, name, home, value, bounded FROM sync", condition, values)
        return [
            SyncObject(number, kind, name, home, value, bool(bounded))
            for number, kind, name, home, value, bounded in rows
        ]


def _fitting(key: str | int) -> str | int:
    """Return `key`, or 0 if it is a number that SQLite would reject.  0 matches no row."""
    return 0 if isinstance(key, int) and not 0 < key < 1 << 63 else key


def _inserted(cursor: sqlite3.Cursor) -> int:
    number = cursor.lastrowid
    assert number is not None
    return number


def _lost(kind: str, name: str, home: int) -> BrokenBarrierError | PageLostError:
    lost = BrokenBarrierError if kind == "barrier" else PageLostError
    return lost(f'{kind} "{name}" was lost with node {home}, which was its home. Use another name.')


def _unknown(key: str | int) -> UnknownNameError:
    if isinstance(key, str):
        return UnknownNameError(
            f"no region named {key!r}; node.arrays() lists the existing ones, and node.array({key!r}, shape, "
            "dtype) creates it"
        )
    return UnknownNameError(f"no region has the number {key}: it was destroyed. Create it again.")
