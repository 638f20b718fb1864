"""Calls that are withdrawn while the home of their object is out of reach."""

import struct

import pytest

from dsm.base.types import SyncObject
from dsm.errors import Status
from dsm.manager.sync.ordering import Ordering
from dsm.manager.sync.router import Sync
from dsm.protocol.coherence.engine import Engine
from dsm.protocol.wire.calls import Op, SyncKind
from dsm.protocol.wire.header import Family, pack, unpack

LOCK, TOKEN, WORKER = 7, 1, 0
FIRST, SECOND = 50, 51  # waiters


class Link:
    node = 0

    def __init__(self):
        self.sent = []

    def send(self, header, payload=None):
        fields = unpack(header)
        self.sent.append((fields[3], fields[10]))  # kind, ticket


class Node:
    """A node that is not the home of the lock; the test runs its timers."""

    def __init__(self):
        self.link = Link()
        self.woken = []
        self.timers = []
        #: Callbacks of memory acquires that are not finished.
        self.acquiring = []
        ordering = Ordering(Engine(1).fence, driver=self)
        self.sync = Sync(1, {0: self.link}, self.wake, lambda seconds, do: self.timers.append(do), ordering)
        self.sync.add_object(SyncObject(LOCK, "lock", "name", 0, 0))

    def wake(self, waiter, status, result):
        self.woken.append((waiter, status))

    def take_lock(self, waiter):
        self.sync.call(Op.LOCK_ACQUIRE, LOCK, TOKEN, 0, 0, waiter, WORKER)

    def run_timers(self):
        timers, self.timers = self.timers, []
        for do in timers:
            do()

    def acquire_unreleased(self, target, then):
        self.acquire(target, then)

    def acquire(self, target, then):
        """Start a memory acquire, in place of the driver; the test finishes it."""
        self.acquiring.append(then)

    def reply(self, ticket, status, time=b""):
        reply = pack(Family.SYNC, SyncKind.REPLY, 0, 1, 1, 0, 0, status, ticket, 0, 0)
        self.sync.message(self.link, unpack(reply), memoryview(time))

    def take_kinds(self):
        sent, self.link.sent = self.link.sent, []
        return [kind for kind, _ in sent]


@pytest.fixture
def node():
    """A node with one withdrawn call, to which the home has not replied."""
    node = Node()
    node.take_lock(FIRST)
    assert node.sync.cancel(FIRST)
    assert node.take_kinds() == [Op.LOCK_ACQUIRE, Op.CANCEL]
    assert node.woken == []
    node.run_timers()
    assert node.woken == [(FIRST, Status.CANCELLED)]
    node.woken.clear()
    return node


def granted_and_cancelled():
    """Return a node that was performing the memory acquire for a lock when the thread stopped waiting."""
    node = Node()
    node.take_lock(FIRST)
    node.reply(1, Status.OK, time=struct.pack("<HI", 1, 5))
    assert node.sync.cancel(FIRST)
    node.reply(1, Status.TOO_LATE)
    assert node.woken == [], "the thread gets the lock after the memory acquire"
    return node


def test_a_cancel_during_the_memory_acquire_is_too_late():
    node = granted_and_cancelled()
    [finish] = node.acquiring
    finish()
    assert node.woken == [(FIRST, Status.OK)]


def test_a_lock_granted_after_its_call_was_withdrawn_is_released_after_the_memory_acquire():
    node = granted_and_cancelled()
    node.run_timers()
    assert node.woken == [(FIRST, Status.CANCELLED)]
    node.take_kinds()
    [finish] = node.acquiring
    finish()
    assert node.take_kinds() == [Op.LOCK_RELEASE] and len(node.woken) == 1


def test_a_result_that_arrives_before_the_deadline_decides():
    node = Node()
    node.take_lock(FIRST)
    node.sync.cancel(FIRST)
    node.reply(1, Status.OK)  # the grant crossed the cancel
    node.reply(1, Status.TOO_LATE)
    node.run_timers()
    assert node.woken == [(FIRST, Status.OK)]


@pytest.mark.parametrize("status", [Status.OK, Status.OWNER_DIED])
def test_a_lock_granted_to_a_withdrawn_call_is_released(node, status):
    node.reply(1, status)
    node.reply(1, Status.TOO_LATE)
    assert node.take_kinds() == [Op.LOCK_RELEASE]
    assert node.woken == []


def test_a_withdrawn_call_that_the_home_cancelled_needs_no_undoing(node):
    node.reply(1, Status.CANCELLED)
    node.reply(1, Status.OK)
    assert node.take_kinds() == []


def test_the_next_call_of_the_thread_waits_until_the_withdrawn_one_is_undone(node):
    node.take_lock(SECOND)
    assert node.take_kinds() == []
    node.reply(1, Status.OK)
    assert node.take_kinds() == [Op.LOCK_RELEASE, Op.LOCK_ACQUIRE]
    node.reply(2, Status.OK)
    assert node.woken == [(SECOND, Status.OK)]


def test_a_call_that_waits_for_a_withdrawn_one_is_cancelled_immediately(node):
    node.take_lock(SECOND)
    assert node.sync.cancel(SECOND)
    assert node.woken == [(SECOND, Status.CANCELLED)]
    node.reply(1, Status.OK)
    assert node.take_kinds() == [Op.LOCK_RELEASE]


def test_calls_of_other_threads_do_not_wait_for_a_withdrawn_one(node):
    node.sync.call(Op.LOCK_ACQUIRE, LOCK, TOKEN + 1, 0, 0, SECOND, WORKER)
    assert node.take_kinds() == [Op.LOCK_ACQUIRE]


CONDITION = 9


def withdrawn(op, b):
    """Return a node with one withdrawn call, to which the home has not replied."""
    node = Node()
    node.sync.call(op, LOCK, TOKEN, b, 0, FIRST, WORKER)
    node.sync.cancel(FIRST)
    node.run_timers()
    assert node.take_kinds() == [op, Op.CANCEL]
    assert node.woken == [(FIRST, Status.CANCELLED)]
    return node


@pytest.mark.parametrize("status", [Status.OK, Status.OWNER_DIED])
@pytest.mark.parametrize(
    ("op", "b", "undone"),
    [
        (Op.RW_READ, 0, [Op.RW_RELEASE]),
        (Op.RW_WRITE, 0, [Op.RW_RELEASE]),
        (Op.CONDITION_WAIT, CONDITION, [Op.CONDITION_NOTIFY, Op.LOCK_RELEASE]),
        (Op.SEMAPHORE_ACQUIRE, 3, [Op.SEMAPHORE_RELEASE]),
        (Op.EVENT_WAIT, 0, []),
        (Op.BARRIER_WAIT, 0, []),
    ],
)
def test_a_granted_call_is_undone_if_it_was_withdrawn(op, b, undone, status):
    node = withdrawn(op, b)
    node.reply(1, status)
    node.reply(1, Status.TOO_LATE)
    assert node.take_kinds() == undone


@pytest.mark.parametrize("op", [Op.CONDITION_WAIT, Op.RW_READ])
def test_a_lock_is_requested_again_after_the_withdrawn_wait_is_undone(op):
    node = withdrawn(op, CONDITION)
    node.take_lock(SECOND)
    assert node.take_kinds() == []
    node.reply(1, Status.OK)
    assert node.take_kinds()[-2:] == [Op.RW_RELEASE if op == Op.RW_READ else Op.LOCK_RELEASE, Op.LOCK_ACQUIRE]


def test_undoing_releases_as_many_units_as_were_acquired():
    node = withdrawn(Op.SEMAPHORE_ACQUIRE, 3)
    sent = []
    node.link.send = lambda header, payload: sent.append(header)
    node.reply(1, Status.OK)
    assert [unpack(each)[11:] for each in sent] == [(TOKEN, 3)]


def test_calls_that_wait_for_a_withdrawn_one_end_when_the_home_dies(node):
    node.take_lock(SECOND)
    node.sync.remove_node(0)
    assert node.woken == [(SECOND, Status.PAGE_LOST)]


def test_the_departure_of_a_worker_forgets_its_calls(node):
    node.take_lock(SECOND)
    node.sync.remove_worker(WORKER, -1, True)
    node.take_kinds()
    node.reply(1, Status.OK)
    assert node.take_kinds() == []
    assert node.woken == []


def test_only_calls_that_do_not_wait_for_other_threads_expire():
    node = Node()
    node.sync.timeout_ticks = 2
    node.sync.add_object(SyncObject(8, "atomic", "name", 0, 0))
    node.sync.call(Op.ATOMIC_ADD, 8, 1, 0, 0, FIRST, WORKER)
    node.take_lock(SECOND)
    for waiter, op in enumerate(
        (Op.RW_READ, Op.RW_WRITE, Op.SEMAPHORE_ACQUIRE, Op.EVENT_WAIT, Op.CONDITION_WAIT)
    ):
        node.sync.call(op, LOCK, TOKEN + 1 + waiter, 1, 0, SECOND + 1 + waiter, WORKER)
    node.sync.expire_calls()
    assert node.woken == []
    node.sync.expire_calls()
    node.sync.expire_calls()
    assert node.woken == [(FIRST, Status.PAGE_TIMEOUT)]
    node.reply(1, Status.OK)
    assert node.woken == [(FIRST, Status.PAGE_TIMEOUT)], "the late reply is ignored"
