"""Events: setting, clearing and waiting, and a stateful test."""

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from dsm.errors import Status
from dsm.protocol.wire.calls import Op
from helpers.matrix import repeats
from helpers.sync_home import has_departed, home_of, thread_of

A, B, C = (0, 1, 10), (1, 1, 10), (2, 1, 10)


@pytest.fixture
def home():
    return home_of("event")


def test_set_releases_all_waiters_before_the_thread_that_sets_continues(home):
    first, _ = home.call(Op.EVENT_WAIT, A)
    second, _ = home.call(Op.EVENT_WAIT, B)
    ticket, replies = home.call(Op.EVENT_SET, C)
    assert replies == [home.reply(0, first), home.reply(1, second), home.reply(2, ticket)]
    ticket, replies = home.call(Op.EVENT_WAIT, C)
    assert replies == [home.reply(2, ticket)], "a set event does not block"


def test_a_cleared_event_blocks_again(home):
    seen = []
    for op in (Op.EVENT_IS_SET, Op.EVENT_SET, Op.EVENT_IS_SET, Op.EVENT_CLEAR, Op.EVENT_IS_SET):
        (reply,) = home.call(op, A)[1]
        seen.append(reply.result)
    assert seen == [0, 0, 1, 0, 0]
    assert home.call(Op.EVENT_WAIT, A)[1] == []


def test_set_ignores_cancelled_and_dead_waiters(home):
    waits, _ = home.call(Op.EVENT_WAIT, A)
    home.call(Op.EVENT_WAIT, B)
    ticket, replies = home.cancel(A, waits)
    assert replies == [home.reply(0, waits, Status.CANCELLED), home.reply(0, ticket)]
    assert home.remove(1, 1) == []
    ticket, replies = home.call(Op.EVENT_SET, C)
    assert replies == [home.reply(2, ticket)]
    ticket, replies = home.cancel(A, waits)
    assert replies == [home.reply(0, ticket, Status.TOO_LATE)]


def test_drop_ends_waiting_calls(home):
    waits, _ = home.call(Op.EVENT_WAIT, A)
    assert home.drop() == [home.reply(0, waits, Status.CLOSED)]


threads = st.tuples(st.integers(0, 2), st.integers(0, 1), st.integers(0, 2))


class EventMachine(RuleBasedStateMachine):
    """Compares an event with a flag and a list of waiters."""

    def __init__(self):
        super().__init__()
        self.driver = home_of("event")
        self.is_set = False
        self.waiting = []

    @rule(thread=threads)
    def wait(self, thread):
        ticket, replies = self.driver.call(Op.EVENT_WAIT, thread)
        if self.is_set:
            assert replies == [self.driver.reply(thread[0], ticket)]
        else:
            assert replies == []
            self.waiting.append((thread, ticket))

    @rule(thread=threads)
    def set(self, thread):
        ticket, replies = self.driver.call(Op.EVENT_SET, thread)
        ended = [*((each[0], waits) for each, waits in self.waiting), (thread[0], ticket)]
        assert replies == [self.driver.reply(*each) for each in ended]
        self.is_set, self.waiting = True, []

    @rule(thread=threads, op=st.sampled_from((Op.EVENT_CLEAR, Op.EVENT_IS_SET)))
    def clear_or_read(self, thread, op):
        ticket, replies = self.driver.call(op, thread)
        result = int(self.is_set and op == Op.EVENT_IS_SET)
        assert replies == [self.driver.reply(thread[0], ticket, Status.OK, result)]
        self.is_set = self.is_set and op == Op.EVENT_IS_SET

    @precondition(lambda self: self.waiting)
    @rule(data=st.data())
    def cancel(self, data):
        entry = data.draw(st.sampled_from(self.waiting))
        self.waiting.remove(entry)
        thread, waits = entry
        ticket, replies = self.driver.cancel(thread, waits)
        assert replies == [
            self.driver.reply(thread[0], waits, Status.CANCELLED),
            self.driver.reply(thread[0], ticket),
        ]

    @rule(node=st.integers(0, 2), worker=st.integers(0, 1) | st.none(), died=st.booleans())
    def depart(self, node, worker, died):
        self.waiting = [each for each in self.waiting if not has_departed(each[0], node, worker)]
        assert self.driver.remove(node, worker, died) == []

    @invariant()
    def description_matches_the_model(self):
        state = self.driver.describe()
        assert (state.value, list(map(thread_of, state.waiting))) == (
            self.is_set,
            [t for t, _ in self.waiting],
        )


TestEventMachine = EventMachine.TestCase
TestEventMachine.settings = settings(max_examples=repeats(30), stateful_step_count=40, deadline=None)
