"""Semaphores: units, order, cancelled calls and deaths, and a stateful test."""

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from dsm.base.types import MAX_UNITS
from dsm.errors import Status
from dsm.protocol.wire.calls import Op
from helpers.matrix import repeats
from helpers.sync_home import has_departed, home_of, thread_of

A, A2, B, C = (0, 1, 10), (0, 1, 11), (1, 1, 10), (2, 1, 10)
ACQUIRE, RELEASE = Op.SEMAPHORE_ACQUIRE, Op.SEMAPHORE_RELEASE


@pytest.fixture
def home():
    return home_of("semaphore", 3)


@pytest.fixture
def bounded():
    return home_of("semaphore", 3, bounded=True)


def test_released_units_go_to_the_next_waiter(home):
    ticket, replies = home.call(ACQUIRE, A, 2)
    assert replies == [home.reply(0, ticket)]
    assert home.describe().value == 1
    waits, nothing = home.call(ACQUIRE, B, 2)
    assert nothing == []
    released, replies = home.call(RELEASE, A, 1)
    assert replies == [home.reply(1, waits), home.reply(0, released)]
    assert home.describe().value == 0


def test_a_waiter_for_many_units_is_not_overtaken(home):
    many, _ = home.call(ACQUIRE, A, 5)
    few, nothing = home.call(ACQUIRE, B, 1)
    assert nothing == []
    assert home.call(RELEASE, C, 2)[1][0] == home.reply(0, many)
    assert home.call(RELEASE, C, 1)[1][0] == home.reply(1, few)


def test_when_a_waiter_leaves_the_queue_the_next_ones_proceed(home):
    many, _ = home.call(ACQUIRE, A, 5)
    few, _ = home.call(ACQUIRE, B, 1)
    cancel, replies = home.cancel(A, many)
    assert replies == [home.reply(0, many, Status.CANCELLED), home.reply(1, few), home.reply(0, cancel)]
    home.call(ACQUIRE, A, 5)
    behind, _ = home.call(ACQUIRE, C, 2)
    assert home.remove(0, 1) == [home.reply(2, behind)], "a death has the same effect"


def test_any_thread_can_add_units_to_an_unbounded_semaphore(home):
    home.call(RELEASE, B, 4)
    assert home.describe().value == 7


@pytest.mark.parametrize("units", [0, MAX_UNITS + 1, 2**64 - 1])
@pytest.mark.parametrize("op", [ACQUIRE, RELEASE])
def test_invalid_numbers_of_units_are_refused(home, op, units):
    ticket, replies = home.call(op, A, units)
    assert replies == [home.reply(0, ticket, Status.USAGE)]


def test_an_unbounded_semaphore_never_exceeds_max_units(home):
    assert home.call(RELEASE, A, MAX_UNITS - 3)[1][-1].status == Status.OK
    assert home.call(RELEASE, A, 1)[1][-1].status == Status.USAGE
    assert home.describe().value == MAX_UNITS


def test_units_of_a_dead_worker_are_lost_if_unbounded(home):
    home.call(ACQUIRE, A, 2)
    assert home.remove(0) == []
    assert home.describe().value == 1


@pytest.mark.parametrize(("worker", "died"), [(1, True), (1, False), (None, True)])
def test_units_of_a_departed_worker_become_free_if_bounded(bounded, worker, died):
    bounded.call(ACQUIRE, A, 2)
    bounded.call(ACQUIRE, A2, 1)
    waits, _ = bounded.call(ACQUIRE, B, 3)
    assert bounded.remove(0, worker, died) == [bounded.reply(1, waits)]
    assert [thread_of(each) for each in bounded.describe().holders] == [(1, 1, 0)]


def test_only_the_worker_that_acquired_bounded_units_can_release_them(bounded):
    bounded.call(ACQUIRE, A, 2)
    for other in (B, (0, 2, 10)):
        ticket, replies = bounded.call(RELEASE, other, 1)
        assert replies == [bounded.reply(other[0], ticket, Status.NOT_OWNER)]
    assert bounded.call(RELEASE, A2, 3)[1][-1].status == Status.NOT_OWNER
    assert bounded.call(RELEASE, A2, 2)[1][-1].status == Status.OK, "any thread of that worker"
    assert bounded.describe().holders == ()


def test_acquiring_more_units_than_a_bounded_semaphore_has_is_refused(bounded):
    assert bounded.call(ACQUIRE, A, 4)[1][-1].status == Status.USAGE
    assert bounded.call(ACQUIRE, A, 3)[1][-1].status == Status.OK


def test_drop_ends_waiting_calls(home):
    waits, _ = home.call(ACQUIRE, A, 5)
    assert home.drop() == [home.reply(0, waits, Status.CLOSED)]


threads = st.tuples(st.integers(0, 2), st.integers(0, 1), st.integers(0, 2))


class SemaphoreMachine(RuleBasedStateMachine):
    """Compares a semaphore with a count of free units, a list of waiters and the units of each worker."""

    @initialize(value=st.integers(0, 4), bounded=st.booleans())
    def begin(self, value, bounded):
        self.total = max(value, bounded)
        self.bounded = bounded
        self.driver = home_of("semaphore", self.total, bounded)
        self.free = self.total
        self.waiting = []  # (thread, ticket, units)
        self.held = {}

    def take(self, replies, extra=None):
        """Check that all waiters that could be served were served, in order."""
        self.waiting += [extra] if extra else []
        expected = []
        while self.waiting and self.waiting[0][2] <= self.free:
            thread, ticket, units = self.waiting.pop(0)
            self.free -= units
            self.held[thread[:2]] = self.held.get(thread[:2], 0) + units
            expected.append(self.driver.reply(thread[0], ticket))
        assert replies == expected

    @rule(thread=threads, units=st.integers(1, 3))
    def acquire(self, thread, units):
        ticket, replies = self.driver.call(ACQUIRE, thread, units)
        if self.bounded and units > self.total:
            assert replies == [self.driver.reply(thread[0], ticket, Status.USAGE)]
        else:
            self.take(replies, (thread, ticket, units))

    @rule(thread=threads, units=st.integers(1, 3))
    def release(self, thread, units):
        ticket, replies = self.driver.call(RELEASE, thread, units)
        held = self.held.get(thread[:2], 0)
        if self.bounded and held < units:
            assert replies == [self.driver.reply(thread[0], ticket, Status.NOT_OWNER, held)]
            return
        self.free += units
        self.held[thread[:2]] = self.held.get(thread[:2], 0) - units
        assert replies[-1] == self.driver.reply(thread[0], ticket)
        self.take(replies[:-1])

    @precondition(lambda self: self.waiting)
    @rule(data=st.data())
    def cancel(self, data):
        entry = data.draw(st.sampled_from(self.waiting))
        self.waiting.remove(entry)
        ticket, replies = self.driver.cancel(*entry[:2])
        node = entry[0][0]
        assert replies[0] == self.driver.reply(node, entry[1], Status.CANCELLED)
        assert replies[-1] == self.driver.reply(node, ticket)
        self.take(replies[1:-1])

    @rule(node=st.integers(0, 2), worker=st.integers(0, 1) | st.none(), died=st.booleans())
    def depart(self, node, worker, died):
        self.waiting = [each for each in self.waiting if not has_departed(each[0], node, worker)]
        for key in [key for key in self.held if has_departed(key, node, worker)]:
            units = self.held.pop(key)
            self.free += units if self.bounded else 0
        self.take(self.driver.remove(node, worker, died))

    @invariant()
    def description_matches_the_model(self):
        state = self.driver.describe()
        assert state.value == self.free
        assert list(map(thread_of, state.waiting)) == [each[0] for each in self.waiting]
        if self.bounded:
            assert self.free + sum(self.held.values()) == self.total
            owners = {(*key, 0) for key, units in self.held.items() if units}
            assert set(map(thread_of, state.holders)) == owners


TestSemaphoreMachine = SemaphoreMachine.TestCase
TestSemaphoreMachine.settings = settings(max_examples=repeats(60), stateful_step_count=50, deadline=None)
