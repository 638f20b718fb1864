"""Keeps this node's view of the cluster and its links up to date.

Only the coordinator decides which nodes are alive, and it announces the list with MEMBERS.  A node
that loses its link to another member reports the loss and waits for the coordinator's decision.  If each node
decided for itself, some would consider a node dead while others were still serving it, and two nodes could
write to the same page.

The coordinator is the live node with the lowest number.  Without etcd, the cluster ends with node 0.
"""

from collections.abc import Callable

from dsm.base.limits import MESH_NODES
from dsm.errors import InternalError, WireError
from dsm.manager.events import Event
from dsm.manager.peers import validation
from dsm.manager.peers.link import Inbox, Link, Traffic
from dsm.manager.peers.messaging import Messenger, Sender
from dsm.protocol.wire import membership as meta
from dsm.protocol.wire.companies import GroupConfig
from dsm.protocol.wire.handshake import NO_NODE
from dsm.protocol.wire.membership import MetaKind
from dsm.system.log import LimitedLog, logger


class Membership(Messenger):
    """Updates the view and the links as nodes join and die.

    Parameters
    ----------
    inbox
        Delivers the metadata messages of all links, and reports links that have closed.
    log
        For warnings about connections from unknown hosts.
    shut_down
        Ends this node.  The argument is the reason, or empty if the cluster has ended normally.
    mesh
        See the attributes.
    """

    def __init__(
        self,
        inbox: Inbox,
        log: LimitedLog,
        shut_down: Callable[[str], None],
        mesh: int = MESH_NODES,
    ) -> None:
        super().__init__(inbox, shut_down, mesh)
        self._log = log
        self._past_traffic = Traffic()
        #: Nodes that have sent LEAVE.  They tell the coordinator themselves.
        self._left: set[int] = set()
        inbox.lost.subscribe(self.link_lost)
        #: The nodes whose links are still waiting for a connection.
        self.unconnected: set[int] = set()
        #: The addresses of the nodes that this one may have to dial.
        self.addresses: dict[int, str] = {}
        #: Set once this node is the coordinator, which subscribes to the next three events.
        self._decides = False
        #: A new list of members must be sent to the other nodes.
        self.on_publish: Event[meta.Members] = Event()
        #: ``(link, reason)``: the link to a node with a number has closed.
        self.on_unreachable: Event[Link, str] = Event()
        #: These nodes must be declared dead.
        self.on_expel: Event[list[int]] = Event()
        self.on_link_lost: Event[Link] = Event()
        #: ``(node, has_left)``: this node has no link to a member.
        self.on_suspect: Event[int, bool] = Event()
        # A MEMBERS announcement causes the next four events, in this order.
        #: There is a new epoch, which all later messages must carry.
        self.on_epoch: Event[int] = Event()
        #: The leaders and backups of the new epoch take effect.
        self.on_group_config: Event[GroupConfig] = Event()
        #: The coordinator has declared a node dead.  Its successors are in place.
        self.on_node_lost: Event[int] = Event()
        #: The announcement has been carried out.
        self.on_adopted: Event[[]] = Event()
        self.on(MetaKind.LEAVE, self._leaves, Sender.ANYONE)
        self.on(MetaKind.MEMBERS, self._announced)
        self.on(MetaKind.CHANGES, self._changed, Sender.COORDINATOR)

    # -- links -------------------------------------------------------------------------------------------

    @property
    def highest(self) -> int:
        """The highest node number that this node knows of."""
        return max(self.decided - 1, self.node, *(self.links.keys() - self.unconnected))

    def objection(self, node: int) -> str | None:
        """Return the reason to reject the node number that an authenticated peer claims, or None."""
        claim = f"the peer claims to be node {node}"
        if node == NO_NODE:
            return None
        if self.node == self.coordinator:
            return f"{claim}, but a node that connects to node {self.node} has no number yet"
        if self.is_on_demand(node):
            if node > self.node and node in self.links and node not in self.unconnected:
                return f"{claim}, which is already connected"
            return f"{claim}, which is dead or has lost its link" if self._is_gone(node) else None
        if node in self.nodes or node in self.links:
            return f"{claim}, which is already connected"
        if node < self.decided:
            return f"{claim}, which was declared dead; numbers are not reused"
        if node < self.highest:
            return f"{claim}, but node {self.highest} joined after it"
        return None

    def adopt(self, node: int, link: Link) -> None:
        """Register `link` as the link to `node`, which must not have one yet."""
        if node in self.links:
            raise InternalError(f"node {node} already has a link")
        link.node = node
        self.links[node] = link

    def traffic(self) -> Traffic:
        """Return the traffic with all other nodes, including those that have left."""
        total = Traffic()
        for part in (self._past_traffic, *(link.traffic for link in self.links.values())):
            total.add(part)
        return total

    def close(self) -> None:
        """Announce that this node is leaving, and close the links."""
        for link in list(self.links.values()):
            self.send(link, MetaKind.LEAVE)
            link.flush()
            link.close()

    def _leaves(self, link: Link, _request: int, _body: object) -> None:
        link.leaving = True

    def link_lost(self, link: Link, reason: str) -> None:
        """Handle a link that has closed."""
        self.on_link_lost(link)
        node = link.node
        if self.links.get(node) is link:
            del self.links[node]
            self.unconnected.discard(node)
            self._severed.add(node)
            self._past_traffic.add(link.traffic)
        if (node < 0 or node >= self.decided) and not link.leaving:
            who = f"node {node} (it was joining)" if node >= 0 else link.name
            self._log.warn("lost connections", f"closed the connection of {who}: {reason}")
        if node >= 0:
            if link.leaving:
                logger.info("node %d left", node)
                self._left.add(node)
            if self._decides:
                self.on_unreachable(link, reason)
            else:
                self._report_unreachable(link, reason)
            self.on_suspect(node, link.leaving)

    # -- members -----------------------------------------------------------------------------------------

    def enter(self, welcome: meta.Welcome) -> list[meta.Member]:
        """Adopt the coordinator's view of the cluster; return the members to connect to before READY."""
        validation.from_coordinator(welcome, welcome.node)
        self.node, self.epoch, self.mesh = welcome.node, welcome.epoch, welcome.mesh
        self.cluster = bytes.fromhex(welcome.cluster)
        self.addresses = {member.node: member.address for member in welcome.members}
        self.nodes = sorted([*self.addresses, self.node])
        self.decided = self.node + 1
        return [] if welcome.is_sparse else [it for it in welcome.members if it.node != self.coordinator]

    def _report_unreachable(self, link: Link, reason: str) -> None:
        """Report an unreachable member to the coordinator, or shut down if the cluster has ended."""
        if link.node == self.coordinator and not self.etcd:
            self.shut_down("" if link.leaving else f"the coordinator is lost: {reason}")
        elif link.node in self.nodes:
            if not link.leaving:
                logger.warning("cannot reach node %d: %s", link.node, reason)
            self._report(link.node)

    def _report(self, node: int) -> None:
        coordinator = self.links.get(self.coordinator)
        if coordinator is not None and node not in self._left:
            self.send(coordinator, MetaKind.LOST, number=node)

    def _announced(self, link: Link, _request: int, members: meta.Members) -> None:
        """Handle MEMBERS from the coordinator, or a copy that another member has forwarded."""
        is_forwarded = bool(members.group_config.replicas or self.etcd)
        if not is_forwarded:
            self._check_sender(link, MetaKind.MEMBERS, Sender.COORDINATOR)
        validation.from_coordinator(members, self.node)
        if not self.etcd and self.coordinator not in members.nodes:
            raise WireError(f"invalid list of live nodes: {members.nodes} lacks the coordinator")
        if members.epoch > self.epoch or not (self.group_config.replicas or self.etcd):
            self.update(members)

    def _changed(self, link: Link, request: int, changes: meta.MemberChanges) -> None:
        joined = {member.node: member.address for member in changes.joined}
        self.addresses.update(joined)
        if not self.group_config.replicas:  # otherwise a forwarded MEMBERS has overtaken this message
            nodes = sorted({*self.nodes, *joined}.difference(changes.dead))
            self._announced(link, request, meta.Members(changes.epoch, nodes, changes.decided))

    def coordinate(self) -> None:
        """Decide about members on this node from now on, instead of reporting to another one."""
        self._decides = True

    def expel(self, nodes: list[int]) -> None:
        """Declare nodes dead."""
        assert self._decides, "only the coordinator expels nodes"
        self.on_expel(nodes)

    def begin_epoch(self) -> None:
        """Tell the other parts of the manager about the current epoch."""
        self.on_epoch(self.epoch)
        self.on_group_config(self.group_config)

    def update(self, members: meta.Members) -> None:
        """Adopt a list of live nodes, and pass it on.  The coordinator announces its decisions this way."""
        known = set(self.nodes)
        if self.coordinator not in members.nodes:  # it may have admitted nodes without announcing them
            known.update(range(self.decided, members.decided))
            self.coordinator = min(members.nodes)
        dead = sorted(known - set(members.nodes))
        joined = sorted(set(members.nodes) - set(self.nodes))
        if joined and self.node != self.coordinator:
            logger.info("joined: nodes %s", joined)
        self.epoch = members.epoch
        self.nodes = sorted(members.nodes)
        self.group_config = members.group_config
        for node in dead:
            if node in self.links:
                self.links[node].lose("the coordinator declared it dead")
        if self._decides and self.node == self.coordinator:
            self.on_publish(members)
        elif members.group_config.replicas or self.etcd:  # ordering rule 24
            for link in filter(None, map(self.reach, self.nodes)):
                self.send(link, MetaKind.MEMBERS, members)
        self.begin_epoch()
        for node in dead:
            self.on_node_lost(node)
        live = set(self.nodes)
        decided = max(self.decided, members.decided, self.nodes[-1] + 1)
        for node, link in list(self.links.items()):
            if node < decided and node not in live:
                link.lose("the coordinator dropped it before it had joined")
        self.decided = decided
        for node in sorted(live - self.links.keys() - {self.node}):
            if node in self._severed or not self.is_on_demand(node):
                self._report(node)
                self.on_suspect(node, False)
        self.on_adopted()
