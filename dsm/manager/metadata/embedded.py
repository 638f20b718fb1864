"""A metadata store that uses an in-memory SQLite database in the coordinator's process.

The metadata is lost when the coordinator exits, unless the subclass `EtcdStore` also writes it to etcd.  A
store only records decisions; the coordinator announces them to the nodes once they are durable.

Every method is atomic: it either succeeds completely, or raises an error and changes nothing.  The numbers of
nodes, regions and heaps are never reused.
"""

from collections.abc import Callable, MutableMapping

import msgspec

from dsm.base.limits import (
    ADDRESS_HIGH,
    ADDRESS_LOW,
    MAX_NODES,
    MAX_REPLICATED_NODES,
)
from dsm.errors import (
    LimitError,
)
from dsm.manager.metadata.database import Database
from dsm.manager.metadata.options import (
    check_rank,
)
from dsm.manager.metadata.regions import RegionTable
from dsm.manager.metadata.sync_objects import SyncTable
from dsm.protocol.memory.addresses import AddressRange
from dsm.protocol.wire.companies import GroupConfig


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
    """The metadata of one cluster: its members and ranks, and the tables `regions` and `sync`.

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
        addresses = AddressRange(address_low, address_high)  # raises before anything is open
        self._ranks = ranks
        self._group_config = GroupConfig()
        self._database = Database()
        self.regions = RegionTable(self._database, self, addresses)
        self.sync = SyncTable(self._database, self._served)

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
        return self._database.number("SELECT epoch FROM cluster")

    def add_member(self, address: str, host: str = "", joined: bool = True) -> int:
        """Add a node, which begins a new epoch; return the node's number.

        Raises
        ------
        LimitError
            All node numbers have been used.
        """
        with self._database.transaction() as database:
            node = self.next_node()
            if node >= MAX_NODES:
                live = self._database.number("SELECT count(*) FROM members")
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
        regions = self.regions.unpacked_regions()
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
        return self._database.number("SELECT next_node FROM cluster")

    def remove_member(self, node: int) -> None:
        """Remove a node and begin a new epoch.  Do nothing if the node is not a member."""
        with self._database.transaction() as database:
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
        """Return the companies that are not lost: those that these nodes have founded or lead."""
        return {*members, *(each.number for each in self._group_config.companies if each.leader in members)}

    def live_companies(self) -> set[int]:
        """Return the companies that the live nodes serve."""
        return self._served(self.nodes())

    # -- ranks -------------------------------------------------------------------------------------------

    def forget_ranks(self) -> None:
        """Restart rank numbering at 0 after the last worker has left."""
        self._database.execute("DELETE FROM ranks")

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
        with self._database.transaction() as database:
            if rank is None:
                given = [row[0] for row in database.execute("SELECT rank FROM ranks ORDER BY rank")]
                rank = next((i for i, taken in enumerate(given) if taken != i), len(given))
            database.execute("INSERT OR IGNORE INTO ranks VALUES (?)", (rank,))
            size = self._ranks or self._database.number("SELECT max(rank) + 1 FROM ranks")
        return rank, size
