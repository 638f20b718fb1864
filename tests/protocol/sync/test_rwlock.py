"""Readers-writer locks: sharing, exclusion, phases, cancelled calls and deaths, and a stateful test."""

from collections import defaultdict

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from dsm.errors import Status
from dsm.protocol.sync import queue
from dsm.protocol.sync.queue import LOCAL_HANDOVERS
from dsm.protocol.wire.calls import NO_RANK, Cause, Op, cause_word
from helpers.matrix import repeats
from helpers.sync_home import has_departed, home_of, thread_of

A, A2, B, C, D = (0, 1, 10), (0, 1, 11), (1, 1, 10), (2, 1, 10), (1, 2, 10)
READ, WRITE, RELEASE = Op.RW_READ, Op.RW_WRITE, Op.RW_RELEASE
LEFT = cause_word(Cause.LEFT, 0, NO_RANK)
DIED = cause_word(Cause.DIED, 0, NO_RANK)


@pytest.fixture
def home():
    return home_of("rwlock")


def test_readers_share_the_lock_and_a_writer_waits_for_all_of_them(home):
    for reader in (A, A2, B):
        ticket, replies = home.call(READ, reader)
        assert replies == [home.reply(reader[0], ticket)]
    writes, nothing = home.call(WRITE, C)
    assert nothing == home.call(RELEASE, A)[1][:-1] == home.call(RELEASE, B)[1][:-1] == []
    released, replies = home.call(RELEASE, A2)
    assert replies == [home.reply(2, writes), home.reply(0, released)]


def test_a_reader_waits_behind_a_waiting_writer(home):
    home.call(READ, A)
    home.call(WRITE, B)
    reads, nothing = home.call(READ, C)
    assert nothing == []
    home.call(RELEASE, A)
    assert home.call(RELEASE, B)[1][0] == home.reply(2, reads)


def test_after_a_writer_all_waiting_readers_enter_before_the_next_writer(home):
    home.call(WRITE, A)
    first, _ = home.call(READ, B)
    second, _ = home.call(WRITE, A2)
    third, _ = home.call(READ, C)
    assert home.call(RELEASE, A)[1][:-1] == [home.reply(1, first), home.reply(2, third)]
    assert home.call(READ, D)[1] == [], "the writer's turn is next"
    home.call(RELEASE, B)
    assert home.call(RELEASE, C)[1][0] == home.reply(0, second)


def test_a_stream_of_readers_does_not_starve_a_writer(home):
    home.call(READ, A)
    writes, _ = home.call(WRITE, B)
    for token in range(50):
        assert home.call(READ, (2, 1, token))[1] == []
    assert home.call(RELEASE, A)[1][0] == home.reply(1, writes)


def test_a_stream_of_writers_does_not_starve_a_reader(home):
    home.call(WRITE, A)
    for token in range(20):
        home.call(WRITE, (0, 2, token))
    reads, _ = home.call(READ, B)
    assert home.call(RELEASE, A)[1][0] == home.reply(1, reads)


@pytest.mark.parametrize("held", [READ, WRITE])
@pytest.mark.parametrize("asked", [READ, WRITE])
def test_a_holder_cannot_acquire_the_lock_again_in_any_mode(home, held, asked):
    home.call(held, A)
    ticket, replies = home.call(asked, A)
    assert replies == [home.reply(0, ticket, Status.USAGE)]
    assert home.call(RELEASE, A)[1][-1].status == Status.OK


def test_only_a_holder_can_release_the_lock(home):
    home.call(READ, A)
    for other in (A2, B):
        ticket, replies = home.call(RELEASE, other)
        assert replies == [home.reply(other[0], ticket, Status.NOT_OWNER)]


def test_cancelling_a_waiting_writer_lets_waiting_readers_enter(home):
    home.call(READ, A)
    writes, _ = home.call(WRITE, B)
    reads, _ = home.call(READ, C)
    cancel, replies = home.cancel(B, writes)
    assert replies == [home.reply(1, writes, Status.CANCELLED), home.reply(2, reads), home.reply(1, cancel)]


def test_the_death_of_a_waiting_writer_lets_waiting_readers_enter(home):
    home.call(READ, A)
    home.call(WRITE, B)
    reads, _ = home.call(READ, C)
    assert home.remove(1, 1) == [home.reply(2, reads)]


def test_the_death_of_a_reader_only_ends_its_hold(home):
    home.call(READ, A)
    writes, _ = home.call(WRITE, B)
    assert home.remove(0, 1) == [home.reply(1, writes)]


@pytest.mark.parametrize("op", [READ, WRITE])
def test_after_a_dead_writer_the_next_thread_gets_exclusive_access(home, op):
    home.call(WRITE, A)
    home.remove(0, 1, died=False)
    ticket, replies = home.call(op, B)
    assert replies == [home.reply(1, ticket, Status.OWNER_DIED, LEFT)]
    reads, nothing = home.call(READ, C)
    assert nothing == []
    assert home.call(RELEASE, B)[1][0] == home.reply(2, reads), "only the first holder gets it"


def test_after_a_dead_writer_one_reader_repairs_while_the_others_wait(home):
    home.call(WRITE, A)
    first, _ = home.call(READ, B)
    others = [home.call(READ, reader)[0] for reader in (C, D)]
    assert home.remove(0, 1) == [home.reply(1, first, Status.OWNER_DIED, DIED)]
    assert [reply.ticket for reply in home.call(RELEASE, B)[1][:-1]] == others


def test_after_an_inconsistent_release_the_next_holder_gets_owner_died(home):
    home.call(WRITE, A)
    home.remove(0, 1)
    home.call(READ, B)
    writes, _ = home.call(WRITE, C)
    assert home.call(RELEASE, B, 1)[1][0] == home.reply(2, writes, Status.OWNER_DIED, DIED)


def test_inconsistent_releases_by_readers_do_not_starve_a_writer(home):
    home.call(WRITE, A)
    home.remove(0, 1)
    home.call(READ, B)
    home.call(READ, D)
    writes, _ = home.call(WRITE, C)
    assert home.call(RELEASE, B, 1)[1][0] == home.reply(2, writes, Status.OWNER_DIED, DIED)


def test_a_shared_hold_cannot_be_released_as_inconsistent(home):
    home.call(READ, A)
    home.call(RELEASE, A, 1)
    assert home.call(WRITE, B)[1][0].status == Status.OK


def test_the_death_of_the_repairing_reader_becomes_the_cause(home):
    home.call(WRITE, B)
    home.remove(1, 1)
    home.call(READ, A)
    waits, _ = home.call(READ, C)
    assert home.remove(0, 1) == [home.reply(2, waits, Status.OWNER_DIED, DIED)]


def test_writers_on_the_same_node_go_first_a_limited_number_of_times(home):
    home.call(WRITE, A)
    remote, _ = home.call(WRITE, B)
    tickets = [home.call(WRITE, (0, 3, token))[0] for token in range(LOCAL_HANDOVERS + 2)]
    granted = []
    for _ in range(len(tickets) + 1):
        granted.append(home.call(RELEASE, thread_of(home.describe().holder))[1][0].ticket)
    assert granted == [*tickets[:LOCAL_HANDOVERS], remote, *tickets[LOCAL_HANDOVERS:]]


def test_the_description_lists_holders_and_waiters(home):
    home.call(READ, A, now=5)
    home.call(READ, C, now=6)
    home.call(WRITE, B, now=7)
    home.call(READ, D, now=8)
    state = home.describe()
    assert (state.holder, [thread_of(each) for each in state.holders]) == (None, [A, C])
    assert ([thread_of(each) for each in state.waiting], state.readers) == ([D, B], 1)
    assert [each.since_ns for each in (*state.holders, *state.waiting)] == [5, 6, 8, 7]
    home.call(RELEASE, A)
    home.call(RELEASE, C, now=9)
    assert thread_of(home.describe().holder) == B
    assert home.describe().holder.since_ns == 9


def test_drop_ends_waiting_calls(home):
    home.call(WRITE, A)
    reads, writes = home.call(READ, B)[0], home.call(WRITE, C)[0]
    closed = [home.reply(1, reads, Status.CLOSED), home.reply(2, writes, Status.CLOSED)]
    assert home.drop() == closed


NODES = 3
FEW_HANDOVERS = 2
threads = st.tuples(st.integers(0, NODES - 1), st.integers(0, 1), st.integers(0, 2))


class RWLockMachine(RuleBasedStateMachine):
    """Checks grants against a list of waiters, and counts how often each waiter is overtaken."""

    def __init__(self):
        super().__init__()
        queue.LOCAL_HANDOVERS = FEW_HANDOVERS  # reach the limit often
        self.driver = home_of("rwlock")
        self.exclusive = None
        self.readers = set()
        self.died, self.cause = False, 0
        self.waiting = []  # (thread, ticket, op) in order of arrival
        self.phases = defaultdict(int)  # ticket of a reader -> writers that overtook it, without repairs
        self.writers = defaultdict(int)  # ticket of a node's first writer -> writers that overtook it

    def teardown(self):
        queue.LOCAL_HANDOVERS = LOCAL_HANDOVERS

    def take(self, replies, extra=None):
        """Check grants in the order in which they were sent; `extra` is the call that was just made."""
        waiting = [*self.waiting, *([extra] if extra else [])]
        for reply in replies:
            entry = next(each for each in waiting if each[1] == reply.ticket)
            thread, _, op = entry
            assert reply.node == thread[0]
            assert self.exclusive is None, "an exclusive holder shares the lock"
            assert (reply.status, reply.result) == ((Status.OWNER_DIED, self.cause) if self.died else (0, 0))
            if op == WRITE or self.died:
                assert not self.readers
                self.exclusive, self.died = thread, False
            else:
                assert not self.died
                self.readers.add(thread)
            if entry in self.waiting:
                self.waiting.remove(entry)
            self.count(entry, reply.status == Status.OWNER_DIED)

    def count(self, granted, owner_died):
        thread, first, op = granted
        for _, waits, kind in self.waiting:
            if kind == READ:
                self.phases[waits] += (op == WRITE) - owner_died
                assert self.phases[waits] <= 1, "a reader waits for more than one writer"
        if op == WRITE:
            same = [each for each in self.waiting if each[2] == WRITE and each[0][0] == thread[0]]
            assert all(each[1] > first for each in same), "first come, first served within a node"
            heads = {}
            for other, waits, kind in self.waiting:
                if kind == WRITE:
                    heads.setdefault(other[0], waits)
            for node, waits in heads.items():
                if node != thread[0]:
                    self.writers[waits] += 1
                    assert self.writers[waits] <= (NODES - 1) * (FEW_HANDOVERS + 1)

    @rule(thread=threads, op=st.sampled_from((READ, WRITE)))
    def acquire(self, thread, op):
        if any(thread == each[0] for each in self.waiting):
            return  # a thread waits in one call at a time
        writers = any(each[2] == WRITE for each in self.waiting)
        free = self.exclusive is None and not self.readers
        ticket, replies = self.driver.call(op, thread)
        if thread == self.exclusive or thread in self.readers:
            assert replies == [self.driver.reply(thread[0], ticket, Status.USAGE)]
        elif free or (op == READ and self.exclusive is None and not writers):
            assert len(replies) == 1
            self.take(replies, (thread, ticket, op))
        else:
            assert replies == []
            self.waiting.append((thread, ticket, op))

    @precondition(lambda self: self.exclusive or self.readers)
    @rule(data=st.data(), inconsistent=st.booleans())
    def release(self, data, inconsistent):
        thread = self.exclusive or data.draw(st.sampled_from(sorted(self.readers)))
        if thread == self.exclusive:
            self.exclusive, self.died = None, inconsistent
        self.readers.discard(thread)
        ticket, replies = self.driver.call(RELEASE, thread, int(inconsistent))
        assert replies[-1] == self.driver.reply(thread[0], ticket)
        self.take(replies[:-1])

    @rule(thread=threads)
    def release_by_another_thread(self, thread):
        if thread != self.exclusive and thread not in self.readers:
            ticket, replies = self.driver.call(RELEASE, thread)
            assert replies == [self.driver.reply(thread[0], ticket, Status.NOT_OWNER)]

    @precondition(lambda self: self.waiting)
    @rule(data=st.data())
    def cancel(self, data):
        entry = data.draw(st.sampled_from(self.waiting))
        self.waiting.remove(entry)
        ticket, replies = self.driver.cancel(entry[0], entry[1])
        assert replies[0] == self.driver.reply(entry[0][0], entry[1], Status.CANCELLED)
        assert replies[-1] == self.driver.reply(entry[0][0], ticket)
        self.take(replies[1:-1])

    @rule(node=st.integers(0, NODES - 1), worker=st.integers(0, 1) | st.none(), died=st.booleans())
    def depart(self, node, worker, died):
        self.waiting = [each for each in self.waiting if not has_departed(each[0], node, worker)]
        self.readers = {each for each in self.readers if not has_departed(each, node, worker)}
        if self.exclusive is not None and has_departed(self.exclusive, node, worker):
            self.exclusive, self.died = None, True
            cause = Cause.NODE_DIED if worker is None else Cause.DIED if died else Cause.LEFT
            self.cause = cause_word(cause, node, 0 if worker is None else NO_RANK)
        self.take(self.driver.remove(node, worker, died))

    @invariant()
    def no_thread_waits_for_a_lock_that_it_could_get(self):
        writers = [each for each in self.waiting if each[2] == WRITE]
        if self.exclusive is None:
            assert not self.waiting or (self.readers and writers)

    @invariant()
    def description_matches_the_model(self):
        state = self.driver.describe()
        assert thread_of(state.holder) == self.exclusive
        assert {thread_of(each) for each in state.holders} == self.readers
        assert sorted(map(thread_of, state.waiting)) == sorted(each[0] for each in self.waiting)
        assert state.readers == sum(each[2] == READ for each in self.waiting)
        assert state.damaged == self.died


TestRWLockMachine = RWLockMachine.TestCase
TestRWLockMachine.settings = settings(max_examples=repeats(80), stateful_step_count=60, deadline=None)
