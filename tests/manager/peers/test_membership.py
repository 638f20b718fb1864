"""Only the coordinator declares nodes dead; a node that loses a link reports it."""

from __future__ import annotations

import pytest

from dsm.errors import WireError
from dsm.manager.peers.acceptor import announced_address, parse_address
from dsm.manager.peers.link import Inbox, Traffic
from dsm.manager.peers.membership import Membership
from dsm.protocol.wire import membership as meta
from dsm.protocol.wire.header import Family, pack, unpack
from dsm.protocol.wire.membership import Members, MetaKind


class Link:
    closed = leaving = False
    name = "a peer"

    def __init__(self, members, node):
        self.members, self.node = members, node
        self.sent = []
        self.traffic = Traffic()

    def send(self, header, payload=None):
        self.sent.append(unpack(header))

    def lose(self, reason):
        self.closed = True
        self.members.link_lost(self, reason)


class Log:
    def warn(self, kind, line):
        pass


class Node:
    """Node 1 of three; `dead` lists the nodes that it considers dead."""

    def __init__(self):
        self.inbox = Inbox()
        self.members = members = Membership(self.inbox, Log(), pytest.fail)
        members.node, members.nodes, members.decided = 1, [0, 1, 2], 3
        members.links = {node: Link(members, node) for node in (0, 2)}
        self.dead = []
        members.on_node_lost.subscribe(self.dead.append)

    def receive(self, link, kind, body=None):
        payload = b"" if body is None else meta.encode(body)
        header = pack(Family.METADATA, kind, 0, 0, 1, len(payload), 2, 0, 1, 0, 0)
        self.inbox.families[Family.METADATA](link, unpack(header), memoryview(payload))

    def hear(self, epoch, nodes):
        """Let the coordinator announce the live nodes."""
        self.receive(self.members.links[0], MetaKind.MEMBERS, Members(epoch, nodes))


@pytest.fixture
def node():
    return Node()


def test_a_node_is_dead_when_the_coordinator_announces_it(node):
    node.hear(5, [0, 1])
    assert node.dead == [2]
    assert node.members.nodes == [0, 1] and 2 not in node.members.links


def test_a_lost_link_is_reported_and_its_node_stays_alive(node):
    coordinator = node.members.links[0]
    node.members.links[2].lose("reset")
    assert node.dead == []
    assert [(fields[3], fields[8]) for fields in coordinator.sent] == [(MetaKind.LOST, 2)]
    node.hear(5, [0, 1])
    assert node.dead == [2]


def test_a_member_whose_link_was_lost_before_it_was_announced_is_reported(node):
    node.members.nodes = [0, 1]
    coordinator = node.members.links[0]
    node.members.links[2].lose("reset")
    assert coordinator.sent == []
    node.hear(5, [0, 1, 2])
    assert [(fields[3], fields[8]) for fields in coordinator.sent] == [(MetaKind.LOST, 2)]
    node.hear(6, [0, 1])
    assert node.dead == [2]


def test_a_node_shuts_down_without_the_coordinator(node):
    reasons = []
    node.members.shut_down = reasons.append
    node.members.links[0].lose("reset")
    assert reasons == ["the coordinator is lost: reset"]


@pytest.mark.parametrize("kind", [MetaKind.REGION_DROP, MetaKind.MEMBERS])
def test_only_the_coordinator_may_announce_changes(node, kind):
    node.members.on_announcement(MetaKind.REGION_DROP, lambda number, done: done())
    body = Members(5, [0, 1]) if kind == MetaKind.MEMBERS else None
    with pytest.raises(WireError, match="is not the coordinator"):
        node.receive(node.members.links[2], kind, body)


def test_a_node_without_a_number_cannot_ask(node):
    node.members.on(MetaKind.ASK_STATUS, lambda *_: None)
    with pytest.raises(WireError, match="is not a member"):
        node.receive(Link(node.members, -1), MetaKind.ASK_STATUS)


@pytest.mark.parametrize(
    ("listening", "outward", "told"),
    [
        ("0.0.0.0:7000", "10.0.0.2", "10.0.0.2:7000"),
        ("[::]:7000", "fe80::1", "[fe80::1]:7000"),
        ("b:7000", "10.0.0.2", "b:7000"),
    ],
)
def test_a_node_that_listens_on_all_interfaces_announces_its_own_address(listening, outward, told):
    assert announced_address(listening, outward) == told


@pytest.mark.parametrize("text", ["", "host", ":7000", "h:²", "host:65536", "[::1]", "a b:1"])
def test_an_incomplete_address_is_refused(text):
    with pytest.raises(WireError, match="HOST:PORT"):
        parse_address(text)
