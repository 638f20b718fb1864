"""With replicas, which barriers continue without the ranks of dead nodes.  Rank r runs on node r."""

import pytest

from dsm.base.types import SyncObject
from dsm.errors import Status
from dsm.protocol.sync.home import SyncHome
from dsm.protocol.wire.calls import ABSENCES_SHIFT, Op, Parties


@pytest.fixture
def home():
    home = SyncHome()
    home.start_replication()
    home.create(SyncObject(1, "barrier", "barrier", 0, 3))
    return home


def arrive(home, *ranks, parties=Parties.PRESUMED_RANKS):
    return [
        reply for rank in ranks for reply in home.request(Op.BARRIER_WAIT, 1, rank, 1, (0, 0), 0, parties)
    ]


def absent(home, reply):
    return home.request(Op.BARRIER_ABSENT, 1, 0, 2, (0, 0), reply.result >> ABSENCES_SHIFT)[0].result


def test_a_rank_that_dies_while_it_waits_is_not_counted_twice(home):
    assert arrive(home, 0, 2) + home.remove_node(2) + home.set_lost_ranks((2,)) == []
    assert [absent(home, reply) for reply in arrive(home, 1)] == [0b100, 0b100]


def test_a_replaced_rank_is_awaited_again_and_earlier_rounds_keep_their_list(home):
    home.set_lost_ranks((2,))
    earlier, _ = arrive(home, 0, 1)
    home.set_lost_ranks(())
    assert arrive(home, 0, 1) == []
    assert (absent(home, arrive(home, 2)[0]), absent(home, earlier)) == (0, 0b100)


def test_a_dead_worker_breaks_the_barrier_once_its_node_has_outlived_it(home):
    assert arrive(home, 0, 2) + home.remove_worker(2, 0) == []
    assert [reply.status for reply in home.outlived(2, 0)] == [Status.BROKEN]


def test_a_barrier_of_threads_never_shrinks(home):
    home.set_lost_ranks((2,))
    assert arrive(home, 0, parties=Parties.THREADS) + arrive(home, 1) == []
    assert [reply.status for reply in home.remove_node(1)] == [Status.BROKEN]


def test_a_broken_barrier_recovers_when_the_living_ranks_know(home):
    arrive(home, 0, 1)
    home.request(Op.CANCEL, 1, 0, 2, (0, 0), 1)
    home.set_lost_ranks((2,))
    assert [reply.status for reply in arrive(home, 0, 1)] == [Status.OK] * 2
