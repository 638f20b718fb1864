"""Opens the links of a large cluster on first use.

A link exists as soon as it is needed, and queues messages until it has a connection.  That connection is
always the one that the node with the higher number has dialed.  The lower node only sends a *dial-back
request*: it connects, authenticates and hangs up, and the higher node then dials back.  So two nodes that
dial at the same time still agree on one connection.

Links, connections and timers arrive as arguments, so the simulator runs this code unchanged.
"""

import socket
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from dsm.base.limits import JOIN_WAIT_S
from dsm.errors import DSMError, LimitError
from dsm.manager.events import Event
from dsm.manager.peers.dialing import Dialed
from dsm.manager.peers.link import Link
from dsm.manager.peers.membership import Membership
from dsm.system.loop import CallLater


@dataclass(eq=False, repr=False)
class Peering:
    """Finds a connection for each link that `Messenger.reach` opens."""

    #: Links, live nodes and their addresses.
    _members: Membership
    #: Returns a link without a connection.
    _new_link: Callable[[], Link]
    #: See `Dialer.start`.
    _dial: Callable[[str, int, Callable[[Dialed | DSMError], None]], Callable[[], None]]
    #: Schedules a callback on the event loop.
    _call_later: CallLater
    #: Tells the user why a dial has failed.
    _warn: Callable[[str], None]

    def __post_init__(self) -> None:
        #: Node -> the function that cancels the unfinished dial or dial-back request.
        self._dials: dict[int, Callable[[], None]] = {}
        #: New nodes that a peer has mentioned before the coordinator announced them.
        self._unannounced: set[int] = set()
        self.on_connected: Event[[]] = Event()
        self._members.on_link_needed.subscribe(self._open)
        self._members.on_adopted.subscribe(self._review)

    def _open(self, node: int) -> None:
        members, link = self._members, self._new_link()
        members.adopt(node, link)
        members.unconnected.add(node)
        if node < members.decided:
            self._start(node)
        else:
            self._unannounced.add(node)
            self._call_later(JOIN_WAIT_S, partial(self._expire, link))

    def _expire(self, link: Link) -> None:
        if link.node in self._unannounced & self._members.unconnected:
            link.lose(f"the coordinator did not announce it within {JOIN_WAIT_S:g} s")

    def _review(self) -> None:
        """Dial the nodes that have just been announced, and stop dialing dead ones."""
        members = self._members
        for node in sorted(self._unannounced):
            if node < members.decided:
                self._unannounced.remove(node)
                self._start(node)
        for node in self._dials.keys() - members.links.keys():
            self._dials.pop(node)()

    def _start(self, node: int) -> None:
        members = self._members
        # With replicas, every node opens all its links, so there is no need to request a dial-back.
        if node in members.unconnected and (node < members.node or not members.group_config.replicas):
            self._dials[node] = self._dial(members.addresses.get(node, ""), node, partial(self._dialed, node))

    def _dialed(self, node: int, result: Dialed | DSMError) -> None:
        members = self._members
        del self._dials[node]
        if isinstance(result, Dialed):
            if node < members.node and node in members.unconnected:
                self._attach(node, result.sock, result.leftover)
            else:
                result.sock.close()
        elif node in members.unconnected:
            self._warn(f"node {members.node} cannot reach node {node}: {result}")
            if isinstance(result, LimitError):  # reporting the peer would expel a healthy node
                members.shut_down(str(result))
            else:
                members.links[node].lose(str(result))

    def accepted(self, node: int, sock: socket.socket, leftover: bytes) -> None:
        """Take a connection or a dial-back request that has passed `Membership.objection`."""
        members = self._members
        if node < members.node:
            sock.close()
            members.reach(node)
            return
        if node not in members.links:
            members.adopt(node, self._new_link())
        self._attach(node, sock, leftover)

    def _attach(self, node: int, sock: socket.socket, leftover: bytes) -> None:
        link = self._members.links[node]
        self._members.unconnected.discard(node)
        link.attach(sock, leftover)
        link.name = link.peer
        self.on_connected()
        link.read()
