"""Connects this node's `Election` to the links, the clock and etcd.  Only clusters with etcd load this."""

from collections.abc import Callable

from dsm.base.limits import HANDSHAKE_TIMEOUT_S
from dsm.errors import UsageError
from dsm.manager.metadata.election import TICK_S, Election
from dsm.manager.metadata.embedded import MetadataStore
from dsm.manager.metadata.etcd import EtcdStore
from dsm.manager.metadata.journal import EtcdJournal
from dsm.manager.metadata.keyspace import Keyspace
from dsm.manager.peers.membership import Membership
from dsm.protocol.wire.membership import MetaKind
from dsm.system.log import logger
from dsm.system.loop import CallLater


class Failover:
    """Carries out the `ElectionEffects` of this node.

    Parameters
    ----------
    call_later
        Schedules a callback on the event loop.
    keys
        The cluster's keys in etcd.
    members
        Links and live nodes.
    succeed
        Makes this node the coordinator, with its predecessor's store.

    Raises
    ------
    NodeLostError, UsageError
        etcd does not answer, or does not have the cluster that this node is joining.
    """

    def __init__(
        self,
        call_later: CallLater,
        keys: Keyspace,
        members: Membership,
        succeed: Callable[[MetadataStore], None],
    ) -> None:
        self._call_later = call_later
        self._members = members
        self._succeed = succeed
        self._has_ended = False
        self.keys = keys
        if members.node != members.coordinator and not self.keys.read_head(HANDSHAKE_TIMEOUT_S).serial:
            raise UsageError(
                f"cannot join: the etcd at {keys.url} does not have this cluster's metadata. Give all nodes "
                "the same etcd with --metadata or DSM_METADATA."
            )
        election = self._election = Election(members.node, members.nodes, self.keys.send, self)
        members.use_etcd(keys.url)
        members.on_suspect.subscribe(lambda node, has_left: self.soon(lambda: election.lose(node, has_left)))
        members.on_adopted.subscribe(lambda: self.soon(lambda: election.set_members(members.nodes)))
        members.on(MetaKind.CANVASS, lambda link, ballot, _: election.canvassed(link.node, ballot))
        members.on(MetaKind.SUPPORT, lambda link, ballot, _: election.supported(link.node, ballot))
        self.keys.start(election.survey)
        self.soon(self._tick)

    def create_store(self, ranks: int, address_low: int, address_high: int) -> MetadataStore:
        """Return the store of a new cluster."""
        return EtcdStore(self._election.open_journal({}), ranks, address_low, address_high)

    def close(self) -> None:
        """Disconnect from etcd.  The last node deletes the cluster's keys."""
        self.keys.close({self._members.node, *self._election.left})

    def _tick(self) -> None:
        self._election.tick()
        self._call_later(TICK_S, self._tick)

    def canvass(self, node: int, ballot: int) -> None:
        """Ask a peer for its support."""
        if link := self._members.links.get(node):
            self._members.send(link, MetaKind.CANVASS, request=ballot)

    def support(self, node: int, ballot: int) -> None:
        """Answer a peer's canvass."""
        if link := self._members.links.get(node):
            self._members.send(link, MetaKind.SUPPORT, request=ballot)

    def disconnect(self, node: int) -> None:
        """Close the link to a peer that has closed its end."""
        if link := self._members.links.get(node):
            link.lose("it has reported in etcd that it cannot reach this node")

    def take_role(self, journal: EtcdJournal) -> None:
        """Become the coordinator."""
        logger.info("takes over as the coordinator of nodes %s", list(journal.members))
        self._succeed(EtcdStore(journal))

    def expel(self, nodes: list[int]) -> None:
        """Declare members dead."""
        self._members.expel(nodes)

    def shut_down(self, reason: str) -> None:
        """End this node."""
        if not self._has_ended:
            self._has_ended = True
            self._members.shut_down(reason)

    def soon(self, callback: Callable[[], None]) -> None:
        """Run a callback after the current event."""
        self._call_later(0, callback)
