"""Cached locks: several managers' synchronization over links that deliver messages in order."""

from collections import deque

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from dsm.base.types import SyncObject
from dsm.errors import InternalError, Status, WireError
from dsm.manager.sync.ordering import Ordering
from dsm.manager.sync.router import Sync
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.sync.cached_lock import CachedLocks
from dsm.protocol.sync.home import SyncHome
from dsm.protocol.sync.state import Reply
from dsm.protocol.wire.calls import (
    Cause,
    Op,
    Returned,
    SyncKind,
    cause_word,
    notify_word,
    returned_of,
    returned_word,
)
from dsm.protocol.wire.header import Family, pack, unpack
from helpers.matrix import repeats

LOCK, CONDITION = 7, 8
RETURN = SyncKind.RETURN
NODES = 3


class Link:
    """One direction of a connection, with the messages that have not arrived."""

    def __init__(self, node):
        self.node = node
        self.sent = deque()

    def send(self, header, payload=None):
        self.sent.append(header)


class Nodes:
    """The synchronization of several managers; a call is identified by its waiter."""

    def __init__(self, nodes=NODES, defer=False):
        self.replies = []
        self.timers = []
        #: Callbacks of deferred memory releases that are not finished, by node.
        self.unfinished = [deque() for _ in range(nodes)]
        self.links = {(a, b): Link(a) for a in range(nodes) for b in range(nodes) if a != b}
        self.links_of = [{b: self.links[a, b] for b in range(nodes) if b != a} for a in range(nodes)]
        self.syncs = [self._sync(node, defer) for node in range(nodes)]
        self.calls = 0
        self.open(SyncObject(LOCK, "lock", "best", 0))

    def _sync(self, node, defer):
        ordering = Ordering(Engine(node).fence, driver=None)
        if defer:
            ordering.release_now = self.unfinished[node].append
        links = self.links_of[node]

        def wake(waiter, status, result):
            self.replies.append((waiter, Status(status), result))

        return Sync(node, links, wake, lambda seconds, do: self.timers.append(do), ordering)

    def open(self, info):
        for sync in self.syncs:
            sync.add_object(info)
        self.syncs[0].create(info)

    def call(self, node, op, worker=0, token=1, b=0):
        self.calls += 1
        self.syncs[node].call(op, LOCK, token, b, 0, self.calls, worker)
        return self.calls

    def acquire(self, node, worker=0, token=1):
        return self.call(node, Op.LOCK_ACQUIRE, worker, token)

    def release(self, node, worker=0, token=1, inconsistent=False):
        self.syncs[node].post(Op.LOCK_RELEASE, LOCK, token, int(inconsistent), 0, 0, worker)

    def deliver(self, sender, receiver):
        """Deliver the next message; return its kind."""
        fields = unpack(self.links[sender, receiver].sent.popleft())
        # The receiver knows the sender by its own end of the link.
        self.syncs[receiver].message(Link(sender), fields, memoryview(b""))
        return fields[3]

    def run(self):
        """Deliver all messages; return how many there were."""
        count = 0
        while True:
            pending = [key for key, link in self.links.items() if link.sent]
            if not pending:
                return count
            for key in pending:
                self.deliver(*key)
                count += 1

    def take_replies(self):
        replies, self.replies = self.replies, []
        return [(waiter, status) for waiter, status, _ in replies]

    def lend(self, node, worker=0, token=1):
        """Lend the lock to a node: one of its threads acquires it twice, and holds it."""
        self.acquire(node, worker, token)
        self.run()
        self.release(node, worker, token)
        self.acquire(node, worker, token)
        self.run()
        assert LOCK in self.syncs[node].lending
        self.take_replies()


@pytest.fixture
def nodes():
    """The lock's home is node 0; it is lent to node 1, where worker 0 holds it."""
    nodes = Nodes()
    nodes.lend(1)
    return nodes


def test_a_lock_that_alternates_between_nodes_is_not_lent():
    nodes = Nodes()
    for node in (1, 2, 1, 2):
        nodes.acquire(node)
        nodes.run()
        nodes.release(node)
        nodes.run()
    assert not any(LOCK in sync.lending for sync in nodes.syncs)


def test_workers_of_a_node_pass_a_cached_lock_on_without_messages(nodes):
    for turn in range(20):
        other = nodes.acquire(1, worker=(turn + 1) % 2)
        assert nodes.take_replies() == []
        nodes.release(1, worker=turn % 2)
        assert nodes.take_replies() == [(other, Status.OK)]
    assert nodes.run() == 0


def test_a_free_cached_lock_goes_to_the_node_that_requests_it(nodes):
    nodes.release(1)
    waits = nodes.acquire(2)
    assert nodes.run() == 4, "acquire, recall, return, reply"
    assert nodes.take_replies() == [(waits, Status.OK)]


def test_a_recalled_lock_returns_with_its_holder(nodes):
    local = nodes.acquire(1, worker=1)
    waits = nodes.acquire(2)
    nodes.run()
    assert nodes.take_replies() == []
    assert LOCK not in nodes.syncs[1].lending
    nodes.release(1)
    nodes.run()
    assert nodes.take_replies() == [(local, Status.OK)], "the next thread on the same node goes first"
    nodes.release(1, worker=1)
    nodes.run()
    assert nodes.take_replies() == [(waits, Status.OK)]


def test_a_recalled_lock_returns_after_the_deferred_memory_release():
    nodes = Nodes(defer=True)
    nodes.lend(1)
    nodes.release(1)
    waits = nodes.acquire(2)
    nodes.run()
    assert nodes.take_replies() == []
    local = nodes.acquire(1, worker=1)
    assert nodes.take_replies() == [], "the lock is returning"
    [finish] = nodes.unfinished[1]
    finish()
    nodes.run()
    assert nodes.take_replies() == [(waits, Status.OK)]
    nodes.release(2)
    nodes.run()
    assert nodes.take_replies() == [(local, Status.OK)]


def test_the_node_queues_its_calls_that_crossed_the_grant():
    nodes = Nodes()
    nodes.acquire(1)
    nodes.run()
    first, second = nodes.acquire(1, worker=1), nodes.acquire(1, worker=2)
    assert nodes.deliver(1, 0) == Op.LOCK_ACQUIRE  # the second is still on its way
    nodes.release(1)
    third = nodes.acquire(1, worker=3)
    nodes.take_replies()
    nodes.run()
    assert nodes.take_replies() == [(first, Status.OK)]
    assert LOCK in nodes.syncs[1].lending
    for worker, waiter in ((1, second), (2, third)):
        nodes.release(1, worker=worker)
        assert nodes.take_replies() == [(waiter, Status.OK)]
    assert nodes.run() == 0


def test_a_cancel_that_crosses_the_grant_ends_the_call():
    nodes = Nodes()
    nodes.acquire(1)
    nodes.run()
    nodes.release(1)
    nodes.acquire(1, worker=1)
    cancelled = nodes.acquire(1, worker=2)
    nodes.syncs[1].cancel(cancelled)
    nodes.take_replies()
    nodes.run()
    assert (cancelled, Status.CANCELLED) in nodes.take_replies()
    nodes.release(1, worker=1)
    assert nodes.take_replies() == []


def test_a_call_that_waits_for_a_cached_lock_is_cancelled_immediately(nodes):
    waits = nodes.acquire(1, worker=1)
    assert nodes.syncs[1].cancel(waits)
    assert nodes.take_replies() == [(waits, Status.CANCELLED)]
    nodes.release(1)
    assert (nodes.take_replies(), nodes.run()) == ([], 0)


def test_a_lock_lent_for_a_withdrawn_call_returns():
    nodes = Nodes()
    nodes.acquire(1)
    nodes.run()
    nodes.release(1)
    withdrawn = nodes.acquire(1, worker=1)
    waits = nodes.acquire(1, worker=2)
    nodes.syncs[1].cancel(withdrawn)
    nodes.take_replies()
    while nodes.timers:
        nodes.timers.pop()()
    assert nodes.take_replies() == [(withdrawn, Status.CANCELLED)]
    nodes.run()
    assert nodes.take_replies() == [(waits, Status.OK)]
    assert nodes.syncs[0].home.describe()[0].waiting == ()


def test_a_worker_that_dies_before_its_withdrawn_call_is_undone_counts_as_an_owner():
    nodes = Nodes()
    withdrawn = nodes.acquire(2)
    nodes.syncs[2].cancel(withdrawn)
    nodes.timers.pop()()
    assert nodes.take_replies() == [(withdrawn, Status.CANCELLED)]
    nodes.syncs[2].remove_worker(0, rank=5, died=True)
    nodes.run()
    waits = nodes.acquire(0)
    assert nodes.take_replies() == [(waits, Status.OWNER_DIED)]


def test_a_cached_lock_refuses_recursion_and_release_by_another_thread(nodes):
    again = nodes.acquire(1)
    released = nodes.call(1, Op.LOCK_RELEASE, worker=1)
    assert nodes.take_replies() == [(again, Status.USAGE), (released, Status.NOT_OWNER)]
    assert nodes.run() == 0


def test_the_next_owner_on_the_same_node_learns_of_a_death(nodes):
    waits = nodes.acquire(1, worker=1)
    nodes.syncs[1].remove_worker(0, rank=5, died=True)
    assert nodes.replies == [(waits, Status.OWNER_DIED, cause_word(Cause.DIED, 1, 5))]
    nodes.release(1, worker=1, inconsistent=True)
    nodes.take_replies()
    nodes.acquire(1, worker=2)
    assert nodes.replies[0][1:] == (Status.OWNER_DIED, cause_word(Cause.DIED, 1, 5))
    nodes.release(1, worker=2)
    nodes.take_replies()
    nodes.acquire(1, worker=3)
    assert nodes.replies[0][1:] == (Status.OK, 0)


def test_the_next_owner_on_another_node_learns_of_a_death(nodes):
    waits = nodes.acquire(2)
    nodes.syncs[1].remove_worker(0, rank=5, died=True)
    nodes.run()
    assert nodes.replies == [(waits, Status.OWNER_DIED, cause_word(Cause.DIED, 1, 5))]


def test_a_death_that_was_not_repaired_is_reported_on_the_next_node(nodes):
    waits = nodes.acquire(1, worker=1)
    nodes.syncs[1].remove_worker(0, rank=5, died=True)
    assert nodes.take_replies() == [(waits, Status.OWNER_DIED)]
    nodes.acquire(2)
    nodes.run()  # the lock returns with its holder
    nodes.release(1, worker=1, inconsistent=True)
    nodes.run()
    assert nodes.replies[0][1:] == (Status.OWNER_DIED, cause_word(Cause.DIED, 1, 5))


def test_free_locks_return_when_a_worker_departs(nodes):
    nodes.release(1)
    nodes.syncs[1].remove_worker(0, rank=0, died=False)
    nodes.run()
    nodes.syncs[0].remove_node(1)
    waits = nodes.acquire(2)
    nodes.run()
    assert nodes.take_replies() == [(waits, Status.OK)]


def test_the_death_of_the_borrower_counts_as_the_death_of_an_owner(nodes):
    nodes.release(1)
    waits = nodes.acquire(2)
    nodes.syncs[0].remove_node(1)
    nodes.links[0, 1].sent.clear()
    nodes.links[2, 0].sent and nodes.deliver(2, 0)
    nodes.deliver(0, 2)
    assert nodes.replies == [(waits, Status.OWNER_DIED, cause_word(Cause.NODE_DIED, 1))]


def test_waits_for_a_cached_lock_end_when_its_home_dies(nodes):
    waits = nodes.acquire(1, worker=1)
    nodes.syncs[1].remove_node(0)
    assert nodes.take_replies() == [(waits, Status.PAGE_LOST)]
    assert LOCK not in nodes.syncs[1].lending


def test_an_operation_on_a_condition_returns_its_lock(nodes):
    nodes.open(SyncObject(CONDITION, "condition", "c", 0, LOCK))
    local = nodes.acquire(1, worker=1)
    waits = nodes.call(1, Op.CONDITION_WAIT, b=CONDITION)
    nodes.run()
    assert nodes.take_replies() == [(local, Status.OK)]
    notified = nodes.call(1, Op.CONDITION_NOTIFY, worker=1, b=notify_word(CONDITION, 1))
    nodes.release(1, worker=1)
    nodes.run()
    assert nodes.take_replies() == [(notified, Status.OK), (waits, Status.OK)]
    assert LOCK not in nodes.syncs[1].lending


def test_only_the_holder_of_a_cached_lock_can_wait_for_its_condition(nodes):
    nodes.open(SyncObject(CONDITION, "condition", "c", 0, LOCK))
    waits = nodes.call(1, Op.CONDITION_WAIT, worker=1, b=CONDITION)
    assert nodes.take_replies() == [(waits, Status.NOT_OWNER)]


def test_the_borrower_describes_the_holder_of_a_cached_lock(nodes):
    nodes.acquire(1, worker=1)
    [home] = nodes.syncs[0].home.describe()
    assert (home.lent, home.holder, home.waiting) == (1, None, ())
    [lent] = nodes.syncs[1].lending.describe(nodes.syncs[1].objects)
    assert (lent.holder.node, lent.holder.worker, lent.holder.token) == (1, 0, 1)
    assert [party.worker for party in lent.waiting] == [1]


def test_invalid_messages_about_lending_are_refused(nodes):
    for node, sender in ((1, 0), (2, 1)):  # it is lent already; the sender is not its home
        with pytest.raises(WireError):
            nodes.syncs[node].message(Link(sender), _reply_that_lends(node), memoryview(b""))
    with pytest.raises(WireError):
        nodes.syncs[2].message(Link(1), _recall(), memoryview(b""))


def test_the_return_of_a_lock_that_was_not_lent_is_ignored():
    home = SyncHome(lambda node: True)
    home.create(SyncObject(LOCK, "lock", "best", 0))
    assert home.request(Op.LOCK_ACQUIRE, LOCK, 1, 1, (0, 1), 1) == [Reply(1, 1, object=LOCK)]
    assert home.request(RETURN, LOCK, 2, 0, (0, 0), 0, returned_word(0, 0)) == []
    assert home.describe()[0].holder.node == 1


def test_a_lock_cannot_be_lent_twice():
    lent = CachedLocks(1)
    lent.add(LOCK, (0, 1), (), 0)
    with pytest.raises(InternalError):
        lent.add(LOCK, (0, 1), (), 0)


def test_a_returned_word_holds_every_state_and_cause():
    cause = cause_word(Cause.HOME_DIED, 0xFFFF, 0xFFFF_FFFF)
    for what in (Returned(0), Returned.HELD, Returned.DIED):
        assert returned_of(returned_word(what, cause)) == (what, cause)


def _reply_that_lends(node):
    return unpack(pack(Family.SYNC, SyncKind.REPLY, 0, node, 1, 0, LOCK, 0, 99, 1, 0))


def _recall():
    return unpack(pack(Family.SYNC, SyncKind.RECALL, 0, 1, 1, 0, LOCK, 0, 0, 0, 0))


WORKERS = 2
places = st.tuples(st.integers(0, NODES - 1), st.integers(0, WORKERS - 1))


class LendingMachine(RuleBasedStateMachine):
    """Checks what threads see: exclusion, one OWNER_DIED for each death, and no forgotten waiter."""

    def __init__(self):
        super().__init__()
        self.nodes = Nodes(defer=True)
        self.waiting = {}  # waiter -> (node, worker)
        self.cancelled = set()
        self.holder = None
        self.died = False
        self.tokens = 10
        self.token = {}  # (node, worker) -> token of its only thread; a new one after a death
        self.dead_nodes = set()
        self.possible_deaths = 0  # deaths of nodes and waiting workers that may have had the lock

    def thread(self, place):
        if place not in self.token:
            self.tokens += 1
            self.token[place] = self.tokens
        return self.token[place]

    def check_replies(self):
        """Let threads continue with their replies."""
        for waiter, status, _ in self.nodes.replies:
            place = self.waiting.pop(waiter, None)
            if place is None:
                continue  # its thread died
            if status == Status.CANCELLED:
                assert waiter in self.cancelled
                continue
            assert self.holder is None, "two threads hold the lock"
            if status == Status.OWNER_DIED:
                assert self.died or self.possible_deaths, "OWNER_DIED without a death"
                if not self.died:
                    self.possible_deaths -= 1
            else:
                assert status == Status.OK
                assert not self.died, "a death was not reported"
            self.holder, self.died = place, False
        self.nodes.replies.clear()

    def can_acquire(self, place):
        return place[0] not in self.dead_nodes and place != self.holder and place not in self.waiting.values()

    @initialize(place=places)
    def lend_first(self, place):
        """Start with a cached lock in most runs."""
        if place[0]:
            self.nodes.lend(*place, self.thread(place))
            self.holder = place

    @rule(place=places)
    def acquire(self, place):
        if self.can_acquire(place):
            waiter = self.nodes.calls + 1
            self.waiting[waiter] = place
            self.nodes.acquire(*place, self.thread(place))
            self.check_replies()

    @precondition(lambda self: self.holder)
    @rule(inconsistent=st.booleans())
    def release(self, inconsistent):
        place, self.holder = self.holder, None
        self.died = inconsistent
        self.nodes.release(*place, self.token[place], inconsistent)
        self.check_replies()

    @precondition(lambda self: self.waiting)
    @rule(data=st.data())
    def cancel(self, data):
        waiter = data.draw(st.sampled_from(sorted(self.waiting)))
        self.cancelled.add(waiter)
        self.nodes.syncs[self.waiting[waiter][0]].cancel(waiter)
        self.check_replies()

    @precondition(lambda self: self.nodes.timers)
    @rule()
    def time_out_a_cancelled_call(self):
        self.nodes.timers.pop(0)()
        self.check_replies()

    @rule(data=st.data(), count=st.integers(1, 12))
    def deliver_some(self, data, count):
        for _ in range(count):
            pending = [key for key, link in self.nodes.links.items() if link.sent]
            if pending:
                self.nodes.deliver(*data.draw(st.sampled_from(pending)))
                self.check_replies()

    @rule(data=st.data())
    def finish_memory_release(self, data):
        releasing = [node for node, queue in enumerate(self.nodes.unfinished) if queue]
        if releasing:
            self.nodes.unfinished[data.draw(st.sampled_from(releasing))].popleft()()
            self.check_replies()

    @rule(place=places, really=st.integers(0, 3))
    def worker_dies(self, place, really):
        if place[0] in self.dead_nodes or really:
            return
        waited = [waiter for waiter, at in self.waiting.items() if at == place]
        for waiter in waited:
            del self.waiting[waiter]
            self.possible_deaths += 1  # it may have got the lock
        withdrawn = self.nodes.syncs[place[0]].calls.withdrawn.values()
        self.possible_deaths += any(call.worker == place[1] for call in withdrawn)  # so may these calls
        if self.holder == place:
            self.holder, self.died = None, True
        self.token.pop(place, None)
        self.nodes.syncs[place[0]].remove_worker(place[1], 0, True)
        self.check_replies()

    @precondition(lambda self: not self.dead_nodes)
    @rule(node=st.integers(1, NODES - 1), really=st.integers(0, 9))
    def node_dies(self, node, really):
        if really:
            return
        self.dead_nodes.add(node)
        for key, link in self.nodes.links.items():
            if node in key:
                link.sent.clear()
        self.nodes.unfinished[node].clear()
        self.waiting = {waiter: at for waiter, at in self.waiting.items() if at[0] != node}
        if self.holder is not None and self.holder[0] == node:
            self.holder, self.died = None, True
        self.possible_deaths += 1
        for other, sync in enumerate(self.nodes.syncs):
            if other != node:
                del self.nodes.links_of[other][node]
                sync.remove_node(node)
        self.check_replies()

    @invariant()
    def at_most_one_node_has_the_lock(self):
        having = [
            n for n, sync in enumerate(self.nodes.syncs) if n not in self.dead_nodes and LOCK in sync.lending
        ]
        assert len(having) <= 1
        [home] = self.nodes.syncs[0].home.describe()
        assert not having or home.lent == having[0]

    def teardown(self):
        """Check that every thread gets the lock in the end."""
        for _ in range(200):
            self.nodes.run()
            for queue in self.nodes.unfinished:
                while queue:
                    queue.popleft()()
            self.check_replies()
            if self.holder is not None:
                self.release(False)
            elif not self.waiting and not any(link.sent for link in self.nodes.links.values()):
                break
        assert not self.waiting, "a thread waits forever"


TestLendingMachine = LendingMachine.TestCase
TestLendingMachine.settings = settings(max_examples=repeats(200), stateful_step_count=60, deadline=None)
