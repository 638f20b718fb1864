"""The coordinator while other nodes have yet to acknowledge its announcements."""

from __future__ import annotations

import sys

import msgspec
import pytest

import dsm
from dsm.base.types import RegionOptions
from dsm.errors import LimitError, Status
from dsm.manager.coordinator.coordinator import Coordinator
from dsm.manager.metadata.embedded import MetadataStore
from dsm.manager.peers.link import Inbox, Traffic
from dsm.manager.peers.membership import Membership
from dsm.protocol.wire import control
from dsm.protocol.wire import membership as meta
from dsm.protocol.wire.header import Family, pack, unpack
from dsm.protocol.wire.membership import MetaKind
from dsm.protocol.wire.memory import mapped_leases
from dsm.services.manager.leases.install import coordinate_leases


class Link:
    """A link that records sent messages as (kind, request, region)."""

    closed = leaving = False
    name = peer = "a peer"

    def __init__(self, node):
        self.node = node
        self.sent = []
        self.traffic = Traffic()

    def send(self, header, payload=None):
        fields = unpack(header)
        self.sent.append((fields[3], fields[10], fields[8]))

    def flush(self):
        pass


class Acceptor:
    """An acceptor without deadlines."""

    def set_deadline(self, link, reason=""):
        pass

    cancel_deadline = set_deadline


class Node:
    """Node 0 of two, which is the coordinator."""

    def __init__(self):
        self.inbox = Inbox()
        self.members = Membership(self.inbox, None, pytest.fail)
        self.link = self.members.links[1] = Link(1)
        self.members.nodes, self.members.decided = [0, 1], 2
        for kind in (MetaKind.REGION_ADD, MetaKind.REGION_DROP, MetaKind.VACATE):
            self.members.on_announcement(kind, lambda body, done: done())
        store = MetadataStore()
        store.add_member("")
        store.add_member("")
        self.timers = {}
        self.coordinator = Coordinator(store, self.members, Acceptor(), self.timers.__setitem__, 0, 1 << 40)
        self.leases = coordinate_leases(self.coordinator, store, self.members, None)

    def receive(self, link, kind, body=None, request=0):
        payload = b"" if body is None else meta.encode(body)
        header = pack(Family.METADATA, kind, 0, max(link.node, 0), 1, len(payload), 0, 0, request, 0, 0)
        self.inbox.families[Family.METADATA](link, unpack(header), memoryview(payload))

    def acknowledge(self, *requests):
        """Let node 1 acknowledge these requests; by default all that it got."""
        for request in requests or [request for _, request, _ in list(self.link.sent)]:
            self.receive(self.link, MetaKind.ACKNOWLEDGE, request=request)


@pytest.fixture
def node():
    node = Node()
    yield node
    node.coordinator.close()


@pytest.fixture
def coordinator(node):
    return node.coordinator


def ask(coordinator, body):
    """Ask a question; return the list to which the answer will be added."""
    answers = []
    coordinator.ask(0, meta.WorkerQuestion(0, body), answers.append)
    return answers


CREATE = control.CreateRegion(RegionOptions(nbytes=4096, name="x"))


def test_a_waiter_is_answered_once_when_its_region_is_filled_or_its_timeout_expires(coordinator, node):
    early, late = (ask(coordinator, control.OpenRegion("x", seconds)) for seconds in (11, 22))
    other = ask(coordinator, control.OpenRegion("y", None))
    creator = ask(coordinator, control.CreateRegion(CREATE.options, ready=False))
    node.acknowledge()
    node.timers[11]()
    assert not late
    ask(coordinator, control.RegionReady(creator[0].region.region))
    node.timers[22]()
    assert [each.status for each in early] == [Status.UNKNOWN_NAME]
    assert late == [meta.KnownRegion(creator[0].region, False)] and not other


def test_a_waiter_that_exits_is_forgotten(coordinator, node):
    waiter = ask(coordinator, control.OpenRegion("x", None))
    ask(coordinator, meta.WorkerGone(0))
    ask(coordinator, CREATE)
    node.acknowledge()
    assert [each.status for each in waiter] == [Status.CLOSED]


def test_a_region_may_be_destroyed_while_it_is_announced(coordinator, node):
    creator = ask(coordinator, CREATE)
    opener = ask(coordinator, control.OpenRegion("x"))
    destroyer = ask(coordinator, control.DestroyRegion("x"))
    assert not creator and not destroyer
    node.acknowledge()
    assert [each.status for each in creator + opener] == [Status.CLOSED] * 2
    assert all("region 'x' was destroyed before it was filled" in each.message for each in creator + opener)
    assert isinstance(destroyer[0], meta.Finished)
    node.link.sent.clear()
    again = ask(coordinator, CREATE)
    node.acknowledge(node.link.sent[0][1])
    assert again[0].created


def test_the_name_of_a_region_that_the_coordinator_cannot_add_stays_free(coordinator, node):
    def refuse(region, done):
        raise LimitError("no descriptors")

    node.members.on_announcement(MetaKind.REGION_ADD, refuse)
    assert ask(coordinator, CREATE)[0].status == Status.LIMIT
    node.members.on_announcement(MetaKind.REGION_ADD, lambda region, done: done())
    assert not ask(coordinator, CREATE), "node 1 has yet to acknowledge it"


def test_creating_a_region_does_not_wait_for_a_joining_node(coordinator, node):
    joiner = Link(-1)
    node.receive(joiner, MetaKind.JOIN, meta.Join("127.0.0.1:1"))
    joiner.sent.clear()
    created = ask(coordinator, CREATE)
    node.acknowledge(node.link.sent[-1][1])
    assert created[0].created
    assert joiner.sent == node.link.sent, "it gets the same announcement"


def _lease(number=1):
    return mapped_leases.CreateLease(bytes([number]) * 16, 5000, 1000, bytes(32), bytes(32))


def test_a_lease_whose_worker_dies_while_it_is_announced_ends(coordinator, node):
    answers = ask(coordinator, _lease())
    kept = []
    coordinator.ask(1, meta.WorkerQuestion(7, _lease(2)), kept.append)
    gone = ask(coordinator, meta.WorkerGone(0))
    node.acknowledge()
    assert [type(each) for each in answers + kept + gone] == [
        control.Failed,
        mapped_leases.LeaseOpened,
        meta.Finished,
    ]
    drops = [region for kind, _, region in node.link.sent if kind == MetaKind.REGION_DROP]
    assert drops == [1] and [row.region for row in node.leases.rows()] == [2]


def test_a_lease_whose_node_dies_while_it_is_announced_ends(coordinator, node):
    kept = []
    coordinator.ask(1, meta.WorkerQuestion(7, _lease()), kept.append)
    node.members.link_lost(node.link, "reset")
    assert [type(each) for each in kept] == [control.Failed]
    assert node.leases.used == 0 == len(node.leases)


def test_the_region_of_a_lease_is_opened_and_destroyed_by_its_key_alone(coordinator, node):
    ask(coordinator, _lease())
    node.acknowledge(node.link.sent[0][1])
    for body in (control.OpenRegion(1), control.DestroyRegion(1)):
        assert ask(coordinator, body)[0].status == Status.NOT_PERMITTED
    own = control.CreateRegion(RegionOptions(nbytes=1, use="lease"))
    assert ask(coordinator, own)[0].status == Status.USAGE
    assert len(node.leases) == 1


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"release": "0.1.0"}, "runs dsm 0.1.0"),
        ({"byte_order": "big"}, "is big-endian"),
        ({"os_page_bytes": 8192}, "has OS pages of 8192 bytes"),
    ],
)
def test_a_node_with_another_version_byte_order_or_os_page_is_refused(node, fields, text):
    joiner, replies = Link(-1), []
    joiner.send = lambda header, payload: replies.append(meta.decode(MetaKind.REPLY, payload).body)
    node.receive(joiner, MetaKind.JOIN, meta.Join("127.0.0.1:1", **fields))
    assert f"the node at 127.0.0.1:1 {text}" in replies[0].message
    assert joiner.node == -1


def test_an_encoded_join_states_the_version_and_byte_order():
    """If they were omitted as defaults, the coordinator would fill in its own."""
    fields = msgspec.msgpack.decode(meta.encode(meta.Join("127.0.0.1:1")))
    assert (fields["release"], fields["byte_order"]) == (dsm.__version__, sys.byteorder)
