"""The fast path at its limits: full lists, invalid messages, and work that the engine adopts halfway."""

from random import Random

import msgspec

from dsm._native import ffi, lib
from dsm.base.limits import ADDRESS_LOW, HOLD_NS
from dsm.base.types import RegionInfo, RegionOptions
from dsm.manager.pages.handover import Handover, message_of
from dsm.manager.peers import validation
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.coherence.hold import key_of
from dsm.protocol.coherence.messages import Flag, Kind, Message, Raise, Send, Wake

PAGES, WAITER = 64, 7


class Node:
    """Node 0 with one region.  Its workers have mapped nothing, so every revocation ends immediately."""

    def __init__(self, directory):
        options = RegionOptions(nbytes=PAGES * 4096, page_size=4096, home=directory)
        info = RegionInfo(1, options, ADDRESS_LOW, (0, 1, 2, 3))
        self.engine = Engine(0)
        self.engine.add_region(info)
        self.region = self.engine.regions[1]
        self.handover = Handover(self.engine)
        self.handover.add_region(info)
        self.native = self.handover.native
        #: The messages that C has sent.
        self.sent = []
        self._callback = ffi.callback("bool(struct dsm_fast *, struct dsm_fast_effect *)", self._perform)
        self.native.perform = self._callback
        self.handover.hand_over(0)

    def _perform(self, _, effect):
        if effect.kind == lib.DSM_DO_SEND:
            self.sent.append(message_of(effect.message))
        return True

    def offer(self, sender, message):
        native = ffi.new("struct dsm_fast_message *", msgspec.structs.astuple(message))
        return lib.dsm_fast_receive(self.native, sender, native, 0)

    def fault(self, page, waiter=WAITER):
        return lib.dsm_fast_fault(self.native, [(1, page, False, waiter, waiter, 0, 0, 0)])

    def read_ahead(self, page, count, flags=0):
        predictor = self.handover.predictor.native
        predictor.queued[0] = 1, flags, lib.FOR_READ_AHEAD, page, page + count
        predictor.queued_count = 1
        lib.dsm_predictor_advance(predictor, 0)

    def snapshot(self):
        table = self.region.table
        return [
            bytes(each) for each in (ffi.buffer(self.native), table.state, table.owner, table.copysets.word)
        ]


def get(node, page, count=1, flags=0, request=1):
    return Message(Kind.GET, 1, page, count, request, node, flags)


def busy_directory():
    """Node 1 owns the first eight pages, and node 2 is fetching page 2 and taking page 5."""
    node = Node(directory=0)
    assert (
        node.offer(1, get(1, 0, 8)) and node.offer(2, get(2, 2)) and node.offer(2, get(2, 5, 1, Flag.WRITE))
    )
    return node


def busy_requester():
    """This node has the first two pages, and has requested the next six."""
    node = Node(directory=1)
    node.read_ahead(0, 4, Flag.WRITE)
    node.read_ahead(4, 4)
    assert node.offer(1, Message(Kind.DATA, 1, 0, 2, node.sent[0].request, 0, Flag.WRITE))
    return node


def test_c_takes_only_valid_messages_and_changes_nothing_for_others():
    random, taken = Random(1), set()
    for make in (busy_directory, busy_requester) * 150:
        node = make()
        for _ in range(30):
            sender, count = random.choice((1, 1, 2, 2, 3, 63)), random.choice((1, 1, 1, 1, 2, 0, 70))
            page = random.choice((0, 2, 2, 4, 5, PAGES - 1, PAGES, (1 << 64) - 1))
            about = random.choice((sender, sender, 0, 0, 2, 1000))
            flags = random.choice((0, 0, 0, 1, 1, 3, 8, 17, 64, random.randrange(256)))
            message = Message(random.randrange(12), 1, page, count, random.randint(1, 2), about, flags)
            before = node.snapshot()
            if not node.offer(sender, message):
                assert node.snapshot() == before, message
                continue
            taken.add(message.kind)
            judge = make()
            judge.handover.take_back(0)
            assert not (judge.region.check(message) or validation.page_message(judge.region, message, sender))
            node = make()
    assert taken >= {Kind.GET, Kind.AHEAD, Kind.FETCH, Kind.INVALIDATE, Kind.DATA, Kind.CONFIRM}


def test_the_engine_adopts_a_full_inbox_in_order():
    node = busy_directory()
    count = 0
    while node.offer(3, get(3, 2, 4, request=count)):  # each splits into several parts that wait
        count += 1
        assert node.native.inbox_count <= len(node.native.inbox)
    node.handover.take_back(0)
    assert count > 100
    for page in 2, 5:
        assert [asked.request for asked, _, _ in node.region.directory.busy[page].queue] == list(range(count))


def test_idle_pages_of_a_request_pass_the_busy_ones():
    node = busy_directory()
    node.sent.clear()
    assert node.offer(3, get(3, 0, 8))
    assert [(each.page, each.count) for each in node.sent] == [(0, 2), (3, 2), (6, 2)]


def test_the_engine_adopts_a_request_whose_middle_was_answered():
    node = Node(directory=1)
    node.read_ahead(0, 8)

    def data(page, count):
        return Message(Kind.DATA, 1, page, count, node.sent[0].request, 0, Flag.SPECULATIVE)

    assert node.offer(2, data(2, 2)) and node.offer(2, data(5, 1))
    node.handover.take_back(0)
    assert node.engine.wanted_runs(data(0, 8)) == [(0, 2), (4, 1), (6, 2)]
    for run in (6, 2), (0, 2), (4, 1):
        node.engine.received(data(*run), 0)
    assert [each.page for each in node.engine.take() if type(each) is Raise] == [6, 0, 4]
    assert not node.region.requester.requests


def test_c_leaves_faults_to_the_engine_when_too_many_threads_wait():
    node = Node(directory=1)
    taken = [node.fault(0, waiter) for waiter in range(40)]
    assert taken == [waiter < len(node.native.waits) for waiter in range(40)]
    node.handover.take_back(0)
    node.engine.received(Message(Kind.DATA, 1, 0, 1, node.sent[0].request, 0), 0)
    assert sum(type(each) is Wake for each in node.engine.take()) == sum(taken)


def test_a_later_fault_in_c_ends_the_hold_time_that_the_engine_began():
    node = Node(directory=1)
    node.engine.fault(1, 0, False, WAITER, 0, 0, 0)
    (asked,) = (each.message for each in node.engine.take() if type(each) is Send)
    node.engine.received(Message(Kind.DATA, 1, 0, 1, asked.request, 0), 0)
    node.handover.hand_over(0)
    assert node.fault(40)
    assert node.offer(1, Message(Kind.DATA, 1, 40, 1, node.sent[0].request, 0))
    node.handover.take_back(0)
    assert node.engine.hold.until(key_of(1, 0), 1, 0) == HOLD_NS


def test_c_revokes_a_page_after_a_hold_time_that_the_engine_began():
    node = Node(directory=1)
    node.engine.fault(1, 0, False, WAITER, 0, 0, 0)
    (asked,) = (each.message for each in node.engine.take() if type(each) is Send)
    node.engine.received(Message(Kind.DATA, 1, 0, 1, asked.request, 0), 0)
    node.handover.hand_over(0)
    assert node.offer(1, Message(Kind.INVALIDATE, 1, 0, 1, 9, 2))
    lib.dsm_fast_mapped(node.native, node.native.holds, 0)
    lib.dsm_fast_tick(node.native, HOLD_NS - 1)
    assert not node.sent
    lib.dsm_fast_tick(node.native, HOLD_NS)
    assert [message.kind for message in node.sent] == [Kind.INVALIDATED]
