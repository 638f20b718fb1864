"""With replicas, synchronization objects survive the death of their home."""

import asyncio
import contextlib
import itertools
import os
import signal

import pytest

import dsm
from dsm.inspection import ask_status
from dsm.testing import Cluster
from dsm.testing.cluster import Worker
from helpers.companies import kill_node, wait_protected
from helpers.threads import InterruptAtStep
from helpers.waiting import wait_value


def name_at(node, kind, home, *options):
    names = (f"{kind} {number}" for number in itertools.count())
    return next(name for name in names if getattr(node, kind)(name, *options)._info.home == home)


def use(node, kind, name, method, *arguments):
    return getattr(getattr(node, kind)(name), method)(*arguments)


def count(node, name, times):
    counter = node.atomic(name)
    return [counter.fetch_add() for _ in range(times)]


def enable_replicas(node):
    node.array("replicated", 1, replicas=1)


def section_async(node, name):
    async def section():
        async with node.lock(name):
            pass

    asyncio.run(section())


def wait_for_waiters(cluster, number):
    def waiting():
        nodes = ask_status(cluster.managers[0].socket).nodes
        return sum(len(each.waiting) for node in nodes for each in node.objects) == number or None

    wait_value(waiting, 60, f"{number} threads wait")


def test_objects_keep_their_state_through_two_takeovers():
    with Cluster(4, replicas=1) as cluster:
        first, doomed, _, last = cluster.workers
        kinds = ("lock", "rwlock", "event", "atomic")
        lock, rwlock, event, atomic = (first.call(name_at, kind, 1) for kind in kinds)
        first.call(use, "lock", lock, "acquire")
        doomed.call(use, "rwlock", rwlock, "acquire_write")
        doomed.call(use, "event", event, "set")
        waiter = last.start(use, "lock", lock, "acquire")
        wait_for_waiters(cluster, 1)
        counted = []
        for victim in (1, 2):
            wait_protected(cluster)
            counting = first.start(count, atomic, 300)
            kill_node(cluster, victim)
            counted += counting.result()
        assert counted == list(range(600))
        wait_for_waiters(cluster, 1)
        first.call(use, "lock", lock, "release")
        assert waiter.result()
        assert last.call(use, "event", event, "is_set")
        with pytest.raises(dsm.OwnerDiedError, match="node 1 died"):
            last.call(use, "rwlock", rwlock, "acquire_read")


def test_an_unlock_waits_for_the_backups_once_an_array_has_replicas():
    with Cluster(2) as cluster:
        first = cluster.workers[0]
        lock = first.call(name_at, "lock", 1)
        for method in ("acquire", "release", "acquire"):  # the second grant lends the lock
            first.call(use, "lock", lock, method)
        first.call(enable_replicas)
        os.kill(cluster.managers[1].pid, signal.SIGSTOP)
        unlock = first.start(use, "lock", lock, "release")
        with pytest.raises(TimeoutError):
            unlock.result(0.3)
        kill_node(cluster, 1)
        unlock.result()
        first.call(section_async, lock)
        assert first.call(use, "lock", lock, "acquire")


def test_calls_fail_when_a_home_dies_together_with_its_backup():
    with Cluster(3, replicas=1) as cluster:
        company = next(each for each in wait_protected(cluster).companies if 0 not in each.chain)
        event = cluster.workers[0].call(name_at, "event", company.number)
        waiter = cluster.workers[0].start(use, "event", event, "wait")
        wait_for_waiters(cluster, 1)
        os.kill(cluster.managers[company.backups[0]].pid, signal.SIGSTOP)
        for node in company.chain:
            kill_node(cluster, node)
        with pytest.raises(dsm.PageLostError, match="has died"):
            waiter.result()


def meet(node):
    node.barrier()
    return node.survivors, node.alive


def test_barriers_count_the_living_ranks_of_a_job_without_a_launcher():
    with Cluster(2, 0, replicas=1) as cluster:

        def start_job(*nodes):
            job = [Worker(cluster.managers[node].socket, rank, 2, None) for rank, node in enumerate(nodes)]
            cluster.workers += job
            assert [each.result() for each in [worker.start(meet) for worker in job]] == [
                ((0, 1), (0, 1))
            ] * 2
            return job[0]

        first = start_job(0, 1)
        wait_protected(cluster)
        kill_node(cluster, 1)
        assert first.call(meet) == ((0,), (0,))
        first.kill()
        wait_value(lambda: not ask_status(cluster.managers[0].socket).nodes[0].workers or None, 60, "it left")
        start_job(0, 0)


def interrupt_unlocks(node):
    def interrupt():
        raise KeyboardInterrupt

    lock = node.lock("interrupted")
    for step in itertools.count(1):
        assert lock.acquire(timeout=30), step
        interruption = InterruptAtStep(step, interrupt, ())
        with contextlib.suppress(KeyboardInterrupt), interruption:
            lock.release()
        if interruption.left > 0:
            return step
        with contextlib.suppress(dsm.NotOwnerError):
            lock.release()


@pytest.mark.parametrize("replicas", [0, 1])
def test_an_unlock_can_be_repeated_after_an_interruption_at_any_step(replicas):
    with Cluster(1 + replicas, replicas=replicas) as cluster:
        assert cluster.workers[0].call(interrupt_unlocks) > 5
