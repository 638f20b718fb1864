"""Unused locks and barriers are forgotten, and atomics, events and semaphores can be destroyed."""

import itertools
import os
import pickle
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest

import dsm
from dsm.base import limits
from dsm.inspection import ask_status
from dsm.testing import Cluster
from dsm.worker.synchronization import barriers, table
from helpers.companies import kill_node, wait_protected
from helpers.etcd import needs_etcd
from helpers.waiting import wait_until

_serial = itertools.count()


def shrink_caches(node):
    limits.RECENT_SYNC_OBJECTS = table._CLOSE_BATCH = barriers._THREAD_BARRIERS = 1


@pytest.fixture(scope="module", params=[0, 1], ids=["plain", "replicas"])
def cluster(request):
    with Cluster(3, replicas=request.param) as cluster:
        cluster.all(shrink_caches)
        yield cluster


def evict(node):
    for _ in range(3):
        name = f"other {node.rank} {next(_serial)}"
        node.condition(name)
        node.rwlock(name)
        node.barrier(name, 1)


def described(cluster, name):
    nodes = ask_status(cluster.managers[-1].socket).nodes
    return [each for node in nodes for each in (*node.objects, *node.lent) if name in each.name]


def wait_forgotten(cluster, name):
    cluster.all(evict)
    wait_until(lambda: not described(cluster, name), what=f"{name} is forgotten")


def use_every_kind(node):
    for name in [f"used {number % 4}" for number in range(8)]:
        for _ in range(5):  # enough for loans
            with node.lock(f"{name} {node.rank}"), node.rwlock(name).read(), node.condition(name) as changed:
                changed.notify()
            node.barrier(name, 3)


def test_unused_objects_of_every_transient_kind_are_forgotten(cluster):
    cluster.all(use_every_kind)
    assert {each.kind for each in described(cluster, "used")} == {"lock", "rwlock", "condition", "barrier"}
    wait_forgotten(cluster, "used")


def count_requests(node):
    kept = [node.lock(f"kept {number}") for number in range(3)]
    node.rwlock("recent"), node.atomic("recent")
    with mock.patch.object(node._attachment.session, "_send", side_effect=AssertionError) as send:
        for lock in kept:
            with node.lock(lock.name), node.rwlock("recent").read():
                node.atomic("recent").fetch_add()
    return send.call_count


def test_recent_names_and_names_with_a_handle_need_no_request(cluster):
    assert cluster.workers[1].call(count_requests) == 0


def increment(node):
    cell = node.array("cell", 1, "i8", consistency="release")
    with node.lock("guard"):
        cell[0] += 1
        return int(cell[0])


def test_a_forgotten_lock_still_orders_memory(cluster):
    for count in range(1, 7):
        assert cluster.workers[count % 3].call(increment) == count
        wait_forgotten(cluster, "guard")


def use(node, kind, name, method, *arguments):
    return getattr(getattr(node, kind)(name), method)(*arguments)


def die_holding(node):
    if not (child := os.fork()):
        try:
            node.lock("orphan").acquire()
            evict(node)
        finally:
            os._exit(0)
    os.waitpid(child, 0)


def test_a_closed_lock_keeps_its_holder_or_dead_owner(cluster):
    first, second, _ = cluster.workers
    second.call(die_holding)
    second.call(use, "lock", "held", "acquire")
    second.call(increment)
    wait_forgotten(cluster, "guard")
    assert not first.call(use, "lock", "held", "acquire", 0)
    second.call(use, "lock", "held", "release")
    with pytest.raises(dsm.OwnerDiedError):
        first.call(use, "lock", "orphan", "acquire")
    wait_forgotten(cluster, "held")


def fork_with_handles(node):
    go, condition = node.event("go"), node.condition("inherited")
    if child := os.fork():
        return child
    try:
        go.wait(30)
        with condition:
            condition.notify()
            os._exit(0)
    finally:
        os._exit(1)


def reap(node, child):
    return os.waitpid(child, 0)[1]


def test_a_forked_child_can_use_a_handle_whose_object_was_forgotten(cluster):
    first, second, _ = cluster.workers
    child = second.call(fork_with_handles)
    wait_forgotten(cluster, "inherited")
    first.call(use, "event", "go", "set")
    assert second.call(reap, child) == 0
    with pytest.raises(dsm.OwnerDiedError):
        first.call(use, "condition", "inherited", "acquire")


@pytest.mark.parametrize(("kind", "wait"), [("event", ("wait",)), ("semaphore", ("acquire", 2))])
def test_waiters_of_a_destroyed_object_get_an_error(cluster, kind, wait):
    waits = [worker.start(use, kind, "awaited", *wait) for worker in cluster.workers[:2]]
    wait_until(lambda: [len(each.waiting) for each in described(cluster, "awaited")] == [2])
    cluster.workers[2].call(use, kind, "awaited", "destroy")
    for each in waits:
        with pytest.raises(dsm.ClosedError, match="destroyed"):
            each.result()
    assert not described(cluster, "awaited")


def replace_atomic(node):
    old = node.atomic("replaced", 5)
    pickled = pickle.dumps(old)
    assert [pickle.loads(pickled).load() for _ in range(3)] == [5] * 3
    node.barrier()
    if node.rank == 1:
        old.destroy()
    node.barrier()
    new = node.atomic("replaced", 7)
    for stale in (old, pickle.loads(pickled)):
        with pytest.raises(dsm.ClosedError, match="destroyed"):
            stale.fetch_add()
        stale.destroy()
    return new.load()


def test_the_name_of_a_destroyed_object_is_free_and_its_handles_are_stale(cluster):
    assert cluster.all(replace_atomic) == [7] * 3


def set_and_destroy(node):
    event = node.event("brief")
    event.set()
    event.destroy()


def test_waiters_see_an_event_that_was_set_before_it_was_destroyed(cluster):
    waits = [worker.start(use, "event", "brief", "wait") for worker in cluster.workers[1:]]
    wait_until(lambda: [len(each.waiting) for each in described(cluster, "brief")] == [2])
    cluster.workers[0].call(set_and_destroy)
    assert [each.result() for each in waits] == [True, True]


@needs_etcd
def test_a_new_coordinator_knows_which_nodes_have_an_object_open():
    with Cluster(3, replicas=1, metadata="etcd") as cluster:
        cluster.all(shrink_caches)
        first, second, third = cluster.workers
        assert first.call(increment) == 1
        third.call(use, "lock", "open", "__repr__")
        third.call(use, "atomic", "old", "store", 5)
        wait_protected(cluster)
        kill_node(cluster, 0)
        wait_protected(cluster)
        wait_until(lambda: not described(cluster, "guard"))
        assert second.call(increment) == 2
        assert third.call(use, "lock", "open", "acquire")
        second.call(use, "atomic", "old", "destroy")
        assert third.call(use, "atomic", "old", "load") == 0


def load_while_semaphores_are_destroyed(node):
    constants = {value: node.atomic(f"constant {value}", value) for value in (7, 8, 9)}

    def load_all():
        for _ in range(10):
            assert [atomic.load() for atomic in constants.values()] == list(constants)

    with ThreadPoolExecutor(2) as pool:
        for _ in range(30):
            semaphore = node.semaphore("doomed", 0)
            waiter = pool.submit(semaphore.acquire)
            load_all()
            node.barrier()
            destruction = pool.submit(semaphore.destroy) if node.rank == 0 else waiter
            while not (waiter.done() and destruction.done()):
                load_all()
            assert isinstance(waiter.exception(), dsm.ClosedError)
            node.barrier()


def test_the_waiters_of_a_destroyed_object_do_not_disturb_other_calls():
    with Cluster(3) as cluster:  # without `release` arrays, so that the fast path serves the calls
        cluster.all(load_while_semaphores_are_destroyed)
