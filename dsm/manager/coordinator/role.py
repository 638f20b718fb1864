"""Makes this node the coordinator, either as the founder of a cluster or after an election."""

from __future__ import annotations

import os
import secrets
from dataclasses import dataclass
from typing import TYPE_CHECKING

from dsm.base.limits import ADDRESS_ALIGNMENT
from dsm.base.settings import FREE_ADDRESSES, Settings
from dsm.errors import UsageError
from dsm.manager.coordinator.coordinator import Coordinator
from dsm.manager.events import Event
from dsm.manager.metadata.embedded import MetadataStore
from dsm.manager.peers.acceptor import PeerAcceptor
from dsm.manager.peers.membership import Membership
from dsm.manager.peers.rpc import CoordinatorClient
from dsm.protocol.memory.addresses import largest_region
from dsm.protocol.sync.forgetting import Forget
from dsm.protocol.wire import membership as meta
from dsm.system.loop import Loop
from dsm.system.processes import proc

if TYPE_CHECKING:
    from dsm.manager.coordinator.failover import Failover

#: The `largest_region` and `replicas` of a `Coordinator`.
_Settings = tuple[int, int]


@dataclass(eq=False, repr=False)
class CoordinatorRole:
    """Chooses the metadata store, and creates the `Coordinator` when this node becomes the coordinator."""

    #: This node's event loop and connections.
    _loop: Loop
    _members: Membership
    _acceptor: PeerAcceptor
    #: Sends this node's questions to the coordinator.
    _client: CoordinatorClient
    #: Ranks of the job; 0 without a launcher.  A joining node uses the cluster's number instead.
    _ranks: int
    #: This node's settings.
    _settings: Settings
    #: The cluster's secret.
    _secret: bytes

    def __post_init__(self) -> None:
        #: None while another node is the coordinator.
        self.coordinator: Coordinator | None = None
        #: This node has become the coordinator, and has not answered a question yet.
        self.on_taken: Event[Coordinator, MetadataStore] = Event()
        #: The coordinator has a request for the home of some synchronization objects.
        self.on_forget: Event[Forget] = Event()
        self._metadata = self._settings.metadata
        self._failover: Failover | None = None

    def found_cluster(self) -> None:
        """Become the coordinator of a new cluster."""
        low, high = _addresses(self._settings)
        create = self._failover.create_store if self._failover else MetadataStore
        store = create(self._ranks, low, high)
        store.add_member(self._members.address, proc.host_identity())
        replicas = self._settings.default_replicas or 0
        coordinator = self._take_role(store, (largest_region(low, high), replicas))
        coordinator.companies.require(replicas, lambda: None)

    def _take_role(self, store: MetadataStore, settings: _Settings | None = None) -> Coordinator:
        """Become the coordinator.  A successor uses the founder's settings."""
        saved = store.records("settings", dict[int, _Settings])
        if settings is not None:
            saved[0] = settings
        self.coordinator = Coordinator(
            store, self._members, self._acceptor, self._loop.call_later, self._ranks, *saved[0]
        )
        self.coordinator.sync_names.on_forget.subscribe(self.on_forget)
        self.on_taken(self.coordinator, store)
        self._client.connect_locally(self.coordinator.ask)
        return self.coordinator

    def prepare(self, welcome: meta.Welcome | None) -> None:
        """Adopt the cluster's settings, and connect to its etcd.  A joining node may have its own URL."""
        if welcome is not None:
            self._ranks = welcome.ranks
        if welcome.checks_races if welcome else self._settings.check_races:
            self._members.enable_race_check()
        elif self._settings.check_races:
            raise UsageError(
                "cannot join with --check-races: the cluster does not check for races. Start its first node "
                "with --check-races or DSM_CHECK_RACES=on."
            )
        url = self._metadata if "://" in self._metadata else welcome.etcd if welcome else ""
        if welcome and not welcome.etcd and self._metadata != "embedded":
            raise UsageError(
                "cannot join with etcd: the cluster keeps its metadata on its first node. Start that node "
                "with the same --metadata, or this one with --metadata embedded."
            )
        if url:
            # Importing an HTTP client would slow down the start of every other manager.
            from dsm.manager.coordinator.failover import Failover
            from dsm.manager.metadata.keyspace import Keyspace

            keys = Keyspace(self._loop, url, self._members.cluster, self._secret)
            self._failover = Failover(
                self._loop.call_later, keys, self._members, lambda store: self._take_role(store).take_over()
            )

    def etcd_trouble(self) -> str:
        """Return why this node cannot reach etcd; empty if it can, or does not use etcd."""
        return self._failover.keys.trouble if self._failover else ""

    def close(self) -> None:
        """Stop coordinating, and disconnect from etcd."""
        if self.coordinator is not None:
            self.coordinator.close()
        if self._failover is not None:
            self._failover.close()


def _addresses(settings: Settings) -> tuple[int, int]:
    """Return an address range for regions, with a random start address.

    A program may still have addresses reserved for the arrays of other clusters.  So the range starts in the
    lower half of the largest gap in the program that has started this cluster.
    """
    low, high = settings.address_range
    start, end = map(int, os.environ.get(FREE_ADDRESSES, f"{low} {high}").split())
    first, last = -(-max(start, low) // ADDRESS_ALIGNMENT), min(end, high) // ADDRESS_ALIGNMENT
    return (first + secrets.randbelow(max(1, (last - first) // 2))) * ADDRESS_ALIGNMENT, high
