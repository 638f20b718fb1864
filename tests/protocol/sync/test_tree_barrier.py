"""Tree barriers keep their rules in the simulator, which detects a bug in each rule."""

from collections import Counter

import msgspec
import pytest

from dsm.base.limits import BARRIER_FANOUT
from dsm.errors import Status, WireError
from dsm.protocol.sync.barrier_tree import make_branches
from dsm.protocol.wire.calls import Op, Parties, SyncKind
from dsm.protocol.wire.header import Family, pack, unpack
from helpers.barriermutants import mutant
from helpers.barriers import BARRIER, BarrierCluster, run_barriers
from simulator.world import Violation

SEEDS = range(40)


def test_tree_barriers_keep_their_rules():
    sent = sum((run_barriers(seed).sent for seed in SEEDS), Counter())
    assert sent[SyncKind.PROCEED] > sent[SyncKind.BRANCH_ENDED] > len(SEEDS)


@pytest.mark.parametrize("name", mutant)
def test_mutant_of_barriers_is_detected(name):
    with mutant[name].active(), pytest.raises(Violation):
        for seed in SEEDS:
            run_barriers(seed)


def test_the_tree_of_a_thousand_nodes_is_narrow_and_shallow():
    branches = make_branches(500, [(node, 0, Parties.RANKS) for node in range(1000)], False)

    def walk(node, depth):
        assert depth <= 4 and len(branches[node].children) <= BARRIER_FANOUT
        return [node, *(each for child in branches[node].children for each in walk(child, depth + 1))]

    assert walk(500, 0) == list(branches) and branches[500].total == 1000


@pytest.mark.parametrize(
    ("to_home", "kind", "count", "round", "payload"),
    [
        pytest.param(True, SyncKind.ARRIVE, 1, 0, b"", id="truncated"),
        pytest.param(True, SyncKind.ARRIVE, 2, 0, bytes(16), id="too many parties"),
        pytest.param(True, SyncKind.ARRIVE, 1, 1, bytes(8), id="wrong round"),
        pytest.param(False, SyncKind.ARRIVE, 1, 0, bytes(8), id="not a child"),
        pytest.param(False, SyncKind.PROCEED, 1, 0, bytes(8), id="before arrival"),
        pytest.param(True, SyncKind.BRANCH_ENDED, 0, 0, b"", id="no recall"),
        pytest.param(True, SyncKind.BRANCH, 0, 0, b"", id="not the home"),
        pytest.param(False, SyncKind.BRANCH, 0, 0, b"branch", id="not a branch"),
        pytest.param(False, SyncKind.BRANCH, 0, 0, msgspec.msgpack.encode([False, 99]), id="quota too high"),
    ],
)
def test_invalid_messages_are_rejected(to_home, kind, count, round, payload):
    cluster = next(it for it in map(BarrierCluster, SEEDS) if len(it.nodes) >= len(it.parties))
    nodes = cluster.nodes[: len(cluster.parties)]
    cluster.parties = [node.threads[0] for node in nodes]
    cluster.start(3)
    cluster.finish(Status.OK)
    child = next(node for node in nodes if node is not cluster.home)
    sender, receiver = (child, cluster.home) if to_home else (cluster.home, child)
    header = pack(Family.SYNC, kind, 0, sender.number, 0, len(payload), BARRIER, count, 0, 1, round)
    with pytest.raises(WireError):
        receiver.receive(sender.number, unpack(header), memoryview(payload))


@pytest.fixture
def timed_out():
    """A tree barrier of two.  One party waits on another node; a newcomer at the home arrives and cancels."""
    cluster = next(
        it
        for it in map(BarrierCluster, range(1000))
        if len(it.nodes) > 1 and len(it.parties) == 2 and not it.is_fenced
    )
    home = cluster.home
    waiting = next(thread for thread in cluster.threads if thread.node is not home)
    regular, *_, newcomer = home.threads.values()
    cluster.parties = [waiting, regular]
    cluster.start(4)
    cluster.finish(Status.OK)
    cluster.parties = [waiting, newcomer]
    cluster.start(0)
    for thread in cluster.parties:
        thread.rounds = 1
        cluster.advance()
        cluster.stopped = waiting.node.number
    home.sync.cancel(newcomer.waiter, BARRIER)
    return cluster, newcomer


def test_the_last_party_does_not_time_out_during_a_recall(timed_out):
    cluster, _ = timed_out
    cluster.stopped = None
    cluster.finish(Status.OK)


def test_a_stopped_node_does_not_keep_a_timeout_from_breaking_the_round(timed_out):
    cluster, _ = timed_out
    for timer in cluster.timers:
        timer()
    cluster.stopped = None
    cluster.finish(Status.CANCELLED, Status.BROKEN)


def test_a_cancelled_call_does_not_meet_a_later_call(timed_out):
    cluster, newcomer = timed_out
    later = cluster.home.threads[0]
    later.is_waiting = True
    cluster.home.sync.call(Op.BARRIER_WAIT, BARRIER, later.slot, 0, 0, later.waiter, later.worker)
    assert (newcomer.answer[0], later.answer[0]) == (Status.CANCELLED, Status.BROKEN)
