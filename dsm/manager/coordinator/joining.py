"""Implements both sides of the join protocol, and lets the coordinator declare nodes dead.

The new node (`Joining`) connects to the coordinator, receives its number and the list of members, connects to
each member, and reports that it is ready.  The coordinator (`Admission`) then announces the new node to all
members.  The coordinator admits one node at a time, so that each new node knows every earlier one.
In a large cluster, the new node connects only to the coordinator; see `peering`.

The coordinator declares a node dead when its own link to the node closes, or when another member reports that
it cannot reach the node.  With etcd, it first makes sure that it is not the one that is cut off; see
`dsm.manager.metadata.election`.
"""

import time
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial

import msgspec
from msgspec.structs import replace

from dsm.base.limits import JOIN_TIMEOUT_S, JOIN_WAIT_S, OS_PAGE_BYTES
from dsm.base.version import mismatch
from dsm.errors import DSMError, NodeLostError, Status, WireError, error_for, status_of
from dsm.manager.coordinator.broadcast import MembershipBroadcast
from dsm.manager.coordinator.group_config import GroupConfigKeeper
from dsm.manager.metadata.embedded import MetadataStore
from dsm.manager.peers.acceptor import PeerAcceptor, announced_address, numeric_address
from dsm.manager.peers.dialing import Dialer
from dsm.manager.peers.link import Inbox, Link
from dsm.manager.peers.membership import Membership
from dsm.manager.peers.messaging import Sender
from dsm.protocol.wire import membership as meta
from dsm.protocol.wire.control import Failed, NodeAddress
from dsm.protocol.wire.handshake import NO_NODE
from dsm.protocol.wire.header import Family, Fields
from dsm.protocol.wire.membership import MetaKind
from dsm.system.log import logger
from dsm.system.loop import CallLater, Loop
from dsm.system.processes import proc

#: How long a new node pauses before it asks for the coordinator again during an election.
_ELECTION_S = 0.1


class _Redirected(Exception):
    """The node that was asked is not the coordinator.  The argument is the coordinator's address."""


class Joining:
    """The new node's side of the join protocol.

    It may block, because it runs before the manager's loop and the node has no workers yet.

    Parameters
    ----------
    loop
        The manager's loop.
    dialer
        Connects to other nodes.
    members
        Receives the members and the links to them.
    inbox
        Where the links deliver their messages.
    """

    def __init__(self, loop: Loop, dialer: Dialer, members: Membership, inbox: Inbox) -> None:
        self._loop = loop
        self._dialer = dialer
        self._members = members
        self._inbox = inbox
        #: Messages from the coordinator that the loop has yet to handle, oldest first.
        self._early: list[tuple[Fields, bytes]] = []
        members.on(MetaKind.JOIN, self._redirect, Sender.ANYONE)

    def join(self, text: str, prepare: Callable[[meta.Welcome], None]) -> meta.Welcome:
        """Join the cluster of the node at ``host:port``.  Without etcd, that must be the coordinator.

        `prepare` is called before this node becomes a member, and may raise an error to prevent that.

        Raises
        ------
        AuthenticationError
            A node cannot be reached, or refuses this one.
        NodeLostError
            The coordinator does not answer in time.
        """
        members = self._members
        link, welcome = self._apply(text)
        members.set_clock(welcome.clock_ns)
        for member in members.enter(welcome):
            self._connect(member.address, member.node, welcome.node)
        prepare(welcome)
        members.send(link, MetaKind.READY)
        link.flush()
        self._wait_for(link, meta.Members, JOIN_TIMEOUT_S)
        return welcome

    def _apply(self, text: str) -> tuple[Link, meta.Welcome]:
        """Ask to join, and follow redirections until the coordinator answers."""
        members = self._members
        deadline = time.monotonic() + JOIN_WAIT_S
        while True:
            link = self._connect(text, None, NO_NODE)
            members.expect_coordinator(link.node)
            own = announced_address(members.address, link.sock.getsockname()[0])
            join = meta.Join(own, proc.host_identity(), numeric=numeric_address(own))
            members.send(link, MetaKind.JOIN, join)
            link.flush()
            try:
                return link, self._wait_for(link, meta.Welcome, deadline - time.monotonic())
            except _Redirected as redirection:
                members.links.pop(link.node).close()
                if time.monotonic() > deadline:
                    raise NodeLostError(
                        "cannot join: the cluster has no coordinator. Check that its nodes can reach etcd."
                    ) from None
                if not redirection.args[0]:
                    time.sleep(_ELECTION_S)
                text = redirection.args[0] or text

    def _redirect(self, link: Link, _request: int, _join: meta.Join) -> None:
        """Send a new node to the coordinator.  The address is empty during an election."""
        members = self._members
        if link.node >= 0:
            raise WireError("it asked to join twice")
        reply: meta.Reply = Failed(
            Status.AUTHENTICATION,
            f"expected node 0 at {members.address}, but found node {members.node}; join the node that was "
            "started without --join",
        )
        if members.etcd:
            coordinator = members.links.get(members.coordinator)
            reply = NodeAddress(coordinator.peer.strip("?") if coordinator else "")
        members.send(link, MetaKind.REPLY, meta.CoordinatorAnswer(reply))
        link.flush()
        link.close()

    def replay(self) -> None:
        """Handle the messages that arrived before the loop was running, in order of arrival."""
        early, self._early = self._early, []
        for fields, payload in early:
            if coordinator := self._members.links.get(self._members.coordinator):
                coordinator.deliver(fields, payload)
        for link in list(self._members.links.values()):
            link.read()

    def _wait_for[Body: (meta.Welcome, meta.Members)](
        self, link: Link, expected: type[Body], seconds: float
    ) -> Body:
        """Return the coordinator's next message of type `expected`; keep earlier messages for `replay`."""
        deadline = time.monotonic() + seconds
        while True:
            fields, payload = self._blocking_message(link, deadline)
            kind = fields.kind
            if fields.family != Family.METADATA:
                raise WireError("the coordinator sent pages or calls, but this node has not joined yet")
            try:
                body = meta.decode(kind, payload)
            except msgspec.MsgspecError as error:
                raise WireError(f"malformed metadata message of kind {kind}: {error}") from None
            reply = body.body if isinstance(body, meta.CoordinatorAnswer) else None
            if isinstance(reply, Failed):
                raise error_for(reply.status, reply.message)
            if expected is meta.Welcome and isinstance(reply, NodeAddress):
                raise _Redirected(reply.address)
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

    def _connect(self, text: str, node: int | None, claim: int) -> Link:
        """Connect to a node (None: whichever is at the address), and authenticate as node `claim`."""
        dialed = self._dialer.connect(text, node, claim)
        link = Link(self._loop, dialed.sock, self._inbox, dialed.leftover)
        self._members.adopt(dialed.node, link)
        return link

    def _blocking_message(self, link: Link, deadline: float) -> tuple[Fields, memoryview]:
        """Wait for a complete message on a link that the loop is not serving yet."""
        try:
            return link.wait_message(deadline)
        except EOFError:
            raise NodeLostError(
                "the coordinator closed the connection before this node had joined. See its log for the "
                "reason."
            ) from None
        except TimeoutError:
            raise NodeLostError(
                "the coordinator did not admit this node in time: it is stopped, is waiting for etcd, or "
                "other nodes are joining. Try again."
            ) from None
        except OSError as error:
            raise NodeLostError(f"the connection to the coordinator failed: {error}") from None


@dataclass(eq=False, repr=False)
class Admission:
    """The coordinator's side: admits nodes, and declares them dead."""

    #: Keeps members, epochs and regions.
    _store: MetadataStore
    #: Links and live nodes.
    _members: Membership
    #: Closes links of nodes that take too long to join.
    _acceptor: PeerAcceptor
    #: Schedules a callback on the event loop.
    _call_later: CallLater
    #: Number of ranks in the job; 0 without a launcher.
    _ranks: int
    #: Returns the ranks whose processes have exited, with the node on which each one ran.
    _missing: Callable[[], Mapping[int, int]]
    #: Called with each dead node, possibly twice.
    _on_lost: Callable[[int], None]

    def __post_init__(self) -> None:
        #: The node that is joining, and the requests from the nodes that are waiting to join.
        self._joining: Link | None = None
        self._queue: deque[tuple[Link, meta.Join]] = deque()
        self.companies = GroupConfigKeeper(self._store, self._announce)
        self._broadcast = MembershipBroadcast(self._members, self._call_later, lambda: bool(self._queue))
        self._members.coordinate()
        self._members.on_publish.subscribe(self._broadcast.publish)
        self._members.on_unreachable.subscribe(self.link_lost)
        self._members.on_expel.subscribe(self.expel)
        self._members.on(MetaKind.JOIN, lambda link, _, body: self._join(link, body), Sender.ANYONE)
        self._members.on(MetaKind.READY, lambda link, *_: self._ready(link))
        self._members.on(MetaKind.LOST, lambda link, _, node: self._unreachable(link, node))

    def _join(self, link: Link, join: meta.Join) -> None:
        """Admit a new node, or queue it while another one is joining."""
        if link.node >= 0 or link is self._joining or any(link is waiting for waiting, _ in self._queue):
            raise WireError("it asked to join twice")
        if self._joining is not None:
            self._acceptor.cancel_deadline(link)  # its deadline starts when its turn comes
            self._queue.append((link, join))
            return
        members = self._members
        try:
            if reason := mismatch(
                f"the node at {join.address}", join.release, join.byte_order, "the cluster"
            ):
                raise WireError(f"cannot join: {reason}")
            if join.os_page_bytes != OS_PAGE_BYTES:
                raise WireError(
                    f"cannot join: the node at {join.address} has OS pages of {join.os_page_bytes} bytes, "
                    f"but the cluster's have {OS_PAGE_BYTES}. Use hosts with the same `getconf PAGESIZE`"
                )
            node = self._store.add_member(join.address, join.host, joined=False)
        except DSMError as error:
            members.send(link, MetaKind.REPLY, meta.CoordinatorAnswer(Failed(status_of(error), str(error))))
            link.flush()
            return
        self._joining = link
        self._acceptor.cancel_deadline(link)
        members.addresses[node] = join.numeric or join.address
        is_sparse = node >= members.mesh and not members.etcd and not self._store.group_config().replicas
        if is_sparse:
            live = [meta.Member(each, members.addresses.get(each, "")) for each in self._store.nodes()]
        else:
            live = [meta.Member(m.node, m.address) for m in self._store.members() if m.node != node]
        regions = self._store.regions.unpacked_regions()
        welcome = meta.Welcome(node, self._store.epoch(), members.cluster.hex(), self._ranks, live, regions)
        welcome = replace(welcome, mesh=members.mesh, is_sparse=is_sparse, checks_races=members.checks_races)
        ranks = meta.Ranks(dict(self._missing()))
        self._store.when_durable(lambda: self._welcome(link, welcome, ranks))

    def _welcome(self, link: Link, welcome: meta.Welcome, ranks: meta.Ranks) -> None:
        """Give the joining node its number.  From now on, it receives all announcements."""
        members = self._members
        if link.closed:
            link.node = welcome.node
            self.expel([link.node])
            return
        members.adopt(welcome.node, link)
        self._acceptor.set_deadline(
            link, f"it did not connect to every member within {JOIN_TIMEOUT_S:g} s of being admitted"
        )
        if members.etcd:
            welcome = replace(welcome, etcd=members.etcd, clock_ns=members.clock_ns())
        members.send(link, MetaKind.WELCOME, welcome)
        if ranks.missing and (self._ranks or self._store.group_config().replicas):
            members.send(link, MetaKind.RANKS, ranks)
        link.flush()

    def _ready(self, link: Link) -> None:
        """Make the joining node a member, now that it has opened its first links."""
        if link is not self._joining:
            raise WireError(f"node {link.node} reports that it is ready, but it is not joining")
        self._acceptor.cancel_deadline(link)
        logger.info("node %d joined from %s", link.node, link.peer)
        self._store.mark_joined(link.node)
        self._joining = None
        self.companies.replan()
        self._admit_next()

    def _unreachable(self, link: Link, node: int) -> None:
        """Drop a node that another member cannot reach, by closing the link to it."""
        if node in (self._members.node, link.node) or node > self._members.highest:
            raise WireError(
                f"invalid LOST message: node {link.node} reports that it cannot reach node {node}, "
                "which is the coordinator, the sender itself or an unknown node"
            )
        other = self._members.links.get(node)
        if other is not None:
            other.lose(f"node {link.node} cannot reach it")

    def link_lost(self, link: Link, reason: str) -> None:
        """Handle a link that has closed.  With etcd, the election decides when to expel a member."""
        is_member = link.node in self._store.nodes()
        if is_member and not link.leaving:
            logger.warning("node %d is lost: %s", link.node, reason)
        if link is self._joining or (is_member and not self._members.etcd):
            self.expel([link.node])

    def expel(self, nodes: list[int]) -> None:
        """Declare nodes dead."""
        for node in nodes:
            self._store.remove_member(node)
        if self._joining is not None and self._joining.node in nodes:
            self._admit_next()
        if not self._members.group_config.replicas and not self._members.etcd:
            for node in nodes:  # barriers can then name the ranks that died
                self._on_lost(node)
        self.companies.replan()
        for node in nodes:  # the new leaders must be in place first
            self._store.when_durable(partial(self._on_lost, node))

    def _admit_next(self) -> None:
        self._joining = None
        while self._queue and self._joining is None:
            link, join = self._queue.popleft()
            if not link.closed:
                self._join(link, join)

    def _announce(self) -> None:
        """Send the list of live nodes to every node."""
        store = self._store
        decided = store.next_node() - (self._joining is not None)
        body = meta.Members(store.epoch(), list(store.nodes()), decided, store.group_config())
        store.when_durable(lambda: self._members.update(body))
