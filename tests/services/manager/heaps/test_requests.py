"""Requests to all nodes about a heap: the reply names the nodes that did not answer."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from dsm.base.types import HeapOptions, HeapRecord
from dsm.errors import Status
from dsm.manager.events import Event
from dsm.protocol.replication.replicator import Replicator
from dsm.protocol.wire.membership import MetaKind
from dsm.protocol.wire.memory import heaps
from dsm.services.manager.heaps.requests import HeapRequests

COUNTS = dict.fromkeys(heaps.PoolCount.__struct_fields__, 0)


class _Link:
    closed = True

    def __init__(self, node):
        self.node = node
        self.requests = []


class _Node:
    """Node 0 of the nodes 0 to 2, with a worker that has opened heap 1."""

    def __init__(self):
        self.answers, self.timers, self.requests = [], [], {}
        self.links = {1: _Link(1), 2: _Link(2)}
        self.handlers = {}
        self.members = SimpleNamespace(
            node=0,
            nodes=[0, 1, 2],
            links=self.links,
            reach=self.links.get,
            send=lambda link, kind, body, request: link.requests.append(request),
            on_node_lost=Event(),
            on=self.handlers.__setitem__,
            on_announcement=self.handlers.__setitem__,
        )
        core = SimpleNamespace(
            sessions=SimpleNamespace(on=self.requests.__setitem__),
            members=self.members,
            loop=SimpleNamespace(call_later=lambda seconds, then: self.timers.append(then)),
            coordinator=SimpleNamespace(ask=self.found),
        )
        pages = SimpleNamespace(frames={}, replicator=Replicator(0, None, None))
        self.heaps = HeapRequests(core, pages, None)
        self.session = SimpleNamespace(
            worker=0,
            closed=False,
            answer=lambda number, body, fds=(): self.answers.append(body),
            fail=lambda number, status, message: self.answers.append((status, message)),
        )
        self.ask(heaps.OpenHeap(self.options))
        self.answers.clear()

    options = HeapOptions("h", "lazy", "pooled", 1 << 20, 0, 4096, "sequential", False)

    def found(self, worker, question, then):
        then(heaps.FoundHeap(HeapRecord(1, self.options), True))

    def ask(self, body):
        self.requests[type(body)](self.session, 2, body)

    def reply(self, node, body):
        self.handlers[MetaKind.HEAP](self.links[node], self.links[node].requests[-1], heaps.PoolReply(body))

    def lose(self, node):
        self.members.nodes.remove(node)
        del self.links[node]
        self.members.on_node_lost(node)


def _counted(node):
    return heaps.HeapCounted((heaps.PoolCount(**COUNTS | {"node": node}),))


@pytest.fixture
def node():
    node = _Node()
    yield node
    node.handlers[MetaKind.HEAP_DROP](1, lambda: None)


def test_a_node_lost_during_a_count_is_silent(node):
    node.ask(heaps.HeapFigures(1))
    for other in (1, 2):
        node.reply(other, heaps.HeapDone())  # its freed blocks are back in their pools
    node.reply(1, _counted(1))
    node.lose(2)
    [counted] = node.answers
    assert ([pool.node for pool in counted.pools], counted.silent) == ([0, 1], (2,))


def test_lost_and_late_nodes_are_silent(node):
    node.ask(heaps.HeapCheck(1))
    node.lose(2)
    assert node.answers == []
    node.timers.pop()()
    node.reply(1, heaps.HeapChecked(""))  # too late
    assert node.answers == [heaps.HeapChecked("", (1, 2))]


def test_a_node_without_a_pool_of_the_heap_is_not_silent(node):
    node.ask(heaps.HeapCheck(1))
    node.reply(1, heaps.HeapDone())
    node.reply(2, heaps.HeapChecked("something"))
    assert node.answers == [heaps.HeapChecked("something", ())]


@pytest.mark.parametrize("lost", [True, False])
def test_listing_blocks_ends_with_a_timeout_or_the_loss_of_the_node(node, lost):
    node.ask(heaps.HeapBlocks(1, 2))
    assert node.answers == []
    if lost:
        node.lose(2)
    else:
        node.timers.pop()()
    [(status, message)] = node.answers
    assert status == Status.PAGE_TIMEOUT and "node 2" in message


def test_a_patient_request_for_blocks_has_no_timeout(node):
    node.ask(heaps.HeapBlocks(1, 2, patient=True))
    assert node.answers == node.timers == []
    node.reply(2, heaps.HeapListed((), False))
    assert node.answers == [heaps.HeapListed((), False)]


REFUSED = heaps.HeapRefused(Status.INTERNAL, "an extent is in no list")


def test_a_node_that_cannot_verify_its_pool_fails_the_check(node):
    node.ask(heaps.HeapCheck(1))
    node.reply(2, heaps.HeapChecked("something"))
    node.reply(1, REFUSED)
    assert node.answers == [
        heaps.HeapChecked("node 1 could not verify its pool: an extent is in no list", ())
    ]


def test_a_node_that_cannot_count_is_silent(node):
    node.ask(heaps.HeapFigures(1))
    for other in (1, 2):
        node.reply(other, heaps.HeapDone())
    node.reply(1, REFUSED)
    node.lose(2)
    [counted] = node.answers
    assert ([pool.node for pool in counted.pools], counted.silent) == ([0], (1, 2))


def test_destroying_a_heap_during_a_count_makes_no_node_silent(node):
    node.ask(heaps.HeapFigures(1))
    node.handlers[MetaKind.HEAP_DROP](1, lambda: None)
    for other in (1, 2):
        node.reply(other, heaps.HeapDone())
    for other in (1, 2):
        node.reply(other, heaps.HeapDone())
    [counted] = node.answers
    assert (counted.pools, counted.silent) == ((), ())
