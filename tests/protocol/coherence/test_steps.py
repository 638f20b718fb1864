"""The steps for a page at their limits: invalid messages, long lists, and answers in several parts."""

from random import Random

from dsm._native import lib
from dsm.base.limits import ADDRESS_LOW
from dsm.base.types import RegionInfo, RegionOptions
from dsm.errors import InternalError
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.messages import Flag, Kind, Message, Raise, Send, Wake

PAGES = 64


class Node:
    """Node 0 of four, with one region."""

    def __init__(self, directory):
        options = RegionOptions(nbytes=PAGES * 4096, page_size=4096, home=directory)
        self.engine = Engine(0)
        self.engine.add_region(RegionInfo(1, options, ADDRESS_LOW, (0, 1, 2, 3)))
        self.region = self.engine.regions[1]

    def effects(self, kind):
        return [effect for effect in self.engine.take() if type(effect) is kind]

    def sent(self):
        return [effect.message for effect in self.effects(Send)]

    def receive(self, sender, message):
        assert self.region.check(message, sender) is None
        self.engine.message(message, 0)

    def read_ahead(self, page, count, write=False):
        self.engine.run(lambda: self.region.ask(page, page + count, write, lib.FOR_READ_AHEAD), 0)


def get(node, page, count=1, flags=0, request=1):
    return Message(Kind.GET, 1, page, count, request, node, flags)


def busy_directory():
    """Node 1 owns the first eight pages, and node 2 is fetching page 2 and taking page 5."""
    node = Node(directory=0)
    for message in get(1, 0, 8), get(2, 2), get(2, 5, 1, Flag.WRITE):
        node.receive(message.node, message)
    node.sent()
    return node


def busy_requester():
    """This node has the first two pages, and has requested the next six."""
    node = Node(directory=1)
    node.read_ahead(0, 4, write=True)
    node.read_ahead(4, 4)
    node.receive(1, Message(Kind.DATA, 1, 0, 2, node.sent()[0].request, 0, Flag.WRITE))
    return node


def test_a_message_is_refused_with_a_reason_or_handled_within_its_region():
    random, taken = Random(1), set()
    for make in (busy_directory, busy_requester) * 150:
        node = make()
        for _ in range(30):
            sender, count = random.choice((1, 1, 2, 2, 3, 63)), random.choice((1, 1, 1, 1, 2, 0, 70))
            page = random.choice((0, 2, 2, 4, 5, PAGES - 1, PAGES, (1 << 64) - 1))
            about = random.choice((sender, sender, 0, 0, 2, 1000))
            flags = random.choice((0, 0, 0, 1, 1, 3, 8, 17, 64, random.randrange(256)))
            message = Message(random.randint(1, 14), 1, page, count, random.randint(1, 2), about, flags)
            if reason := node.region.check(message, sender):
                assert "{" not in reason
                continue
            assert 0 < count <= PAGES - page and flags < 32
            taken.add(message.kind)
            try:
                node.engine.message(message, 0)
            except InternalError as error:  # the checks do not cover the states of pages
                assert f"page {page} is " in str(error) or count > 1
            node = make()
    assert taken >= {Kind.GET, Kind.AHEAD, Kind.FETCH, Kind.INVALIDATE, Kind.DATA, Kind.CONFIRM}


def test_many_requests_for_a_busy_page_are_served_in_order():
    node, served = busy_directory(), []
    for number in range(4, 1000):
        node.receive(number, get(number, 2))
    node.receive(2, Message(Kind.CONFIRM, 1, 2, 1, 1, 2))
    while sent := node.sent():
        (fetch,) = sent
        served.append(fetch.node)
        node.receive(fetch.node, Message(Kind.CONFIRM, 1, 2, 1, 1, fetch.node))
    assert served == list(range(4, 1000))
    assert node.region.table.copysets.of(2).bit_count() == 998


def test_idle_pages_of_a_request_pass_the_busy_ones():
    node = busy_directory()
    node.receive(3, get(3, 0, 8))
    assert [(each.page, each.count) for each in node.sent()] == [(0, 2), (3, 2), (6, 2)]


def test_a_request_can_be_answered_in_any_parts():
    node = Node(directory=1)
    node.read_ahead(0, 8)
    (asked,) = node.sent()

    def data(page, count):
        return Message(Kind.DATA, 1, page, count, asked.request, 0, Flag.SPECULATIVE)

    node.receive(2, data(2, 2))
    node.receive(2, data(5, 1))
    node.sent()
    assert node.engine.wanted_runs(data(0, 8)) == [(0, 2), (4, 1), (6, 2)]
    for run in (6, 2), (0, 2), (4, 1):
        node.receive(2, data(*run))
    assert [each.page for each in node.effects(Raise)] == [6, 0, 4]
    assert not node.region.requests()


def test_one_request_serves_any_number_of_threads():
    node = Node(directory=1)
    for waiter in range(500):
        node.engine.fault(1, 0, False, waiter, 0, 0, 0)
    (asked,) = node.sent()
    node.receive(1, Message(Kind.DATA, 1, 0, 1, asked.request, 0))
    assert [each.waiter for each in node.effects(Wake)] == list(range(500))


def test_a_request_that_keeps_waiting_never_calls_python():
    """The manager's wait would otherwise return before it reads the message that ends the transaction."""
    node, checked = busy_directory(), []
    node.region.native.is_incomplete = True
    node.region.performers[lib.DSM_DO_MARK_LOST] = lambda pages, _: checked.append(pages.page)
    node.receive(3, get(3, 2))
    node.receive(3, get(3, 7, 2, request=2))
    node.engine.tick(1)
    assert checked == [8]
