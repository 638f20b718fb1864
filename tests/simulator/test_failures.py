"""Crashes, cut links and stopped processes: no check fails, and programs continue after a repair."""

from collections import Counter

import pytest

from dsm.base.limits import ADDRESS_LOW
from dsm.base.types import RegionInfo, RegionOptions
from dsm.errors import Status
from helpers.matrix import EVERYTHING, repeats
from simulator import Parts, Shape, SimulatedCluster, Violation, World, report, run_seed
from simulator.failures import AlwaysFaults, NoFaults
from simulator.program import UNIQUE, Touch

MILLISECOND = 1_000_000
BLOCK = 10


@pytest.mark.parametrize("first", range(0, repeats(120), BLOCK))
def test_checks_hold_in_spite_of_failures(first):
    for seed in range(first, first + BLOCK):
        outcome = run_seed(seed, faults="all")
        assert outcome.ok, report(outcome)


def test_failures_interrupt_every_step_of_the_protocol():
    steps = (
        "transactions with a dead requester",
        "transactions with a dead source",
        "transactions that await a dead holder",
        "requests to a dead directory",
        "zombies",
        "short cuts",
        "owners replaced",
        "VOID answered with ABSENT",
        "accesses to lost pages",
        "waits that timed out",
    )
    hit = Counter()
    for seed in range(300, 380):
        hit.update(run_seed(seed, faults="all", min_events=2000).faults)
        if not EVERYTHING and all(hit[what] for what in steps):
            break
    for what in steps:
        assert hit[what], f"no failure has hit this: {what} ({hit})"


def test_a_seed_with_failures_is_always_the_same_run():
    first, second = (run_seed(4, faults="all") for _ in range(2))
    assert (first.events, first.digest, first.faults) == (second.events, second.digest, second.faults)
    assert first.digest != run_seed(4, faults="none").digest


def test_without_failures_nothing_is_hit():
    assert not run_seed(4, faults="none").faults


# -- one failure at a time -----------------------------------------------------------------------------------


class WithTimeout(NoFaults):
    """No random failures; waits time out after three milliseconds."""

    def __init__(self, seed):
        super().__init__(seed)
        self.timeout_ticks = 3
        self.age_interval = MILLISECOND
        self.span = MILLISECOND


def small_cluster(nodes, pages, home=0, faults=NoFaults, seed=1):
    """Return a cluster with one thread a node and one region."""
    shape = Shape(nodes, 1, 1)
    options = RegionOptions(nbytes=pages * 65536, page_size=65536, home=home)
    shape.regions.append(RegionInfo(1, options, ADDRESS_LOW, tuple(range(nodes))))
    return SimulatedCluster(seed, shape, Parts(faults=faults))


def write(page):
    return Touch(1, ((page, 0, UNIQUE),), 5)


def read(page):
    return Touch(1, ((page, 0, None),), 6)


def run(cluster, programs):
    cluster.run_programs(programs, 200_000)


def test_a_page_is_lost_with_its_only_copy():
    cluster = small_cluster(3, 2)
    run(cluster, {1: [write(0)], 2: [write(1)]})
    cluster.nodes[1].crash()
    cluster.world.run(10_000)
    run(cluster, {0: [read(0), read(1)], 2: [read(0), write(1)]})
    assert cluster.losses.tally["accesses to lost pages"] == 2


def test_a_page_survives_its_owner_if_there_is_a_copy():
    cluster = small_cluster(3, 1)
    run(cluster, {1: [write(0)]})
    run(cluster, {2: [read(0)]})
    cluster.nodes[1].crash()
    cluster.world.run(10_000)
    reader = cluster.threads[0]
    reader.observed = []
    run(cluster, {0: [read(0), write(0)]})
    cluster.losses.rests()
    assert reader.observed == [1001]
    assert cluster.losses.tally["owners replaced"] == 1
    assert not cluster.losses.tally["accesses to lost pages"]


def test_a_short_cut_is_invisible():
    cluster = small_cluster(2, 1, faults=WithTimeout)
    cluster.membership.silence = 10 * MILLISECOND
    run(cluster, {0: [write(0)]})
    cluster.membership.cut(0, 1, (2 * MILLISECOND, MILLISECOND))
    began = cluster.world.now
    run(cluster, {1: [read(0)]})
    assert cluster.world.now - began >= MILLISECOND
    assert not cluster.membership.declared and not cluster.losses.tally["waits that timed out"]


def test_a_long_cut_ends_one_node_but_never_node_0():
    cluster = small_cluster(3, 2)
    cluster.membership.silence = MILLISECOND
    cluster.membership.cut(0, 1, (20 * MILLISECOND, 20 * MILLISECOND))
    run(cluster, {1: [write(0)], 2: [write(1)]})
    assert cluster.membership.declared == [1]
    assert cluster.nodes[1].dead and not cluster.nodes[0].dead


def test_a_wait_for_a_stopped_manager_times_out_and_succeeds_after_it_continues():
    cluster = small_cluster(2, 1, faults=WithTimeout)
    run(cluster, {0: [write(0)]})
    cluster.world.stop(cluster.nodes[0], 20 * MILLISECOND)
    thread = cluster.threads[1]
    thread.observed = []
    run(cluster, {1: [read(0)]})
    assert cluster.losses.tally["waits that timed out"] >= 4
    assert thread.observed == [1001] and not cluster.losses.tally["accesses to lost pages"]


def test_a_stopped_worker_keeps_its_page_until_it_continues():
    cluster = small_cluster(2, 1, faults=WithTimeout)
    run(cluster, {0: [write(0)]})
    worker = cluster.nodes[0].workers[0]
    for actor in (worker, *worker.threads):
        cluster.world.stop(actor, 20 * MILLISECOND)
    began = cluster.world.now
    run(cluster, {1: [write(0)]})
    assert cluster.world.now - began >= 20 * MILLISECOND
    assert cluster.losses.tally["waits that timed out"]


def test_after_a_crash_only_the_first_messages_arrive():
    cluster = small_cluster(2, 1)
    link = cluster.network.link(1, 0)
    seen = []
    cluster.nodes[0].deliver = lambda what: seen.append(what[1])
    for number in range(20):
        link.send(number)
    cluster.nodes[1].crash()
    cluster.world.run(1000)
    assert seen == list(range(len(seen))) and len(seen) < 20


# -- the checkers --------------------------------------------------------------------------------------------


def test_a_page_that_is_wrongly_reported_as_lost_is_noticed():
    cluster = small_cluster(3, 1)
    run(cluster, {1: [write(0)]})
    cluster.nodes[2].crash()
    wake = type("W", (), {"peer": 2, "status": Status.PAGE_LOST})()
    cluster.threads[0].program = [read(0)]
    cluster.threads[0].position = 0
    with pytest.raises(Violation, match="none of r1 pages 0 to 0 is lost"):
        cluster.losses.check(0, cluster.threads[0], wake)
    cluster.nodes[1].crash()
    wake.peer = 0
    with pytest.raises(Violation, match="blames node 0, which is alive"):
        cluster.losses.check(0, cluster.threads[0], wake)
    wake.peer = 1
    cluster.losses.check(0, cluster.threads[0], wake)


def test_a_write_by_a_dead_node_that_a_survivor_can_read_is_noticed():
    cluster = small_cluster(3, 1)
    run(cluster, {0: [write(0)]})
    truth = cluster.truths[1]
    cluster.losses.node_gone(1)
    with pytest.raises(Violation, match="declared dead, writes"):
        truth.written(1, 0)
    truth.written(0, 0)


def test_the_events_of_a_stopped_actor_happen_later_in_the_same_order():
    class Actor:
        def __init__(self):
            self.done = []

        def step(self, number):
            self.done.append((world.now, number))

    world = World(1)
    actor, other = Actor(), Actor()
    for number in range(3):
        world.after(10 + number, actor.step, number)
    world.after(11, other.step, 7)
    world.stop(actor, 100)
    world.run(100)
    assert actor.done == [(100, 0), (100, 1), (100, 2)] and other.done == [(11, 7)]


def test_failures_can_be_switched_on_and_off():
    assert {AlwaysFaults(seed).active for seed in range(20)} == {True}
    assert {NoFaults(seed).active for seed in range(20)} == {False}
