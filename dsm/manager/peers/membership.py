"""Keeps this node's view of the cluster and the links to other nodes, and dispatches metadata messages.

Only the coordinator decides which nodes are alive, and it announces the list with MEMBERS.  A node
that loses its link to another member reports the loss and waits for the coordinator's decision.  If each node
decided for itself, some would consider a node dead while others were still serving it, and two nodes could
write to the same page.

The coordinator is the live node with the lowest number.  Without etcd, the cluster ends with node 0.

In a large cluster, `links` lacks the members that this node has not talked to.  Use `nodes` to list the
members, and `reach` to send to one.

Other parts of the manager register a handler for each kind of metadata message.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable
from enum import Enum
from typing import Any

import msgspec

from dsm.base.limits import MAX_NODES, MESH_NODES
from dsm.errors import InternalError, LimitError, WireError
from dsm.manager.peers import validation
from dsm.manager.peers.link import Inbox, Link, Traffic
from dsm.protocol.wire import membership as meta
from dsm.protocol.wire.companies import GroupConfig
from dsm.protocol.wire.handshake import NO_NODE
from dsm.protocol.wire.header import Family, Fields, pack
from dsm.protocol.wire.membership import MetaKind
from dsm.system.log import LimitedLog, logger

#: ``handler(link, request, body)``.  `request` is the number that matches a reply to its request.  `body` is
#: the decoded payload or, if the message has no payload, the number in the header's region field.
Handler = Callable[[Link, int, Any], None]
#: ``handler(body, done)`` carries out a change that the coordinator announced, then calls ``done()``.
AnnouncementHandler = Callable[[Any, Callable[[], None]], None]


class Sender(Enum):
    """Which nodes may send a kind of message."""

    ANYONE = "anyone"
    MEMBER = "a member"
    COORDINATOR = "the coordinator"


class Membership:
    """This node's view of the cluster.

    Parameters
    ----------
    inbox
        Delivers the metadata messages of all links, and reports links that have closed.
    log
        For warnings about connections from unknown hosts.
    """

    def __init__(self, inbox: Inbox, log: LimitedLog) -> None:
        self._log = log
        self._handlers: dict[int, tuple[Sender, Handler]] = {}
        self._announcements: dict[int, AnnouncementHandler] = {}
        self._past_traffic = Traffic()
        #: Nodes that have sent LEAVE.  They tell the coordinator themselves.
        self._left: set[int] = set()
        #: Nodes whose links have closed.  Messages may have been dropped, so a link never opens again.
        self._severed: set[int] = set()
        inbox.families[Family.METADATA] = self._receive
        inbox.lost = self.link_lost
        self.node = 0
        #: The node that decides about members and names.  It changes only if the metadata is in etcd.
        self.coordinator = 0
        #: The URL of the etcd that keeps the metadata; empty for the embedded store.
        self.etcd = ""
        #: Whether the links use TLS.
        self.tls = False
        #: Returns why this node cannot reach etcd; empty if it can.
        self.etcd_trouble: Callable[[], str] = lambda: ""
        #: What to add to this host's monotonic clock to get that of the cluster's founder.
        self.clock_offset_ns = 0
        self.epoch = 1
        self.cluster = secrets.token_bytes(16)
        #: The ``host:port`` at which this node listens for other nodes; empty if it is not listening.
        self.address = ""
        #: Open links by node number.
        self.links: dict[int, Link] = {}
        #: The nodes whose links are still waiting for a connection.
        self.unconnected: set[int] = set()
        #: Nodes with lower numbers connect to each other when they join.
        self.mesh = MESH_NODES
        #: The addresses of the nodes that this one may have to dial.
        self.addresses: dict[int, str] = {}
        #: Creates and adopts a link that connects in the background.
        self.open_link: Callable[[int], Link]
        #: On the coordinator: sends a new list of members to the other nodes.
        self.publish: Callable[[meta.Members], None] = self._send_to_all
        #: Called with the link before each metadata message.
        self.before_send: Callable[[Link], None] = lambda link: None
        #: Live nodes, including this one, in ascending order.
        self.nodes: list[int] = [0]
        #: The coordinator has declared every node with a lower number dead, unless it is in `nodes`.
        self.decided = 1
        self.group_config = GroupConfig()
        #: Called with each link that has closed.
        self.on_link_lost: Callable[[Link], None] = lambda link: None
        #: Called with ``(link, reason)`` when a link closes, if the peer had been assigned a node number.
        self.on_unreachable: Callable[[Link, str], None] = self._report_unreachable
        #: Called with each node that the coordinator declares dead.
        self.on_node_lost: Callable[[int], None] = lambda node: None
        #: Called when `epoch`, `nodes` or `group_config` has changed, before `on_node_lost`.
        self.on_change: Callable[[], None] = lambda: None
        #: Called when this node has carried out a MEMBERS announcement.
        self.on_adopted: list[Callable[[], None]] = []
        #: With etcd: called as ``on_suspect(node, has_left)`` when this node has no link to a member.
        self.on_suspect: Callable[[int, bool], None] = lambda node, has_left: None
        #: On the coordinator: declares nodes dead.
        self.expel: Callable[[list[int]], None]
        #: Called with the reason when this node must shut down.
        self.shut_down: Callable[[str], None] = lambda reason: None
        self.on(MetaKind.LEAVE, self._leaves, Sender.ANYONE)
        self.on(MetaKind.MEMBERS, self._announced)
        self.on(MetaKind.CHANGES, self._changed, Sender.COORDINATOR)

    def clock_ns(self) -> int:
        """Return the time on a monotonic clock that all possible coordinators share."""
        return time.monotonic_ns() + self.clock_offset_ns

    # -- messages ----------------------------------------------------------------------------------------

    def on(self, kind: MetaKind, handler: Handler, sender: Sender = Sender.MEMBER) -> None:
        """Register the handler for a kind of message."""
        self._handlers[kind] = sender, handler

    def on_announcement(self, kind: MetaKind, handler: AnnouncementHandler) -> None:
        """Register the handler that carries out a kind of announcement.

        The coordinator announces changes to every node, itself included, and waits until all handlers have
        called ``done()``.  A node whose handler raises `LimitError` shuts down, because others depend on it.
        """
        self._announcements[kind] = handler

    def carry_out(self, kind: MetaKind, body: object, done: Callable[[], None]) -> None:
        """Carry out an announcement on the coordinator's own node."""
        self._announcements[kind](body, done)

    def send(
        self, link: Link, kind: MetaKind, body: object = None, request: int = 0, number: int = 0
    ) -> None:
        """Send a metadata message; `number` goes into the header's region field."""
        self.before_send(link)
        payload = None if body is None else meta.encode(body)
        length = 0 if payload is None else len(payload)
        header = pack(Family.METADATA, kind, 0, self.node, self.epoch, length, number, 0, request, 0, 0)
        link.send(header, payload)

    def _receive(self, link: Link, fields: Fields, payload: memoryview) -> None:
        kind, request = fields[3], fields[10]
        try:
            body = meta.decode(kind, payload)
        except msgspec.MsgspecError as error:
            raise WireError(f"malformed metadata message of kind {kind}: {error}") from None
        if body is None:
            body = fields[8]
        if kind in self._announcements:
            self._check_sender(link, kind, Sender.COORDINATOR)
            validation.from_coordinator(body, self.node)
            self._carry_out_remote(link, kind, body, request)
            return
        sender, handler = self._handlers.get(kind, (None, None))
        if sender is None or handler is None:
            raise WireError(
                f"{link.name} sent metadata of kind {kind}, which node {self.node} does not accept"
            )
        self._check_sender(link, kind, sender)
        if sender is Sender.COORDINATOR:
            validation.from_coordinator(body, self.node)
        handler(link, request, body)

    def _check_sender(self, link: Link, kind: int, sender: Sender) -> None:
        if (sender is Sender.MEMBER and link.node < 0) or (
            sender is Sender.COORDINATOR and link.node != self.coordinator
        ):
            raise WireError(f"{link.name} sent metadata of kind {kind}, but is not {sender.value}")

    def _carry_out_remote(self, link: Link, kind: int, body: object, request: int) -> None:
        try:
            self._announcements[kind](body, lambda: self.send(link, MetaKind.ACKNOWLEDGE, request=request))
        except LimitError as error:
            self.shut_down(str(error))

    # -- links -------------------------------------------------------------------------------------------

    @property
    def highest(self) -> int:
        """The highest node number that this node knows of."""
        return max(self.decided - 1, self.node, *(self.links.keys() - self.unconnected))

    def is_on_demand(self, node: int) -> bool:
        """Return whether the link to `node` is one that may open after both nodes have joined."""
        return (
            self.mesh <= max(node, self.node) < MAX_NODES
            and min(node, self.node) > self.coordinator
            and node != self.node
            and not self.etcd
        )

    def _is_gone(self, node: int) -> bool:
        return node in self._severed or (node < self.decided and node not in self.nodes)

    def reach(self, node: int) -> Link | None:
        """Return the link to `node`, opening it if necessary; None if the node is dead or unreachable."""
        link = self.links.get(node)
        if link is None and self.is_on_demand(node) and not self._is_gone(node):
            return self.open_link(node)
        return link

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
            self.on_unreachable(link, reason)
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

    def _send_to_all(self, members: meta.Members) -> None:
        for link in self.links.values():
            self.send(link, MetaKind.MEMBERS, members)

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
        if self.node == self.coordinator:
            self.publish(members)
        elif members.group_config.replicas or self.etcd:  # ordering rule 31
            for link in filter(None, map(self.reach, self.nodes)):
                self.send(link, MetaKind.MEMBERS, members)
        self.on_change()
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
        for adopted in self.on_adopted:
            adopted()
