"""The interface that every metadata store implements.

`EmbeddedStore` keeps the metadata in the memory of one node.  `EtcdStore` also writes it to etcd, where
it survives the loss of that node.  A store only records decisions; the coordinator announces them to the
nodes once they are durable.

Every method is atomic: it either succeeds completely, or raises an error and changes nothing.  The numbers of
nodes, regions and objects are never reused.
"""

from __future__ import annotations

from collections.abc import Callable, MutableMapping
from typing import Protocol, TypeVar

import msgspec

from dsm.base.types import HeapOptions, HeapRecord, RegionInfo, RegionOptions, SyncObject
from dsm.protocol.wire.companies import GroupConfig

Key = TypeVar("Key")
Value = TypeVar("Value")


class MemberRecord(msgspec.Struct, frozen=True):
    """A live node."""

    node: int
    #: ``host:port`` at which it accepts other nodes; empty if it accepts none.
    address: str
    #: Epoch that began when it was added.
    epoch: int
    #: Equal for nodes that would fail together.
    host: str = ""


class MetadataStore(Protocol):
    """The metadata of one cluster."""

    def close(self) -> None:
        """Close the connections and files of the store in this process."""

    def version(self) -> int:
        """Return a number that grows with every change that a later coordinator could see."""

    def when_durable(self, then: Callable[[], None]) -> None:
        """Call `then` once no later coordinator can miss the changes so far, possibly before this returns.

        Callbacks run in order.  All changes that one event causes become durable together.
        """

    def records(self, name: str, kind: type[dict[Key, Value]]) -> MutableMapping[Key, Value]:
        """Return a mapping that a later coordinator inherits.  Call this once for each name.

        Values must not be None or be changed in place, and the order of the keys is not preserved.
        """

    # -- members -----------------------------------------------------------------------------------------

    def epoch(self) -> int:
        """Return the number of membership changes so far; 1 after the first node was added."""

    def add_member(self, address: str, host: str = "", joined: bool = True) -> int:
        """Add a node, which begins a new epoch; return the node's number.

        Raises
        ------
        LimitError
            All node numbers have been used.
        """

    def mark_joined(self, node: int) -> None:
        """Make a node live that was added with ``joined=False``."""

    def nodes(self) -> tuple[int, ...]:
        """Return the numbers of the live nodes in ascending order."""

    def next_node(self) -> int:
        """Return the number that the next node will get."""

    def remove_member(self, node: int) -> None:
        """Remove a node and begin a new epoch.  Do nothing if the node is not a member."""

    def members(self) -> list[MemberRecord]:
        """Return the live and the joining nodes in ascending order."""

    def group_config(self) -> GroupConfig:
        """Return the companies."""

    def set_group_config(self, group_config: GroupConfig) -> None:
        """Replace the companies, which begins a new epoch."""

    # -- regions -----------------------------------------------------------------------------------------

    def create_region(
        self, options: RegionOptions, members: tuple[int, ...], ready: bool = True, address: int = 0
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
        address
            Where a new region must start; 0 for anywhere.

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

    def find_region(self, key: str | int) -> RegionInfo:
        """Return a region by name or number; raise `UnknownNameError` if there is none."""

    def mark_ready(self, number: int) -> None:
        """Record that the creator of a region has filled it."""

    def is_ready(self, number: int) -> bool:
        """Return whether the creator of a region has filled it."""

    def destroy_region(self, key: str | int) -> RegionInfo:
        """Delete a region and return it.  Its name can be reused, but its addresses cannot."""

    def list_regions(self, named_only: bool = True) -> list[RegionInfo]:
        """Return the regions in the order of their creation.

        With `named_only`, return only regions that a user can open: those that are named and ready.
        """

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

    def find_heap(self, key: str | int) -> HeapRecord:
        """Return a heap by name or number; raise `UnknownNameError` if there is none."""

    def list_heaps(self) -> list[HeapRecord]:
        """Return the heaps in the order of their creation."""

    def destroy_heap(self, number: int) -> list[RegionInfo]:
        """Delete a heap and return its regions, which the caller must destroy.  The name can be reused."""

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

    def list_sync(self) -> list[SyncObject]:
        """Return the synchronization objects in the order of their creation."""

    def forget_ranks(self) -> None:
        """Restart rank numbering at 0 after the last worker has left."""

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
