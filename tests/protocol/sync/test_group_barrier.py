"""A group's barrier in every order of arrivals and departures.  Rank r of the group runs on node r."""

import itertools

import pytest

from dsm.base.types import GROUP_PREFIX, SyncObject
from dsm.errors import Status
from dsm.protocol.sync.home import SyncHome
from dsm.protocol.wire.calls import ABSENCES_SHIFT, Op, Parties

RANKS, STRANGER = range(3), 9


class Driver:
    """With replicas, a backup takes over after each event."""

    def __init__(self, is_replicated):
        self.home, self.is_replicated, self.replies = SyncHome(), is_replicated, {}
        if is_replicated:
            self.home.start_replication()
        self.home.create(SyncObject(1, "barrier", f"{GROUP_PREFIX}0.name", 0, len(RANKS)))
        for rank in RANKS:
            self.home.request(Op.BARRIER_JOIN, 1, rank, 1, (0, 0), rank, 10 + rank)

    def apply(self, event):
        self.replies |= {reply.node: reply for reply in event(self.home) if reply.ticket == 2}
        if self.is_replicated:
            saved, self.home = self.home.save(), SyncHome()
            self.home.restore(saved)


def arrive(rank):
    return lambda home: home.request(Op.BARRIER_WAIT, 1, rank, 2, (0, 0), 0, Parties.RANKS)


def leave(node):
    return lambda home: home.remove_worker(node, 0, died=False) + home.outlived(node, 0)


def reset(home):
    return home.request(Op.BARRIER_RESET, 1, 0, 3, (0, 1))


def lose(node):
    return lambda home: home.remove_node(node) + home.set_lost_ranks((10 + node,))


def outcomes(is_replicated, *events):
    for order in itertools.permutations(events):
        driver = Driver(is_replicated)
        for event in order:
            driver.apply(event)
        yield driver


@pytest.mark.parametrize("is_replicated", [False, True])
def test_other_ranks_of_the_job_do_not_matter(is_replicated):
    others = leave(STRANGER), lambda home: home.set_missing_ranks({STRANGER: STRANGER})
    for driver in outcomes(is_replicated, *map(arrive, RANKS), *others):
        assert [driver.replies[rank].status for rank in RANKS] == [Status.OK] * 3


@pytest.mark.parametrize("is_replicated", [False, True])
def test_a_rank_that_has_left_breaks_the_barrier_for_good(is_replicated):
    departure = (lambda home: home.remove_worker(2, 0, died=False) + reset(home) + home.outlived(2, 0)), reset
    for driver in outcomes(is_replicated, arrive(0), arrive(1), *departure):
        assert [driver.replies[rank].status for rank in (0, 1)] == [Status.BROKEN] * 2


def test_with_replicas_the_ranks_of_a_dead_node_are_absent():
    for driver in outcomes(True, arrive(0), arrive(2), lose(1), lambda home: home.remove_worker(1, 0)):
        (absences,) = {driver.replies[rank].result >> ABSENCES_SHIFT for rank in (0, 2)}
        assert driver.home.request(Op.BARRIER_ABSENT, 1, 0, 3, (0, 0), absences)[0].result == 0b010
