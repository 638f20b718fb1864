"""Questions to several nodes, and to one."""

from types import SimpleNamespace

import pytest

from dsm.errors import WireError
from dsm.manager.events import Event
from dsm.manager.peers.rpc import TIMEOUT_S, Fanout, RequestNumbers
from dsm.protocol.wire.membership import MetaKind
from dsm.protocol.wire.monitoring.status import SilentNode


class Node:
    """Node 1 of the nodes 0 to 3."""

    def __init__(self):
        self.links = {number: SimpleNamespace(node=number, closed=True, sent=[]) for number in (0, 2, 3)}
        self.handlers, self.timers, self.results, self.asked = {}, [], [], []
        self.lose = Event()
        members = SimpleNamespace(
            node=1,
            nodes=[0, 1, 2, 3],
            links=self.links,
            reach=self.links.get,
            on_node_lost=self.lose,
            on=self.handlers.__setitem__,
            send=lambda link, *words: link.sent.append(words),
        )
        self.fanout = Fanout(
            members,
            lambda seconds, then: self.timers.append((seconds, then)),
            MetaKind.ASK_PAGES,
            MetaKind.PAGES,
            lambda body, reply: self.asked.append((body, reply)),
        )

    def ask(self, nodes, body="?", **options):
        self.fanout.ask(
            nodes, body, lambda answers, silent: self.results.append((answers, list(silent))), **options
        )

    def answer(self, node, number, answer):
        self.handlers[MetaKind.PAGES](
            self.links.get(node) or SimpleNamespace(node=node, closed=False), number, answer
        )


@pytest.fixture
def node():
    return Node()


def test_each_node_is_asked_once(node):
    node.ask([0, 1, 3], "what")
    assert {number: link.sent for number, link in node.links.items()} == {
        0: [(MetaKind.ASK_PAGES, "what", 1)],
        2: [],
        3: [(MetaKind.ASK_PAGES, "what", 1)],
    }
    assert [body for body, _ in node.asked] == ["what"]


def test_the_last_answer_ends_the_question_before_the_timeout(node):
    node.ask([0, 3])
    node.answer(3, 1, "c")
    assert node.results == []
    node.answer(0, 1, "a")
    assert node.results == [({0: "a", 3: "c"}, [])]
    [(seconds, late)] = node.timers
    late()
    assert seconds == TIMEOUT_S and len(node.results) == 1


def test_a_node_that_does_not_answer_in_time_is_silent_and_its_late_answer_ignored(node):
    node.ask([0, 2, 3])
    node.answer(2, 1, "b")
    node.timers[0][1]()
    node.answer(0, 1, "a")
    assert node.results == [({2: "b"}, [SilentNode(0), SilentNode(3)])]


def test_nodes_that_are_not_alive_are_silent_immediately(node):
    node.ask([7, 5])
    assert node.results == [({}, [SilentNode(5), SilentNode(7)])] and not node.timers


def test_an_answer_counts_once_and_only_for_its_question(node):
    node.ask([0, 3])
    node.ask([0, 3])
    node.answer(0, 1, "a")
    node.answer(0, 1, "again")
    node.answer(3, 2, "other")
    node.answer(3, 1, "c")
    assert node.results == [({0: "a", 3: "c"}, [])]


def test_an_invalid_answer_is_refused_and_still_missing(node):
    def check(answer):
        if answer != "good":
            raise WireError("no answer")

    node.ask([0], check=check)
    with pytest.raises(WireError, match="no answer"):
        node.answer(0, 1, "bad")
    node.answer(0, 1, "good")
    assert node.results == [({0: "good"}, [])]


def test_a_node_without_a_link_is_silent_immediately(node):
    del node.links[3]
    node.ask([0, 3])
    node.answer(0, 1, "a")
    assert node.results == [({0: "a"}, [SilentNode(3)])]


def test_this_node_may_answer_later_too(node):
    node.ask([0, 1])
    node.answer(0, 1, "a")
    assert node.results == []
    [(_, reply)] = node.asked
    reply("b")
    assert node.results == [({0: "a", 1: "b"}, [])]


def test_no_answer_is_sent_over_a_closed_link(node):
    node.handlers[MetaKind.ASK_PAGES](node.links[0], 7, "what")
    node.handlers[MetaKind.ASK_PAGES](node.links[2], 8, "what")
    node.links[0].closed = False
    for _, reply in node.asked:
        reply("b")
    assert (node.links[0].sent, node.links[2].sent) == ([(MetaKind.PAGES, "b", 7)], [])


def test_a_node_that_is_lost_is_not_waited_for(node):
    node.ask([0, 3])
    node.ask([3])
    node.answer(0, 1, "a")
    node.lose(3)
    node.lose(2)
    assert node.results == [({0: "a"}, [SilentNode(3)]), ({}, [SilentNode(3)])]


def test_a_question_to_one_node_has_no_timeout(node):
    told = []
    node.fanout.ask_one(2, "what", told.append)
    node.fanout.ask_one(3, "what", told.append)
    assert node.links[2].sent == [(MetaKind.ASK_PAGES, "what", 1)] and not node.timers
    node.answer(2, 1, "b")
    assert told == ["b"]
    node.lose(3)
    assert told == ["b", None]


@pytest.mark.parametrize("other", [1, 7, -1])
def test_a_question_to_this_node_or_a_dead_one_has_no_answer(node, other):
    told = []
    node.fanout.ask_one(other, "what", told.append)
    assert told == [None]


@pytest.mark.parametrize("number", [0, 2, 1 << 31])
def test_an_answer_without_a_question_is_refused(node, number):
    node.ask([0])
    with pytest.raises(WireError, match="which was never sent"):
        node.answer(0, number, "a")


def test_an_answer_of_a_node_that_was_not_asked_is_refused(node):
    node.ask([0])
    node.fanout.ask_one(3, "what", node.results.append)
    for number in (1, 2):
        with pytest.raises(WireError, match=f"node 2 replied to request {number}, which was not sent to it"):
            node.answer(2, number, "a")
    node.answer(0, 1, "a")
    node.answer(2, 1, "late")
    assert node.results == [({0: "a"}, [])]


def test_request_numbers_wrap_around_those_in_use():
    numbers = RequestNumbers()
    numbers.issued = 2**32 - 2
    assert [numbers.take({1, 3}) for _ in range(3)] == [2**32 - 1, 2, 4]
