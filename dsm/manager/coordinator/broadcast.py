"""Tells the nodes which members the coordinator has admitted or declared dead.

A small cluster gets the whole list each time (MEMBERS).  A large one gets only the differences (CHANGES), and
while further nodes are waiting to join, one message covers many new members.  Deaths are never delayed, and
no other metadata message overtakes the announcement of a member.
"""

from bisect import bisect_left
from collections.abc import Callable

from dsm.manager.peers.link import Link
from dsm.manager.peers.membership import Membership
from dsm.protocol.wire import membership as meta
from dsm.protocol.wire.membership import MetaKind
from dsm.system.loop import CallLater

#: The most seconds by which the announcement of a new member is delayed.
_DELAY_S = 0.25


class MembershipBroadcast:
    """The coordinator's record of each node's view of the membership.

    Parameters
    ----------
    members
        Links, live nodes and their addresses.
    call_later
        Schedules a callback on the event loop.
    is_busy
        Returns whether further nodes are waiting to join.
    """

    def __init__(self, members: Membership, call_later: CallLater, is_busy: Callable[[], bool]) -> None:
        self._members = members
        self._call_later = call_later
        self._is_busy = is_busy
        self._latest = meta.Members(members.epoch, members.nodes)
        #: Node -> the first member that it has yet to hear of.  It also lacks all later ones.
        self._behind: dict[int, int] = {}
        self._has_timer = False
        members.before_send.subscribe(self._catch_up)

    def publish(self, latest: meta.Members) -> None:
        """Send a new list of members, or the changes to it."""
        members, known = self._members, set(self._latest.nodes)
        joined, dead = set(latest.nodes) - known, sorted(known.difference(latest.nodes))
        is_whole = members.etcd or latest.group_config.replicas or latest.decided <= members.mesh
        if is_whole or not joined:
            self._flush()  # a node must hear of a member before it hears of its death
        self._latest = latest
        for node, link in members.links.items():
            if is_whole or node not in known:
                members.send(link, MetaKind.MEMBERS, latest)
            elif joined:
                assert not dead, "each join is published on its own"
                self._behind.setdefault(node, min(joined))
            else:
                members.send(
                    link, MetaKind.CHANGES, meta.MemberChanges(latest.epoch, latest.decided, [], dead)
                )
        if not self._is_busy():
            self._flush()
        elif self._behind and not self._has_timer:
            self._has_timer = True
            self._call_later(_DELAY_S, self._expire)

    def _expire(self) -> None:
        self._has_timer = False
        self._flush()

    def _flush(self) -> None:
        for link in self._members.links.values():
            self._catch_up(link)
        self._behind.clear()

    def _catch_up(self, link: Link) -> None:
        first = self._behind.pop(link.node, None)
        if first is not None:
            members, latest = self._members, self._latest
            new = latest.nodes[bisect_left(latest.nodes, first) :]
            joined = [meta.Member(node, members.addresses[node]) for node in new]
            members.send(link, MetaKind.CHANGES, meta.MemberChanges(latest.epoch, latest.decided, joined, []))
