"""Barriers: rounds, indices, breaking and recovering, and a stateful test."""

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from dsm.base.types import SyncObject
from dsm.errors import Status
from dsm.protocol.sync.queue import Party
from dsm.protocol.wire.calls import NO_RANK, Cause, Op, cause_of, cause_word
from helpers.matrix import repeats
from helpers.sync_home import Home, has_departed, thread_of


class BarrierHome(Home):
    """A home with one barrier."""

    def __init__(self, parties):
        super().__init__(SyncObject(9, "barrier", "step", 0, parties))

    def wait(self, thread, now=0, of_ranks=False):
        return self.call(Op.BARRIER_WAIT, thread, int(of_ranks), now)

    def outcome(self, thread, of_ranks=False):
        """Let a thread arrive; return the status and cause of its reply, or None if it waits."""
        ticket, replies = self.wait(thread, of_ranks=of_ranks)
        mine = [reply for reply in replies if reply.ticket == ticket]
        return (mine[0].status, cause_of(mine[0].result)) if mine else None

    def meet(self, *threads):
        """Let all parties arrive; return the index of each thread."""
        *early, last = [(thread, *self.wait(thread)) for thread in threads]
        assert all(replies == [] for _, _, replies in early)
        tickets = {ticket: thread for thread, ticket, _ in [*early, last]}
        assert all(reply.status == Status.OK for reply in last[2])
        return {tickets[reply.ticket]: reply.result for reply in last[2]}


A, B, C, D = (0, 1, 10), (0, 2, 10), (1, 1, 10), (1, 1, 11)
A_STOPPED_WAITING = cause_word(Cause.STOPPED_WAITING, 0, 1)


def test_all_parties_get_their_index_of_arrival_in_every_round():
    home = BarrierHome(3)
    assert home.meet(A, B, C) == {A: 0, B: 1, C: 2}
    assert home.meet(C, A, B) == {C: 0, A: 1, B: 2}


def test_one_party_never_waits():
    assert BarrierHome(1).meet(A) == {A: 0}


def test_cancelling_a_wait_breaks_the_barrier_for_the_other_waiters():
    home = BarrierHome(3)
    first, _ = home.wait(A)
    second, _ = home.wait(B)
    ticket, replies = home.cancel(A, first)
    assert replies == [
        home.reply(0, first, Status.CANCELLED),
        home.reply(0, second, Status.BROKEN, A_STOPPED_WAITING),
        home.reply(0, ticket),
    ]


def test_threads_that_arrive_after_a_break_get_broken_immediately():
    home = BarrierHome(2)
    first, _ = home.wait(A)
    home.cancel(A, first)
    late, replies = home.wait(C)
    assert replies == [home.reply(1, late, Status.BROKEN, A_STOPPED_WAITING)]


def test_the_barrier_recovers_once_all_parties_know_of_the_break():
    home = BarrierHome(3)
    first, _ = home.wait(A)
    home.wait(B)
    home.cancel(A, first)
    assert home.describe().damaged
    home.wait(C)
    assert not home.describe().damaged
    assert home.meet(B, C, A) == {B: 0, C: 1, A: 2}


def test_a_thread_that_arrives_twice_counts_once():
    home = BarrierHome(3)
    first, _ = home.wait(A)
    home.cancel(A, first)
    for _ in range(5):
        ticket, replies = home.wait(B)
        assert replies == [home.reply(0, ticket, Status.BROKEN, A_STOPPED_WAITING)]
    assert home.describe().damaged
    home.wait(C)
    assert not home.describe().damaged


def test_a_completed_wait_cannot_be_cancelled():
    home = BarrierHome(2)
    first, _ = home.wait(A)
    home.wait(C)
    ticket, replies = home.cancel(A, first)
    assert replies == [home.reply(0, ticket, Status.TOO_LATE)]
    assert not home.describe().damaged


def test_death_of_a_waiting_worker_breaks_the_barrier_until_it_is_replaced():
    home = BarrierHome(3)
    home.wait(A)
    waits, _ = home.wait(C)
    died = cause_word(Cause.DIED, 0, 4)
    assert home.remove(0, 1, rank=4) == [home.reply(1, waits, Status.BROKEN, died)]
    for _ in range(3):
        for survivor in (B, C):
            assert home.wait(survivor)[1][0].status == Status.BROKEN
    replacement = (0, 7, 10)
    assert home.wait(replacement)[1][0].status == Status.BROKEN
    assert len(home.meet(B, C, replacement)) == 3


def test_a_dead_thread_does_not_count_as_informed():
    home = BarrierHome(2)
    assert home.meet(A, B)
    first, _ = home.wait(A)
    home.cancel(A, first)
    home.remove(0, 1)
    home.wait(B)
    assert home.describe().damaged


def test_death_of_a_worker_that_never_arrived_does_not_break_the_barrier():
    home = BarrierHome(2)
    home.wait(A)
    assert home.remove(1, 1) == []
    assert home.remove(0, 2) == []
    assert home.wait(D)[1][0].status == Status.OK


def test_death_of_a_member_between_rounds_breaks_the_barrier():
    home = BarrierHome(3)
    home.meet(A, B, C)
    waits, _ = home.wait(A)
    died = (Cause.DIED, 1, 2)
    assert home.remove(1, 1, rank=2) == [home.reply(0, waits, Status.BROKEN, cause_word(*died))]
    assert home.outcome(B) == (Status.BROKEN, died), "the round can never be complete"
    assert home.outcome(A) == (Status.BROKEN, died)
    replacement = (1, 1, 12)  # has the number of the dead worker
    assert home.outcome(replacement) == (Status.BROKEN, died)
    assert len(home.meet(A, replacement, B)) == 3


def test_a_member_that_leaves_between_rounds_does_not_break_the_barrier():
    home = BarrierHome(3)
    home.meet(A, B, C)
    waits, _ = home.wait(A)
    assert home.remove(1, 1, died=False) == []
    home.wait(B)
    assert home.wait((2, 0, 1))[1][0] == home.reply(0, waits, Status.OK, 0)


def test_a_member_that_leaves_while_it_waits_breaks_the_barrier():
    home = BarrierHome(3)
    home.wait(A)
    waits, _ = home.wait(C)
    left = cause_word(Cause.LEFT, 0, NO_RANK)
    assert home.remove(0, 1, died=False) == [home.reply(1, waits, Status.BROKEN, left)]


def test_the_barrier_is_reset_when_its_last_member_departs():
    home = BarrierHome(2)
    home.meet(A, B)
    home.wait(A)
    home.remove(0, 1)
    assert home.describe().damaged
    home.remove(0, 2)
    assert not home.describe().damaged
    assert home.meet(C, D) == {C: 0, D: 1}


def test_death_of_a_worker_that_never_arrived_does_not_reset_the_barrier():
    home = BarrierHome(2)
    home.call(Op.BARRIER_ABORT, A)
    home.remove(0, 2)
    assert home.describe().damaged


def test_death_of_a_node_counts_as_the_death_of_its_members():
    home = BarrierHome(2)
    home.meet(A, C)
    assert home.remove(1) == []
    assert home.outcome(A) == (Status.BROKEN, (Cause.NODE_DIED, 1, 0))


def test_death_of_a_node_breaks_the_barrier_for_waiters_on_other_nodes():
    home = BarrierHome(4)
    home.wait(A)
    home.wait(B)
    waits, _ = home.wait(C)
    died = cause_word(Cause.NODE_DIED, 0)
    assert home.remove(0) == [home.reply(1, waits, Status.BROKEN, died)]


def test_reset_ends_current_waits_and_makes_the_barrier_usable():
    home = BarrierHome(2)
    waits, _ = home.wait(A)
    ticket, replies = home.call(Op.BARRIER_RESET, C)
    assert replies == [
        home.reply(0, waits, Status.BROKEN, cause_word(Cause.RESET, 1, 1)),
        home.reply(1, ticket),
    ]
    assert home.meet(A, C) == {A: 0, C: 1}


def test_a_thread_that_aborts_the_barrier_counts_as_informed():
    home = BarrierHome(2)
    waits, _ = home.wait(A)
    ticket, replies = home.call(Op.BARRIER_ABORT, C)
    assert replies == [
        home.reply(0, waits, Status.BROKEN, cause_word(Cause.ABORTED, 1, 1)),
        home.reply(1, ticket),
    ]
    assert not home.describe().damaged, "both know"

    home = BarrierHome(2)
    home.call(Op.BARRIER_ABORT, C)
    assert home.wait(A)[1][0].status == Status.BROKEN


MISSING = (Status.BROKEN, (Cause.RANK_MISSING, 1, 2))


def test_a_missing_rank_breaks_current_and_later_waits_of_a_barrier_of_all_ranks():
    home = BarrierHome(3)
    waits, _ = home.wait(A, of_ranks=True)
    (reply,) = home.home.set_missing_ranks({2: 1})
    assert (reply.ticket, reply.status, cause_of(reply.result)) == (waits, *MISSING)
    for thread in (A, B, A):
        assert home.outcome(thread, of_ranks=True) == MISSING
    assert (home.describe().damaged, home.describe().missing) == (True, (2,))


def test_a_reset_does_not_replace_a_missing_rank():
    home = BarrierHome(2)
    home.home.set_missing_ranks({2: 1})
    home.call(Op.BARRIER_RESET, A)
    assert home.outcome(A, of_ranks=True) == MISSING


def test_a_barrier_created_later_knows_the_missing_ranks():
    home = BarrierHome(2)
    home.home.set_missing_ranks({2: 1})
    home.home.create(SyncObject(home.number + 1, "barrier", "later", 0, 2))
    (reply,) = home.home.request(Op.BARRIER_WAIT, home.number + 1, 0, 1, (1, 10), 10, 1)
    assert (reply.status, cause_of(reply.result)) == MISSING


def test_the_barrier_is_reset_when_the_last_missing_rank_has_a_process():
    home = BarrierHome(2)
    home.meet(A, C)
    home.wait(A, of_ranks=True)
    home.wait(C, of_ranks=True)
    home.wait(A, of_ranks=True)
    home.remove(0, 1)  # breaks the barrier before the home learns that the rank is missing
    home.home.set_missing_ranks({0: 0, 1: 1})
    home.home.set_missing_ranks({1: 1})
    assert home.outcome(A, of_ranks=True)[0] == Status.BROKEN, "one is still missing"
    assert home.home.set_missing_ranks({}) == []
    assert home.meet(A, C)


def test_a_barrier_of_all_ranks_breaks_for_a_missing_rank_not_for_a_death_between_rounds():
    home = BarrierHome(2)
    home.wait(A, of_ranks=True)
    home.wait(C, of_ranks=True)
    waits, _ = home.wait(C, of_ranks=True)
    assert home.remove(0, 1) == [], "a forked child may have arrived in place of its parent"
    assert [reply.ticket for reply in home.home.set_missing_ranks({0: 0})] == [waits]


def test_a_missing_rank_does_not_affect_other_barriers():
    home = BarrierHome(2)
    home.home.set_missing_ranks({2: 1})
    assert home.meet(A, C)


def test_the_first_arrival_of_all_ranks_ends_earlier_waits_if_a_rank_is_missing():
    home = BarrierHome(3)
    home.home.set_missing_ranks({2: 1})
    waits, _ = home.wait(A)
    ticket, replies = home.wait(B, of_ranks=True)
    assert [(reply.ticket, reply.status) for reply in replies] == [
        (waits, Status.BROKEN), (ticket, Status.BROKEN)
    ]  # fmt: skip


def test_drop_ends_waiting_calls():
    home = BarrierHome(2)
    waits, _ = home.wait(A)
    assert home.drop() == [home.reply(0, waits, Status.CLOSED)]


def test_description():
    home = BarrierHome(3)
    home.wait(A, now=3)
    state = home.describe()
    assert (state.value, state.waiting, state.damaged) == (3, (Party(0, 1, 10, 3),), False)


class BarrierMachine(RuleBasedStateMachine):
    """Compares a barrier with its waiters, its members and the threads that know of a break."""

    threads = st.tuples(st.integers(0, 2), st.integers(0, 1), st.integers(0, 1))

    @initialize(parties=st.integers(1, 4))
    def start(self, parties):
        self.parties = parties
        self.driver = BarrierHome(parties)
        self.waiting = {}  # thread -> ticket, in order
        self.members = set()
        self.informed = None  # threads that know of the break; None while the barrier works
        self.cause = 0
        self.of_ranks, self.missing = False, {}

    def break_barrier(self, cause, node, number):
        self.cause = cause_word(cause, node, number)
        expected = [
            self.driver.reply(thread[0], ticket, Status.BROKEN, self.cause)
            for thread, ticket in self.waiting.items()
        ]
        self.informed = (self.informed or set()) | set(self.waiting)
        self.waiting = {}
        return expected

    def inform(self, thread):
        self.informed.add(thread)
        if len(self.informed) >= self.parties:
            self.informed = None

    def end_if_rank_missing(self):
        """Return the replies that end all waits if a rank is missing."""
        if not (self.of_ranks and self.missing):
            return []
        rank = min(self.missing)
        cause = cause_word(Cause.RANK_MISSING, self.missing[rank], rank)
        waiting, self.waiting = self.waiting, {}
        return [
            self.driver.reply(thread[0], ticket, Status.BROKEN, cause) for thread, ticket in waiting.items()
        ]

    @rule(missing=st.dictionaries(st.integers(0, 2), st.integers(0, 2), max_size=2))
    def ranks(self, missing):
        before, self.missing = self.missing, missing
        if self.of_ranks and before and not missing:
            self.informed = None
        assert self.driver.home.set_missing_ranks(missing) == self.end_if_rank_missing()

    @rule(thread=threads, of_ranks=st.integers(0, 9).map(lambda n: n == 0))
    def wait(self, thread, of_ranks):
        if thread in self.waiting:
            return
        ticket, replies = self.driver.wait(thread, of_ranks=of_ranks)
        self.members.add(thread[:2])
        self.of_ranks |= of_ranks
        ended = self.end_if_rank_missing()
        if self.informed is not None or (self.of_ranks and self.missing):
            assert replies[:-1] == ended
            assert (replies[-1].ticket, replies[-1].status) == (ticket, Status.BROKEN)
            if self.informed is not None:
                if not (self.of_ranks and self.missing):
                    assert replies[-1].result == self.cause
                self.inform(thread)
            return
        self.waiting[thread] = ticket
        if len(self.waiting) < self.parties:
            assert replies == []
        else:
            assert replies == [
                self.driver.reply(t[0], n, Status.OK, i) for i, (t, n) in enumerate(self.waiting.items())
            ]
            self.waiting = {}

    @precondition(lambda self: self.waiting)
    @rule(data=st.data())
    def cancel(self, data):
        thread = data.draw(st.sampled_from(list(self.waiting)))
        waits = self.waiting.pop(thread)
        ticket, replies = self.driver.cancel(thread, waits)
        assert replies == [
            self.driver.reply(thread[0], waits, Status.CANCELLED),
            *self.break_barrier(Cause.STOPPED_WAITING, *thread[:2]),
            self.driver.reply(thread[0], ticket),
        ]
        self.inform(thread)

    @rule(thread=threads, reset=st.booleans())
    def reset_or_abort(self, thread, reset):
        if thread in self.waiting:
            return
        ticket, replies = self.driver.call(Op.BARRIER_RESET if reset else Op.BARRIER_ABORT, thread)
        cause = Cause.RESET if reset else Cause.ABORTED
        assert replies == [*self.break_barrier(cause, *thread[:2]), self.driver.reply(thread[0], ticket)]
        if reset:
            self.informed = None
        else:
            self.inform(thread)

    @rule(node=st.integers(0, 2), worker=st.integers(0, 1) | st.none(), died=st.booleans())
    def depart(self, node, worker, died):
        dead = {t for t in self.waiting if has_departed(t, node, worker)}
        for thread in dead:
            del self.waiting[thread]
        if self.informed is not None:
            self.informed -= {t for t in self.informed if has_departed(t, node, worker)}
        gone = {member for member in self.members if has_departed(member, node, worker)}
        self.members -= gone
        expected = []
        if gone and not self.members:
            self.informed = None
        elif dead or (gone and (died or worker is None) and not self.of_ranks):
            cause = Cause.NODE_DIED if worker is None else Cause.DIED if died else Cause.LEFT
            expected = self.break_barrier(cause, node, 0 if worker is None else NO_RANK)
        assert self.driver.remove(node, worker, died) == expected

    @invariant()
    def description_matches_the_model(self):
        if not hasattr(self, "driver"):
            return
        state = self.driver.describe()
        assert list(map(thread_of, state.waiting)) == list(self.waiting)
        missing = tuple(sorted(self.missing)) if self.of_ranks else ()
        assert state.missing == missing
        assert state.damaged == (self.informed is not None or bool(missing))
        assert len(self.waiting) < self.parties, "a complete round ends"


TestBarrierMachine = BarrierMachine.TestCase
TestBarrierMachine.settings = settings(max_examples=repeats(80), stateful_step_count=40, deadline=None)
