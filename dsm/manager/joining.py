"""Implements both sides of the join protocol, and lets the coordinator declare nodes dead.

The new node (`Joining`) connects to the coordinator, receives its number and the list of members, connects to
each member, and reports that it is ready.  The coordinator (`Admission`) then announces the new node to all
members.  The coordinator admits one node at a time, so that each new node knows every earlier one.

The coordinator declares a node dead when its own link to the node closes, or when another member reports that
it cannot reach the node.
"""

from __future__ import annotations

import secrets
import socket
import time
from collections import deque
from collections.abc import Callable
from typing import TypeVar

import msgspec

from dsm import proc
from dsm.errors import AuthenticationError, DSMError, NodeLostError, WireError, error_for, status_of
from dsm.limits import HANDSHAKE_TIMEOUT_S, JOIN_TIMEOUT_S, JOIN_WAIT_S
from dsm.log import logger
from dsm.loop import Loop
from dsm.manager import validation
from dsm.manager.acceptor import PeerAcceptor, announced_address, parse_address
from dsm.manager.companies import RosterKeeper
from dsm.manager.link import Inbox, Link
from dsm.manager.membership import Membership, Sender
from dsm.manager.metadata.store import MetadataStore
from dsm.wire import membership as meta
from dsm.wire.control import Failed
from dsm.wire.handshake import NO_CLUSTER, NO_NODE, NONCE_BYTES, NodeHandshake
from dsm.wire.header import Family, Fields
from dsm.wire.membership import MetaKind

_Body = TypeVar("_Body", meta.Welcome, meta.Members)


class Joining:
    """The new node's side of the join protocol.

    It may block, because it runs before the manager's loop and the node has no workers yet.

    Parameters
    ----------
    loop
        The manager's loop.
    secret
        The cluster's secret.
    members
        Receives the members and the links to them.
    inbox
        Where the links deliver their messages.
    """

    def __init__(self, loop: Loop, secret: bytes, members: Membership, inbox: Inbox) -> None:
        self._loop = loop
        self._secret = secret
        self._members = members
        self._inbox = inbox
        #: Messages from the coordinator that the loop has yet to handle, oldest first.
        self._early: list[tuple[Fields, bytes]] = []

    def join(self, text: str) -> meta.Welcome:
        """Join the cluster whose coordinator is at ``host:port``.

        Raises
        ------
        AuthenticationError
            A node cannot be reached, or refuses this one.
        NodeLostError
            The coordinator does not answer in time.
        """
        members = self._members
        link = self._connect(text, 0, NO_NODE)
        own = announced_address(members.address, link.sock.getsockname()[0])
        members.send(link, MetaKind.JOIN, meta.Join(own, proc.host_identity()))
        link.flush()
        welcome = self._wait_for(link, meta.Welcome, JOIN_WAIT_S)
        validation.from_coordinator(welcome, welcome.node)
        members.node = welcome.node
        members.epoch = welcome.epoch
        members.cluster = bytes.fromhex(welcome.cluster)
        for member in welcome.members:
            if member.node != 0:
                self._connect(member.address, member.node, welcome.node)
        members.nodes = sorted([member.node for member in welcome.members] + [welcome.node])
        members.decided = welcome.node + 1
        members.send(link, MetaKind.READY)
        link.flush()
        self._wait_for(link, meta.Members, JOIN_TIMEOUT_S)
        return welcome

    def replay(self) -> None:
        """Handle the messages that arrived before the loop was running, in order of arrival."""
        early, self._early = self._early, []
        for fields, payload in early:
            if 0 in self._members.links:
                self._members.links[0].deliver(fields, payload)
        for link in list(self._members.links.values()):
            link.read()

    def _wait_for(self, link: Link, expected: type[_Body], seconds: float) -> _Body:
        """Return the coordinator's next message of type `expected`; keep earlier messages for `replay`."""
        deadline = time.monotonic() + seconds
        while True:
            fields, payload = self._blocking_message(link, deadline)
            kind = fields[3]
            if fields[2] != Family.METADATA:
                raise WireError("the coordinator sent pages or calls, but this node has not joined yet")
            try:
                body = meta.decode(kind, payload)
            except msgspec.MsgspecError as error:
                raise WireError(f"malformed metadata message of kind {kind}: {error}") from None
            if isinstance(body, meta.CoordinatorAnswer) and isinstance(body.body, Failed):
                raise error_for(body.body.status, body.body.message)
            if isinstance(body, expected) and not isinstance(body, meta.Members):
                return body
            if isinstance(body, meta.Members) and self._members.node not in body.nodes:
                continue  # a later MEMBERS message, which includes this node, supersedes it
            self._early.append((fields, bytes(payload)))
            if isinstance(body, expected):
                return body
            if expected is meta.Welcome:
                raise WireError(
                    f"cannot join: expected WELCOME from the coordinator, got message kind {kind}"
                )

    def _connect(self, text: str, node: int, claim: int) -> Link:
        """Connect to a node, and authenticate as node `claim`."""
        try:
            sock = socket.create_connection(parse_address(text), timeout=HANDSHAKE_TIMEOUT_S)
        except OSError as error:
            raise AuthenticationError(
                f"cannot connect to node {node} at {text}: {error}. Check that its manager is running."
            ) from None
        nonce = secrets.token_bytes(NONCE_BYTES)
        cluster = NO_CLUSTER if claim == NO_NODE else self._members.cluster
        client = NodeHandshake(self._secret, nonce, node=claim, cluster=cluster)
        try:
            sock.sendall(client.start())
            while not client.done:
                data = sock.recv(4096)
                if not data:
                    raise AuthenticationError(f"node {node} at {text} closed the connection")
                sock.sendall(client.feed(data))
        except TimeoutError:
            raise AuthenticationError(
                f"node {node} at {text} did not answer within {HANDSHAKE_TIMEOUT_S:g} s"
            ) from None
        except OSError as error:
            raise AuthenticationError(f"the connection to node {node} at {text} failed: {error}") from None
        if client.peer is None or client.peer.node != node:
            found = "an unknown node" if client.peer is None else f"node {client.peer.node}"
            raise AuthenticationError(
                f"expected node {node} at {text}, but found {found}; "
                + ("join the node that was started without --join" if node == 0 else "was it restarted?")
            )
        link = Link(self._loop, sock, self._inbox)
        self._members.adopt(node, link)
        if client.leftover:
            link.reader.feed(client.leftover)
        return link

    def _blocking_message(self, link: Link, deadline: float) -> tuple[Fields, memoryview]:
        """Wait for a complete message on a link that the loop is not serving yet."""
        try:
            while not link.reader.next():
                link.sock.settimeout(max(0.001, deadline - time.monotonic()))
                count = link.sock.recv_into(link.reader.space())
                if not count:
                    raise NodeLostError(
                        "the coordinator closed the connection before this node had joined. See its log for "
                        "the reason."
                    )
                link.reader.fill(count)
        except TimeoutError:
            raise NodeLostError(
                "the coordinator did not admit this node in time: it is stopped, or other nodes are joining. "
                "Try again."
            ) from None
        except OSError as error:
            raise NodeLostError(f"the connection to the coordinator failed: {error}") from None
        finally:
            link.sock.setblocking(False)
        return link.reader.fields, link.reader.payload


class Admission:
    """The coordinator's side: admits nodes, and declares them dead.

    Parameters
    ----------
    store
        Keeps members, epochs and regions.
    members
        Links and live nodes.
    acceptor
        Closes links of nodes that take too long to join.
    ranks
        Number of ranks in the job; 0 without a launcher.
    missing
        Returns the ranks whose processes have exited, with the node on which each one ran.
    on_lost
        Called with each dead node before the other nodes learn about it.
    """

    def __init__(
        self,
        store: MetadataStore,
        members: Membership,
        acceptor: PeerAcceptor,
        ranks: int,
        missing: Callable[[], dict[int, int]],
        on_lost: Callable[[int], None],
    ) -> None:
        self._store = store
        self._members = members
        self._acceptor = acceptor
        self._ranks = ranks
        self._missing = missing
        self._on_lost = on_lost
        #: The node that is joining, and the requests from the nodes that are waiting to join.
        self._joining: Link | None = None
        self._queue: deque[tuple[Link, meta.Join]] = deque()
        #: The number that the next node gets.
        self._next_number = 1
        self.companies = RosterKeeper(store, members, self._announce)
        members.on_unreachable = self._lost
        members.on(MetaKind.JOIN, lambda link, _, body: self._join(link, body), Sender.ANYONE)
        members.on(MetaKind.READY, lambda link, *_: self._ready(link))
        members.on(MetaKind.LOST, lambda link, _, node: self._unreachable(link, node))

    def _join(self, link: Link, join: meta.Join) -> None:
        """Admit a new node, or queue it while another one is joining."""
        if link.node >= 0 or any(link is waiting for waiting, _ in self._queue):
            raise WireError("it asked to join twice")
        if self._joining is not None:
            self._acceptor.cancel_deadline(link)  # its deadline starts when its turn comes
            self._queue.append((link, join))
            return
        members = self._members
        try:
            node = self._store.add_member(join.address, join.host)
        except DSMError as error:
            members.send(link, MetaKind.REPLY, meta.CoordinatorAnswer(Failed(status_of(error), str(error))))
            link.flush()
            return
        self._joining = link
        self._next_number = node + 1
        members.adopt(node, link)
        self._acceptor.set_deadline(
            link, f"it did not connect to every member within {JOIN_TIMEOUT_S:g} s of being admitted"
        )
        live = [meta.Member(m.node, m.address) for m in self._store.members() if m.node in members.nodes]
        regions = self._store.list_regions(named_only=False)
        welcome = meta.Welcome(node, self._store.epoch(), members.cluster.hex(), self._ranks, live, regions)
        members.send(link, MetaKind.WELCOME, welcome)
        if missing := self._missing():
            members.send(link, MetaKind.RANKS, meta.Ranks(missing))
        link.flush()

    def _ready(self, link: Link) -> None:
        """Make the joining node a member, now that it has connected to all existing members."""
        if link is not self._joining:
            raise WireError(f"node {link.node} reports that it is ready, but it is not joining")
        self._acceptor.cancel_deadline(link)
        logger.info("node %d joined from %s", link.node, link.peer)
        self._members.nodes = sorted([*self._members.nodes, link.node])
        self._joining = None
        self.companies.replan()
        self._admit_next()

    def _unreachable(self, link: Link, node: int) -> None:
        """Drop a node that another member cannot reach, by closing the link to it."""
        if node in (0, link.node) or node > self._members.highest:
            raise WireError(
                f"invalid LOST message: node {link.node} reports that it cannot reach node {node}, "
                "which is the coordinator, the sender itself or an unknown node"
            )
        other = self._members.links.get(node)
        if other is not None:
            other.lose(f"node {link.node} cannot reach it")

    def _lost(self, link: Link, reason: str) -> None:
        """Declare a node dead because the link to it has closed."""
        members, node = self._members, link.node
        was_member = members.remove(node)
        if was_member and not link.leaving:
            logger.warning("node %d is lost: %s", node, reason)
        self._store.remove_member(node)
        if link is self._joining:
            self._admit_next()
        has_replicas = members.roster.replicas > 0
        if not has_replicas:
            self._on_lost(node)
        self.companies.replan()
        if was_member:
            members.on_node_lost(node)
        if has_replicas:  # the new leaders must be in place first
            self._on_lost(node)

    def _admit_next(self) -> None:
        self._joining = None
        while self._queue and self._joining is None:
            link, join = self._queue.popleft()
            if not link.closed:
                self._join(link, join)

    def _announce(self) -> None:
        """Send the list of live nodes to every node."""
        members = self._members
        members.decided = self._next_number if self._joining is None else self._joining.node
        members.epoch, members.roster = self._store.epoch(), self._store.roster()
        body = meta.Members(members.epoch, members.nodes, members.decided, members.roster)
        for link in members.links.values():
            members.send(link, MetaKind.MEMBERS, body)
        members.on_change()
