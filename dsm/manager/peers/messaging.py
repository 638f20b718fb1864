"""The parts of `Membership` that most features need: the view of the cluster, and metadata messages.

In a large cluster, `links` lacks the members that this node has not talked to.  Use `nodes` to list the
members, and `reach` to send to one.
"""

import secrets
import time
from collections.abc import Callable
from enum import Enum
from typing import Any

import msgspec

from dsm.base.limits import MAX_NODES
from dsm.errors import LimitError, WireError
from dsm.manager.events import Event
from dsm.manager.peers import validation
from dsm.manager.peers.link import Inbox, Link
from dsm.protocol.wire import membership as meta
from dsm.protocol.wire.companies import GroupConfig
from dsm.protocol.wire.header import Family, Fields, pack
from dsm.protocol.wire.membership import MetaKind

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


class ClusterView:
    """This node's identity, and what it knows about the cluster."""

    def __init__(self) -> None:
        self.node = 0
        #: The node that decides about members and names.  It changes only if the metadata is in etcd.
        self.coordinator = 0
        #: The URL of the etcd that keeps the metadata; empty for the embedded store.
        self.etcd = ""
        #: Whether some of the node's connections may use TLS.  The acceptor and the dialer set this.
        self.tls = False
        #: Whether the cluster checks for races.  Its first node decides.
        self.checks_races = False
        #: What to add to this host's monotonic clock to get that of the cluster's founder.
        self.clock_offset_ns = 0
        self.epoch = 1
        self.cluster = secrets.token_bytes(16)
        #: The ``host:port`` at which this node listens for other nodes; empty if it is not listening.
        self.address = ""
        #: Live nodes, including this one, in ascending order.
        self.nodes: list[int] = [0]
        #: The coordinator has declared every node with a lower number dead, unless it is in `nodes`.
        self.decided = 1
        self.group_config = GroupConfig()

    def set_address(self, address: str) -> None:
        """Record where this node listens."""
        self.address = address

    def expect_coordinator(self, node: int) -> None:
        """Treat the node that this one asks to join as the coordinator."""
        self.coordinator = node

    def use_etcd(self, url: str) -> None:
        """Record that the metadata is in etcd, so the cluster survives its coordinator."""
        self.etcd = url

    def enable_race_check(self) -> None:
        """Record that the cluster checks for races."""
        self.checks_races = True

    def set_clock(self, now_ns: int) -> None:
        """Make `clock_ns` continue from the coordinator's time."""
        self.clock_offset_ns = now_ns - time.monotonic_ns()

    def clock_ns(self) -> int:
        """Return the time on a monotonic clock that all possible coordinators share."""
        return time.monotonic_ns() + self.clock_offset_ns


class Messenger(ClusterView):
    """Sends metadata messages, and passes each one that arrives to the handler for its kind."""

    def __init__(self, inbox: Inbox, shut_down: Callable[[str], None], mesh: int) -> None:
        super().__init__()
        self.shut_down = shut_down
        self._handlers: dict[int, tuple[Sender, Handler]] = {}
        self._announcements: dict[int, AnnouncementHandler] = {}
        #: Open links by node number.
        self.links: dict[int, Link] = {}
        #: Nodes with lower numbers connect to each other when they join.
        self.mesh = mesh
        #: `reach` needs a link to a node.  `Peering` adopts one, which connects in the background.
        self.on_link_needed: Event[int] = Event()
        #: Precedes each metadata message.
        self.before_send: Event[Link] = Event()
        #: Nodes whose links have closed.  Messages may have been dropped, so a link never opens again.
        self._severed: set[int] = set()
        inbox.families[Family.METADATA] = self._receive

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
            self.on_link_needed(node)
            return self.links[node]
        return link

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

    def send_data(self, link: Link, kind: MetaKind, body: meta.WithData) -> None:
        """Send a message immediately, usually without copying its data."""
        self.before_send(link)
        start = meta.encode_before_data(body)
        header = pack(
            Family.METADATA, kind, 0, self.node, self.epoch, len(start) + len(body.data), 0, 0, 0, 0, 0
        )
        link.send_now(header, start, body.data)

    def _receive(self, link: Link, fields: Fields, payload: memoryview) -> None:
        kind, request = fields.kind, fields.request
        try:
            body = meta.decode(kind, payload)
        except msgspec.MsgspecError as error:
            raise WireError(f"malformed metadata message of kind {kind}: {error}") from None
        if body is None:
            body = fields.region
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
