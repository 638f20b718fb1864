"""Replicated `release` arrays on real processes: released writes survive the death of nodes."""

from __future__ import annotations

import signal

import numpy as np
import pytest

from dsm.errors import PageLostError
from dsm.testing import Cluster
from dsm.testing.cluster import Worker
from helpers.companies import kill_node, wait_protected
from helpers.waiting import wait_value

#: One row is one page.
SHAPE = (600, 512)
HOMES = ("first-touch", "block", "cyclic", 1)


def _array(node, home):
    return node.array(f"at {home}", SHAPE, "i8", consistency="release", home=home, fill=7)


def _write(node, column, value, homes=HOMES, release=True):
    node.acquire()
    for home in homes:
        _array(node, home)[:500, column] = value
    if release:
        node.release()


def _check(node, columns, homes=HOMES):
    node.acquire()
    expected = np.full(SHAPE, 7)
    expected[:500, : len(columns)] = columns
    for home in homes:
        assert np.array_equal(_array(node, home), expected), home


def _release(node):
    node.release()


def _rehome(node):
    return [node.rehome(_array(node, home)[100:300]) for home in HOMES]


def _homes(node):
    return {int(each) for home in HOMES for each in node.page_table(_array(node, home))["home"]}


def _create_from_array(node):
    node.from_array("given", np.arange(100_000), consistency="release", replicas=1)


def _is_given(node):
    return np.array_equal(node.open("given"), np.arange(100_000))


def test_released_writes_survive_until_one_node_is_left():
    with Cluster(4, replicas=1) as cluster:
        workers = cluster.workers
        for victim in (1, 2, 3):
            workers[victim].call(_write, victim - 1, victim)
            assert workers[victim].call(_rehome) == [200] * len(HOMES)
            wait_protected(cluster)
            kill_node(cluster, victim)
        workers[0].call(_check, [1, 2, 3])
        assert workers[0].call(_homes) == {0}


def test_a_new_leader_keeps_its_unreleased_writes():
    with Cluster(3, replicas=1) as cluster:
        first, home, last = cluster.workers
        home.call(_write, 0, 1)
        first.call(_write, 1, 2, HOMES, False)
        last.call(_write, 2, 3, HOMES, False)
        home.call(_write, 0, 4)
        wait_protected(cluster)
        kill_node(cluster, 1)
        first.call(_release)
        last.call(_release)
        for survivor in (first, last):
            survivor.call(_check, [4, 2, 3])


def test_the_backup_sees_the_home_undo_the_write_of_another_node():
    with Cluster(2, replicas=1) as cluster:
        other, home = cluster.workers
        for _ in range(3):
            home.call(_write, 0, 1)
            other.call(_write, 0, 2)
        home.call(_write, 0, 1)
        wait_protected(cluster)
        kill_node(cluster, 1)
        other.call(_check, [1])


def test_initial_contents_survive_their_creator():
    with Cluster(2) as cluster:
        cluster.workers[1].call(_create_from_array)
        kill_node(cluster, 1)
        assert cluster.workers[0].call(_is_given)


def _count(node, homes):
    lock, arrays = node.lock("counting"), [_array(node, home) for home in homes]
    for _ in range(40):
        with lock:
            for array in arrays:
                array[:500:50, 0] += 1
    return 40


def _counted(node):
    with node.lock("counting"):
        return {int(count) for home in HOMES for count in _array(node, home)[:500:50, 0]}


def test_workers_continue_while_a_home_dies_and_a_node_joins():
    with Cluster(3, replicas=1) as cluster:
        first, home, last = cluster.workers
        home.call(_write, 0, 0)
        wait_protected(cluster)
        counts = [worker.start(_count, HOMES) for worker in (first, last)]
        wait_value(lambda: max(home.call(_counted)) or None, 60, "the workers have begun")
        kill_node(cluster, 1)
        cluster.add_node()
        total = sum(count.result() for count in counts)
        wait_protected(cluster)
        kill_node(cluster, 2)
        assert first.call(_counted) == {total}


def _kill_together(cluster, nodes):
    for node in nodes:
        cluster.managers[node].process.send_signal(signal.SIGSTOP)
    for node in nodes:
        kill_node(cluster, node)


def test_two_replicas_survive_two_deaths_at_once():
    with Cluster(3, replicas=2) as cluster:
        cluster.workers[1].call(_write, 0, 1)
        cluster.workers[2].call(_write, 1, 2)
        wait_protected(cluster)
        _kill_together(cluster, (1, 2))
        cluster.workers[0].call(_check, [1, 2])


def _prefetch(node):
    node.prefetch(_array(node, "block")[100:300])


def test_too_many_deaths_raise_an_error_instead_of_returning_old_contents():
    with Cluster(4, replicas=1) as cluster:
        company = next(each for each in wait_protected(cluster).companies if 0 not in each.chain)
        cluster.workers[0].call(_write, 0, 1)
        cluster.workers[company.leader].call(_rehome)
        cluster.workers[company.leader].call(_write, 0, 2)
        _kill_together(cluster, company.chain)
        wait_protected(cluster)
        with pytest.raises(PageLostError):
            cluster.workers[0].call(_prefetch)


def _create_untouched(node):
    node.array("untouched", SHAPE, "i8", consistency="release", home="first-touch", replicas=1)


def _is_untouched(node):
    return not node.open("untouched").any()


def test_a_node_that_died_without_a_company_costs_no_pages():
    with Cluster(3) as cluster:
        kill_node(cluster, 2)
        wait_protected(cluster)
        cluster.workers[0].call(_create_untouched)
        kill_node(cluster, 1)
        assert cluster.workers[0].call(_is_untouched)


def test_a_node_that_joins_after_a_death_finds_all_pages():
    with Cluster(2, replicas=1) as cluster:
        cluster.workers[1].call(_write, 0, 1)
        kill_node(cluster, 1)
        wait_protected(cluster)
        late = Worker(cluster.add_node().socket, 1, 2, None)
        cluster.workers.append(late)
        late.wait_attached(60)
        late.call(_check, [1])


def _exchange(node, steps):
    """Return this node's faults and fetched pages while each rank reads what its neighbour has written."""
    array, before = node.array("ring", (node.size, 512), "i8", consistency="release"), node.statistics()
    for step in steps:
        array[node.rank] = step
        node.barrier()
        assert array[node.rank - 1, 0] == step
        node.barrier()
    after = node.statistics()
    return after.faults - before.faults, after.pages_in - before.pages_in


def _last_steps(node):
    return node.open("ring")[:, -1].tolist()


def test_a_steady_step_has_no_faults_and_survives_its_last_writer_and_reader():
    with Cluster(nodes=4, replicas=2) as cluster:
        cluster.all(_exchange, range(1, 50))
        assert cluster.all(_exchange, range(50, 70)) == [(0, 0)] * 4
        wait_protected(cluster)
        kill_node(cluster, 1)
        kill_node(cluster, 2)
        assert cluster.workers[0].call(_last_steps) == [69] * 4
