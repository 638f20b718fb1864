"""Synchronization objects in the simulation, with shared memory under their protection."""

import pytest

from dsm.protocol.sync.queue import LOCAL_HANDOVERS
from dsm.protocol.sync.state import Reply
from dsm.protocol.wire.calls import Op
from helpers.matrix import repeats
from simulator.deaths import run_deaths
from simulator.sync import RemoteCall, SyncTruth, run_objects, run_sync
from simulator.world import Violation

BLOCK = 15


@pytest.mark.parametrize("first", range(0, repeats(60), BLOCK))
def test_locks_barriers_and_atomic_cells_keep_their_rules(first):
    for seed in range(first, first + BLOCK):
        assert run_sync(seed).world.events > 300


@pytest.mark.parametrize("first", range(0, repeats(60), BLOCK))
def test_other_objects_keep_their_rules(first):
    notified = woken = 0
    for seed in range(first, first + BLOCK):
        truth = run_objects(seed)
        notified, woken = notified + truth.notified, woken + truth.woken
    assert woken > BLOCK // 3, (notified, woken)


@pytest.mark.parametrize("first", range(0, repeats(60), BLOCK))
def test_survivors_learn_of_deaths_and_never_wait_for_ever(first):
    deaths = told = broken = 0
    for seed in range(first, first + BLOCK):
        truth = run_deaths(seed).nodes[0].sync_truth
        deaths, told, broken = deaths + truth.deaths, told + truth.told, broken + truth.broken
    assert deaths > BLOCK and told > 3 and broken > BLOCK, (deaths, told, broken)


@pytest.mark.parametrize("run", [run_sync, run_deaths])
def test_the_same_seed_is_the_same_run(run):
    assert run(3).world.digest == run(3).world.digest != run(4).world.digest


def test_a_lock_that_stays_on_one_node_is_reported():
    truth = SyncTruth(2)
    acquire = int(Op.LOCK_ACQUIRE)
    truth.at_home(RemoteCall(acquire, 1, 0, 1, (0, 0), 0), [])
    for ticket in range(2, 2 + LOCAL_HANDOVERS + 1):
        truth.at_home(RemoteCall(acquire, 1, 1, ticket, (0, 0), 0), [Reply(1, ticket)])
    with pytest.raises(Violation, match="starves"):
        truth.at_home(RemoteCall(acquire, 1, 1, 99, (0, 0), 0), [Reply(1, 99)])
