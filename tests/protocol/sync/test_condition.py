"""Conditions: waiting, notifying and what can go wrong in between, and a stateful test."""

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from dsm.base.types import SyncObject
from dsm.errors import InternalError, Status
from dsm.protocol.sync.home import SyncHome
from dsm.protocol.wire.calls import NO_RANK, NOTIFY_ALL, Cause, Op, cause_word, notify_word, undo_steps
from helpers.matrix import repeats
from helpers.sync_home import Home, has_departed, thread_of

A, A2, B, C, D = (0, 1, 10), (0, 1, 11), (1, 1, 10), (2, 1, 10), (1, 2, 10)
LOCK, FULL, EMPTY = 4, 5, 6
ACQUIRE, RELEASE, WAIT, NOTIFY = Op.LOCK_ACQUIRE, Op.LOCK_RELEASE, Op.CONDITION_WAIT, Op.CONDITION_NOTIFY
DIED = cause_word(Cause.DIED, 0, NO_RANK)


def lock_with_conditions():
    return Home(
        SyncObject(LOCK, "lock", "x", 0),
        SyncObject(FULL, "condition", "full", 0, LOCK),
        SyncObject(EMPTY, "condition", "empty", 0, LOCK),
    )


@pytest.fixture
def home():
    return lock_with_conditions()


def start_waiting(home, *threads, condition=FULL):
    """Let threads wait for a notification, one after the other; return their tickets."""
    tickets = []
    for thread in threads:
        home.call(ACQUIRE, thread)
        ticket, replies = home.call(WAIT, thread, condition)
        assert replies == []
        tickets.append(ticket)
    return tickets


def notify(home, thread, count=1, condition=FULL):
    ticket, (reply,) = home.call(NOTIFY, thread, notify_word(condition, count))
    assert (reply.ticket, reply.status) == (ticket, Status.OK)
    return reply.result


def test_a_waiting_thread_releases_the_lock_and_holds_it_again_when_notified(home):
    (waiting,) = start_waiting(home, A)
    home.call(ACQUIRE, B)
    assert notify(home, B) == 1
    released, replies = home.call(RELEASE, B)
    assert replies == [home.reply(0, waiting), home.reply(1, released)]
    assert thread_of(home.describe().holder) == A


def test_a_wait_passes_the_lock_to_the_next_thread(home):
    home.call(ACQUIRE, A)
    acquires, _ = home.call(ACQUIRE, B)
    assert home.call(WAIT, A, FULL)[1] == [home.reply(1, acquires)]


def test_threads_are_notified_in_order_of_arrival(home):
    first, second, third = start_waiting(home, A, B, A2)
    home.call(ACQUIRE, C)
    assert notify(home, C, 2) == 2
    assert home.call(RELEASE, C)[1][0] == home.reply(0, first)
    assert home.call(RELEASE, A)[1][0] == home.reply(1, second)
    assert len(home.call(RELEASE, B)[1]) == 1, "the third thread still waits"
    home.call(ACQUIRE, C)
    assert notify(home, C, NOTIFY_ALL) == 1
    assert home.call(RELEASE, C)[1][0] == home.reply(0, third)


def test_a_notification_without_waiters_is_lost(home):
    home.call(ACQUIRE, A)
    assert notify(home, A) == 0
    assert home.call(WAIT, A, FULL)[1] == []
    assert home.call(ACQUIRE, B)[1][0].status == Status.OK


def test_conditions_of_one_lock_are_independent(home):
    full, _ = start_waiting(home, A)[0], start_waiting(home, B, condition=EMPTY)
    home.call(ACQUIRE, C)
    assert notify(home, C, NOTIFY_ALL, condition=FULL) == 1
    assert home.call(RELEASE, C)[1][:-1] == [home.reply(0, full)]


@pytest.mark.parametrize(("op", "b"), [(WAIT, FULL), (NOTIFY, notify_word(FULL, 1))])
def test_wait_and_notify_need_the_lock(home, op, b):
    for held in (False, True):
        ticket, replies = home.call(op, A, b)
        assert replies == [home.reply(0, ticket, Status.NOT_OWNER)]
        if not held:
            home.call(ACQUIRE, B)


@pytest.mark.parametrize("b", [0, LOCK, 99, 1 << 63])
def test_a_number_that_is_not_a_condition_of_the_lock_is_refused(home, b):
    home.call(ACQUIRE, A)
    for op in (WAIT, NOTIFY):
        ticket, replies = home.call(op, A, b)
        assert replies == [home.reply(0, ticket, Status.USAGE)]
    assert thread_of(home.describe().holder) == A


@pytest.mark.parametrize("op", Op)
def test_calls_that_name_the_condition_as_their_object_are_refused(home, op):
    (waiting,) = start_waiting(home, A)
    (reply,) = home.home.request(op, FULL, 0, 99, A[1:], waiting, FULL)
    assert reply.status == (Status.TOO_LATE if op == Op.CANCEL else Status.USAGE)
    assert len(home.describe(FULL).waiting) == 1


def test_a_wait_cancelled_before_its_notification_ends_without_the_lock(home):
    first, second = start_waiting(home, A, B)
    cancel, replies = home.cancel(A, first)
    assert replies == [home.reply(0, first, Status.CANCELLED), home.reply(0, cancel)]
    home.call(ACQUIRE, C)
    assert notify(home, C) == 1
    assert home.call(RELEASE, C)[1][0] == home.reply(1, second)


def test_a_wait_cancelled_after_its_notification_passes_it_on(home):
    first, second = start_waiting(home, A, B)
    home.call(ACQUIRE, C)
    notify(home, C)
    cancel, replies = home.cancel(A, first)
    assert replies == [home.reply(0, first, Status.CANCELLED), home.reply(0, cancel)]
    assert home.call(RELEASE, C)[1][0] == home.reply(1, second)


@pytest.mark.parametrize("worker", [1, None])
def test_a_thread_that_dies_after_its_notification_passes_it_on(home, worker):
    _, _, third = start_waiting(home, A, A2, B)
    home.call(ACQUIRE, C)
    notify(home, C)
    assert home.remove(0, worker) == []
    assert home.call(RELEASE, C)[1][0] == home.reply(1, third), "not to a thread that died, too"


def test_a_notification_is_not_passed_to_a_thread_that_waited_later(home):
    first, second = start_waiting(home, A, A2)
    home.call(ACQUIRE, C)
    home.call(ACQUIRE, B)
    home.call(ACQUIRE, D)
    notify(home, C)
    home.call(RELEASE, C)
    home.call(WAIT, B, FULL)
    assert thread_of(home.describe().holder) == D, "D is on the same node as B, so it goes before A"
    home.cancel(A, first)
    assert [thread_of(each) for each in home.describe().waiting] == [A2]
    home.cancel(A2, second)
    assert home.describe().waiting == ()
    assert [thread_of(each) for each in home.describe(FULL).waiting] == [B]


def test_undoing_a_granted_wait_loses_no_notification(home):
    """A node undoes a call in this way (`undo_steps`) if its thread continued without the reply."""
    first, second = start_waiting(home, A, B)
    home.call(ACQUIRE, C)
    notify(home, C)
    assert home.call(RELEASE, C)[1][0] == home.reply(0, first)
    (notifies, token, word), (releases, _, inconsistent) = undo_steps(WAIT, A[2], FULL, False)
    assert (notifies, token, releases) == (NOTIFY, A[2], RELEASE)
    home.call(notifies, A, word)
    assert home.call(releases, A, inconsistent)[1][0] == home.reply(1, second)


def test_a_notified_thread_learns_of_the_owner_s_death(home):
    (waiting,) = start_waiting(home, B)
    home.call(ACQUIRE, A)
    notify(home, A)
    assert home.remove(0, 1) == [home.reply(1, waiting, Status.OWNER_DIED, DIED)]


def test_the_owner_s_death_does_not_wake_threads_without_a_notification(home):
    start_waiting(home, B)
    home.call(ACQUIRE, A)
    assert home.remove(0, 1) == []
    assert home.describe().damaged
    assert len(home.describe(FULL).waiting) == 1


def test_a_condition_needs_its_lock_at_the_same_home():
    home = SyncHome()
    with pytest.raises(InternalError, match="this node is not the home of its lock 4"):
        home.create(SyncObject(FULL, "condition", "full", 0, LOCK))
    home.create(SyncObject(LOCK, "rwlock", "x", 0))
    with pytest.raises(InternalError, match="this node is not the home of its lock 4"):
        home.create(SyncObject(FULL, "condition", "full", 0, LOCK))


def test_drop_ends_waiting_calls(home):
    (waiting,) = start_waiting(home, A)
    assert home.home.drop(FULL) == [home.reply(0, waiting, Status.CLOSED)]
    home.call(ACQUIRE, A)
    assert home.call(WAIT, A, FULL)[1][0].status == Status.USAGE


def test_the_descriptions_tell_waiters_for_the_lock_from_waiters_for_a_notification(home):
    home.call(ACQUIRE, A)
    home.call(WAIT, A, FULL, now=7)
    state = home.describe(FULL)
    assert (state.kind, state.name, state.value) == ("condition", "full", LOCK)
    assert [(thread_of(each), each.since_ns) for each in state.waiting] == [(A, 7)]
    home.call(ACQUIRE, B)
    home.call(NOTIFY, B, notify_word(FULL, 1), now=9)
    assert home.describe(FULL).waiting == ()
    assert [(thread_of(each), each.since_ns) for each in home.describe().waiting] == [(A, 9)]


threads = st.tuples(st.integers(0, 2), st.integers(0, 1), st.integers(0, 2))
conditions = st.sampled_from((FULL, EMPTY))


class ConditionMachine(RuleBasedStateMachine):
    """Compares the home with a queue of the lock and one of each condition."""

    def __init__(self):
        super().__init__()
        self.driver = lock_with_conditions()
        self.holder = None
        self.died, self.cause = False, 0
        self.queue = []  # for the lock: (thread, ticket, condition that notified it or 0, `beside`)
        self.waiting = {FULL: [], EMPTY: []}  # (thread, ticket) in order of arrival

    def busy(self, thread):
        entries = [*self.queue, *self.waiting[FULL], *self.waiting[EMPTY]]
        return any(thread == each[0] for each in entries)

    def granted(self, replies):
        """Check that a free lock went to the first waiter of a node."""
        assert len(replies) == bool(self.queue)
        for reply in replies:
            entry = next(each for each in self.queue if each[1] == reply.ticket)
            assert entry == next(each for each in self.queue if each[0][0] == entry[0][0])
            self.queue.remove(entry)
            self.take(entry[0], reply)

    def take(self, thread, reply):
        assert (reply.node, reply.status, reply.result) == (
            (thread[0], Status.OWNER_DIED, self.cause) if self.died else (thread[0], Status.OK, 0)
        )
        self.holder, self.died = thread, False

    def free(self, inconsistent=False):
        self.holder, self.died = None, inconsistent

    def pass_on(self, removed):
        """Pass notifications on to threads that were waiting (`beside`) when they were sent."""
        for _, _, condition, beside in removed:
            if condition:
                heir = next((each for each in self.waiting[condition] if each[1] in beside), None)
                if heir is not None:
                    self.waiting[condition].remove(heir)
                    self.queue.append((*heir, condition, beside))

    @rule(thread=threads)
    def acquire(self, thread):
        if self.busy(thread) or thread == self.holder:
            return
        ticket, replies = self.driver.call(ACQUIRE, thread)
        if self.holder is None:
            self.take(thread, *replies)
        else:
            assert replies == []
            self.queue.append((thread, ticket, 0, ()))

    @precondition(lambda self: self.holder)
    @rule(inconsistent=st.booleans())
    def release(self, inconsistent):
        thread = self.holder
        self.free(inconsistent)
        ticket, replies = self.driver.call(RELEASE, thread, int(inconsistent))
        assert replies[-1] == self.driver.reply(thread[0], ticket)
        self.granted(replies[:-1])

    @precondition(lambda self: self.holder)
    @rule(condition=conditions)
    def wait(self, condition):
        thread = self.holder
        self.free()
        ticket, replies = self.driver.call(WAIT, thread, condition)
        self.waiting[condition].append((thread, ticket))
        self.granted(replies)

    @precondition(lambda self: self.holder is None)
    @rule(arriving=st.lists(threads, min_size=2, max_size=4, unique=True), condition=conditions)
    def several_threads_wait(self, arriving, condition):
        for thread in arriving:
            if not self.busy(thread):
                self.acquire(thread)
                self.wait(condition)

    @precondition(lambda self: self.holder)
    @rule(neighbour=threads, condition=conditions)
    def wait_in_front_of_others(self, neighbour, condition):
        """A thread of the same node gets the lock before notified threads of other nodes, and waits."""
        neighbour = (self.holder[0], *neighbour[1:])
        if not self.busy(neighbour) and neighbour != self.holder:
            self.acquire(neighbour)
            self.wait(condition)

    @precondition(lambda self: self.holder)
    @rule(condition=conditions, count=st.integers(1, 3) | st.just(NOTIFY_ALL))
    def notify(self, condition, count):
        queue = self.waiting[condition]
        beside = tuple(ticket for _, ticket in queue)
        woken = queue[:count]
        self.waiting[condition] = queue[count:]
        self.queue += [(*each, condition, beside) for each in woken]
        assert notify(self.driver, self.holder, count, condition) == len(woken)

    @rule(thread=threads, condition=conditions, op=st.sampled_from((WAIT, NOTIFY, RELEASE)))
    def without_the_lock(self, thread, condition, op):
        if thread != self.holder:
            ticket, replies = self.driver.call(op, thread, 0 if op == RELEASE else condition)
            assert replies == [self.driver.reply(thread[0], ticket, Status.NOT_OWNER)]

    @precondition(lambda self: self.queue or self.waiting[FULL] or self.waiting[EMPTY])
    @rule(data=st.data())
    def cancel(self, data):
        self.cancel_entry(
            data.draw(st.sampled_from([*self.queue, *self.waiting[FULL], *self.waiting[EMPTY]]))
        )

    @precondition(lambda self: any(each[2] for each in self.queue))
    @rule(data=st.data())
    def cancel_a_notified_call(self, data):
        self.cancel_entry(data.draw(st.sampled_from([each for each in self.queue if each[2]])))

    def cancel_entry(self, entry):
        for queue in self.waiting.values():
            if entry in queue:
                queue.remove(entry)
        if entry in self.queue:
            self.queue.remove(entry)
            self.pass_on([entry])
        thread, ticket = entry[:2]
        cancel, replies = self.driver.cancel(thread, ticket)
        assert replies == [
            self.driver.reply(thread[0], ticket, Status.CANCELLED),
            self.driver.reply(thread[0], cancel),
        ]

    @rule(node=st.integers(0, 2), worker=st.integers(0, 1) | st.none(), died=st.booleans())
    def depart(self, node, worker, died):
        def dead(entry):
            return has_departed(entry[0], node, worker)

        for condition, queue in self.waiting.items():
            self.waiting[condition] = [each for each in queue if not dead(each)]
        removed = [each for each in self.queue if dead(each)]
        self.queue = [each for each in self.queue if not dead(each)]
        self.pass_on(removed)
        replies = self.driver.remove(node, worker, died)
        if self.holder is not None and dead([self.holder]):
            self.free(True)
            cause = Cause.NODE_DIED if worker is None else Cause.DIED if died else Cause.LEFT
            self.cause = cause_word(cause, node, 0 if worker is None else NO_RANK)
            self.granted(replies)
        else:
            assert replies == []

    @invariant()
    def description_matches_the_model(self):
        state = self.driver.describe()
        assert thread_of(state.holder) == self.holder
        assert sorted(map(thread_of, state.waiting)) == sorted(each[0] for each in self.queue)
        assert state.damaged == self.died
        assert self.holder or not self.queue
        for condition, queue in self.waiting.items():
            described = self.driver.describe(condition)
            assert list(map(thread_of, described.waiting)) == [each[0] for each in queue]


TestConditionMachine = ConditionMachine.TestCase
TestConditionMachine.settings = settings(max_examples=repeats(100), stateful_step_count=60, deadline=None)
