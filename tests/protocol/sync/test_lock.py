"""Locks: exclusion, order, fairness, cancelled calls and deaths, and a stateful test."""

from collections import defaultdict

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from dsm.errors import Status
from dsm.protocol.sync import queue
from dsm.protocol.sync.queue import LOCAL_HANDOVERS, Party
from dsm.protocol.wire.calls import NO_RANK, Cause, Op, cause_of, cause_word
from helpers.matrix import repeats
from helpers.sync_home import has_departed, home_of, thread_of

A, A2, A3 = (0, 1, 10), (0, 1, 11), (0, 2, 10)
B, C = (1, 1, 10), (2, 1, 10)
ACQUIRE, RELEASE = Op.LOCK_ACQUIRE, Op.LOCK_RELEASE


@pytest.fixture
def home():
    return home_of("lock")


def test_a_free_lock_is_granted_immediately(home):
    ticket, replies = home.call(ACQUIRE, A)
    assert replies == [home.reply(0, ticket, Status.OK)]


def test_the_next_owner_gets_its_reply_before_the_previous_one(home):
    home.call(ACQUIRE, A)
    waits, nothing = home.call(ACQUIRE, B)
    released, replies = home.call(RELEASE, A)
    assert nothing == []
    assert replies == [home.reply(1, waits), home.reply(0, released)]


def test_a_thread_cannot_acquire_twice_and_keeps_the_lock(home):
    home.call(ACQUIRE, A)
    again, replies = home.call(ACQUIRE, A)
    assert replies == [home.reply(0, again, Status.USAGE)]
    released, replies = home.call(RELEASE, A)
    assert replies == [home.reply(0, released)]


def test_the_same_token_on_another_node_or_worker_is_another_thread(home):
    home.call(ACQUIRE, A)
    for other in (A3, B, A2):
        ticket, replies = home.call(RELEASE, other)
        assert replies == [home.reply(other[0], ticket, Status.NOT_OWNER)]
    assert home.call(ACQUIRE, A3)[1] == []


def test_releasing_a_free_lock_is_an_error(home):
    ticket, replies = home.call(RELEASE, A)
    assert replies == [home.reply(0, ticket, Status.NOT_OWNER)]


def test_waiters_on_the_same_node_go_first_a_limited_number_of_times(home):
    home.call(ACQUIRE, A)
    remote, _ = home.call(ACQUIRE, B)
    local = [(0, 3, token) for token in range(LOCAL_HANDOVERS + 3)]
    tickets = [home.call(ACQUIRE, thread)[0] for thread in local]

    granted, holder = [], A
    for _ in range(len(local) + 1):
        _, replies = home.call(RELEASE, holder)
        granted.append(replies[0].ticket)
        holder = thread_of(home.describe().holder)

    assert granted == [*tickets[:LOCAL_HANDOVERS], remote, *tickets[LOCAL_HANDOVERS:]]


def test_each_node_gets_its_own_number_of_handovers(home):
    home.call(ACQUIRE, A)
    for token in range(LOCAL_HANDOVERS + 2):
        home.call(ACQUIRE, (0, 3, token))
        home.call(ACQUIRE, (1, 3, token))

    nodes = []
    for _ in range(2 * (LOCAL_HANDOVERS + 2)):
        home.call(RELEASE, thread_of(home.describe().holder))
        nodes.append(home.describe().holder.node)

    share = LOCAL_HANDOVERS + 1
    assert nodes == [0] * (share - 1) + [1] * share + [0] * 2 + [1]


def test_nodes_are_served_in_the_order_in_which_they_began_to_wait(home):
    home.call(ACQUIRE, A)
    first, _ = home.call(ACQUIRE, C)
    second, _ = home.call(ACQUIRE, B)
    assert home.call(RELEASE, A)[1][0].ticket == first
    assert home.call(RELEASE, C)[1][0].ticket == second


def test_cancelling_a_waiting_acquire_ends_it(home):
    home.call(ACQUIRE, A)
    waits, _ = home.call(ACQUIRE, B)
    cancel, replies = home.cancel(B, waits)
    assert replies == [home.reply(1, waits, Status.CANCELLED), home.reply(1, cancel)]
    released, replies = home.call(RELEASE, A)
    assert replies == [home.reply(0, released)], "no thread waits"


def test_a_granted_acquire_cannot_be_cancelled(home):
    granted, _ = home.call(ACQUIRE, A)
    cancel, replies = home.cancel(A, granted)
    assert replies == [home.reply(0, cancel, Status.TOO_LATE)]
    assert home.describe().holder == Party(*A, 0)


def test_a_node_cannot_cancel_a_call_of_another_node(home):
    home.call(ACQUIRE, A)
    waits, _ = home.call(ACQUIRE, B)
    cancel, replies = home.cancel(C, waits)
    assert replies == [home.reply(2, cancel, Status.TOO_LATE)]
    assert home.call(RELEASE, A)[1][0] == home.reply(1, waits)


def test_only_the_next_owner_learns_of_a_death(home):
    home.call(ACQUIRE, A)
    waits, _ = home.call(ACQUIRE, B)
    died = cause_word(Cause.DIED, 0, 5)
    assert home.remove(0, 1, rank=5) == [home.reply(1, waits, Status.OWNER_DIED, died)]
    home.call(RELEASE, B)
    ticket, replies = home.call(ACQUIRE, C)
    assert replies == [home.reply(2, ticket, Status.OK)]


def test_without_waiters_the_next_thread_to_acquire_learns_of_a_death(home):
    home.call(ACQUIRE, A)
    assert home.remove(0) == []
    assert home.describe().damaged
    ticket, replies = home.call(ACQUIRE, B)
    assert replies == [home.reply(1, ticket, Status.OWNER_DIED, cause_word(Cause.NODE_DIED, 0))]
    assert not home.describe().damaged


def test_after_an_inconsistent_release_the_next_owner_gets_the_same_cause(home):
    home.call(ACQUIRE, A)
    home.remove(0, 1, rank=7)
    home.call(ACQUIRE, B)
    waits, _ = home.call(ACQUIRE, C)
    died = cause_word(Cause.DIED, 0, 7)
    released, replies = home.call(RELEASE, B, 1)
    assert replies == [home.reply(2, waits, Status.OWNER_DIED, died), home.reply(1, released)]
    home.call(RELEASE, C, 1)
    assert home.describe().damaged, "the next owner has to learn of it"
    ticket, replies = home.call(ACQUIRE, A)
    assert replies == [home.reply(0, ticket, Status.OWNER_DIED, died)]
    home.call(RELEASE, A)
    ticket, replies = home.call(ACQUIRE, B)
    assert replies == [home.reply(1, ticket, Status.OK)]


def test_the_death_of_the_repairing_owner_becomes_the_cause(home):
    home.call(ACQUIRE, A)
    home.call(ACQUIRE, B)
    home.remove(0, 1, rank=0)
    waits, _ = home.call(ACQUIRE, C)
    died = cause_word(Cause.DIED, 1, 1)
    assert home.remove(1, 1, rank=1) == [home.reply(2, waits, Status.OWNER_DIED, died)]


def test_a_worker_that_leaves_with_the_lock_counts_as_dead(home):
    home.call(ACQUIRE, A)
    assert home.remove(0, 1, died=False, rank=3) == []
    (reply,) = home.call(ACQUIRE, B)[1]
    assert (reply.status, cause_of(reply.result)) == (Status.OWNER_DIED, (Cause.LEFT, 0, 3))


def test_after_a_death_the_next_owner_holds_the_lock_from_that_moment(home):
    home.call(ACQUIRE, A, now=5)
    home.call(ACQUIRE, B, now=6)
    home.remove(0, 1, now=9)
    assert home.describe().holder == Party(*B, 9)
    home.call(ACQUIRE, C, now=10)
    home.remove(1, now=12)
    assert home.describe().holder == Party(*C, 12)


def test_a_dead_waiter_does_not_get_the_lock(home):
    home.call(ACQUIRE, A)
    home.call(ACQUIRE, B)
    waits, _ = home.call(ACQUIRE, C)
    assert home.remove(1, 1) == []
    assert home.call(RELEASE, A)[1][0] == home.reply(2, waits, Status.OK)


def test_drop_ends_waiting_and_later_calls(home):
    home.call(ACQUIRE, A)
    waits, _ = home.call(ACQUIRE, B)
    assert home.drop() == [home.reply(1, waits, Status.CLOSED)]
    ticket, replies = home.call(RELEASE, A)
    assert replies == [home.reply(0, ticket, Status.CLOSED)]


def test_the_description_lists_the_holder_and_the_waiters_with_their_times(home):
    home.call(ACQUIRE, A, now=5)
    home.call(ACQUIRE, B, now=6)
    home.call(ACQUIRE, A2, now=7)
    state = home.describe()
    assert (state.object, state.kind, state.name) == (home.number, "lock", "x")
    assert state.holder == Party(0, 1, 10, 5)
    assert state.waiting == (Party(1, 1, 10, 6), Party(0, 1, 11, 7))


NODES = 3
FEW_HANDOVERS = 2
threads = st.tuples(st.integers(0, NODES - 1), st.integers(0, 1), st.integers(0, 3))


class LockMachine(RuleBasedStateMachine):
    """Checks every grant against a list of waiters in order of arrival."""

    def __init__(self):
        super().__init__()
        queue.LOCAL_HANDOVERS = FEW_HANDOVERS  # reach the limit often
        self.driver = home_of("lock")
        self.holder = None
        self.died = False
        self.cause = 0
        self.waiting = []  # (thread, ticket) in order of arrival
        self.overtaken = defaultdict(int)  # ticket at the head of its line -> grants to other nodes
        self.local_run = 0

    def teardown(self):
        queue.LOCAL_HANDOVERS = LOCAL_HANDOVERS

    def granted(self, reply):
        entry = next(each for each in self.waiting if each[1] == reply.ticket)
        node = entry[0][0]
        heads = {}
        for thread, ticket in self.waiting:
            heads.setdefault(thread[0], ticket)
        assert heads[node] == reply.ticket, "first come, first served within a node"
        if self.last_node == node and len(heads) > 1:
            self.local_run += 1
            assert self.local_run <= FEW_HANDOVERS
        elif self.last_node != node:
            self.local_run = 0
        for other, ticket in heads.items():
            if other != node:
                self.overtaken[ticket] += 1
                assert self.overtaken[ticket] <= (NODES - 1) * (FEW_HANDOVERS + 1)
        self.waiting.remove(entry)
        self.take(entry[0], reply)

    def take(self, thread, reply):
        assert self.holder is None
        assert reply.node == thread[0]
        assert reply.status == (Status.OWNER_DIED if self.died else Status.OK)
        assert reply.result == (self.cause if self.died else 0)
        self.holder, self.died = thread, False

    def free(self):
        self.last_node, self.holder = self.holder[0], None

    @rule(thread=threads)
    def acquire(self, thread):
        if any(thread == waiter for waiter, _ in self.waiting):
            return  # a thread waits in one call at a time
        before = self.holder
        ticket, replies = self.driver.call(ACQUIRE, thread)
        if before is None:
            assert not self.waiting
            self.local_run = 0
            self.take(thread, *replies)
        elif before == thread:
            assert replies == [self.driver.reply(thread[0], ticket, Status.USAGE)]
        else:
            assert replies == []
            self.waiting.append((thread, ticket))

    @precondition(lambda self: self.holder)
    @rule(inconsistent=st.booleans())
    def release(self, inconsistent):
        thread = self.holder
        self.free()
        self.died = inconsistent
        ticket, replies = self.driver.call(RELEASE, thread, int(inconsistent))
        assert replies[-1] == self.driver.reply(thread[0], ticket)
        assert len(replies) == 1 + bool(self.waiting)
        for reply in replies[:-1]:
            self.granted(reply)

    @rule(thread=threads)
    def release_by_another_thread(self, thread):
        if thread != self.holder:
            ticket, replies = self.driver.call(RELEASE, thread)
            assert replies == [self.driver.reply(thread[0], ticket, Status.NOT_OWNER)]

    @precondition(lambda self: self.waiting)
    @rule(data=st.data())
    def cancel(self, data):
        entry = data.draw(st.sampled_from(self.waiting))
        thread, waits = entry
        ticket, replies = self.driver.cancel(thread, waits)
        assert replies == [
            self.driver.reply(thread[0], waits, Status.CANCELLED),
            self.driver.reply(thread[0], ticket),
        ]
        self.waiting.remove(entry)

    @rule(node=st.integers(0, NODES - 1), worker=st.integers(0, 1) | st.none(), died=st.booleans())
    def depart(self, node, worker, died):
        self.waiting = [each for each in self.waiting if not has_departed(each[0], node, worker)]
        held = self.holder is not None and has_departed(self.holder, node, worker)
        if held:
            self.free()
            self.died = True
            cause = Cause.NODE_DIED if worker is None else Cause.DIED if died else Cause.LEFT
            self.cause = cause_word(cause, node, 0 if worker is None else NO_RANK)
        replies = self.driver.remove(node, worker, died)
        assert len(replies) == (held and bool(self.waiting))
        for reply in replies:
            self.granted(reply)

    @invariant()
    def description_matches_the_model(self):
        state = self.driver.describe()
        assert thread_of(state.holder) == self.holder
        assert sorted(map(thread_of, state.waiting)) == sorted(thread for thread, _ in self.waiting)
        assert self.holder or not self.waiting
        assert state.damaged == self.died


TestLockMachine = LockMachine.TestCase
TestLockMachine.settings = settings(max_examples=repeats(60), stateful_step_count=60, deadline=None)
