"""What remains of a destroyed array, and when another array gets its addresses."""

import os
import pickle
import signal
from pathlib import Path

import numpy as np
import pytest

import dsm
from dsm import _native
from dsm.base.limits import ADDRESS_HIGH, MAX_REGION_BYTES
from dsm.system.processes import fork_hooks
from dsm.testing import Cluster
from dsm.worker.arrays import views
from helpers.waiting import wait_until

#: Too large for the quarantine.
LARGE = 256 << 30
kept = {}


@pytest.fixture(scope="module")
def pair():
    with Cluster(nodes=2) as cluster:
        yield cluster


def create(node, name, nbytes=LARGE):
    array = node.array(name, nbytes, "u1", page_size="2M")
    array[0] = 7
    return array.ctypes.data


def destroy(node, name):
    node.destroy(name)


def next_address(node):
    address = create(node, "probe")
    node.destroy("probe")
    return address


def assert_reserved(worker, address):
    assert address not in [worker.call(next_address) for _ in range(5)]


def keep(node, name, view=lambda array: array[:10]):
    kept["view"] = view(node.open(name))


def read_kept(node):
    return bytes(kept["view"][:1])


def delete_kept(node):
    kept.clear()


def churn(node):
    def usage():
        return len(views._objects), Path("/proc/self/maps").read_text().count("dsm-")

    before, addresses = usage(), []
    for step in range(20):
        array = node.array("churn", 1000 + step)
        array[node.rank] = 1
        addresses.append(array.ctypes.data)
        node.barrier()
        if node.rank == 0:
            node.destroy(array)
        node.barrier()
    del array
    wait_until(lambda: usage() == before and not any(map(_native.region_find, addresses)))


def test_nothing_stays_in_a_worker_after_the_last_view(pair):
    pair.all(churn)


@pytest.mark.parametrize("view", [np.transpose, memoryview])
def test_addresses_are_reused_only_after_the_last_view(pair, view):
    creator, viewer = pair.workers
    address = creator.call(create, "a")
    viewer.call(keep, "a", view)
    creator.call(destroy, "a")
    assert_reserved(creator, address)
    with pytest.raises(dsm.ClosedError, match="'a'"):
        viewer.call(read_kept)
    viewer.call(delete_kept)
    wait_until(lambda: creator.call(next_address) <= address)


def use_stale_references(node):
    address = create(node, "a")
    reference, pickled = dsm.ref(node.open("a")), pickle.dumps(node.region("a"))
    node.destroy("a")
    wait_until(lambda: next_address(node) <= address)
    create(node, "a")
    for use in (reference.array, lambda: pickle.loads(pickled)):
        with pytest.raises(dsm.ClosedError) as caught:
            use()
        assert isinstance(caught.value, dsm.UnknownNameError)
    node.destroy("a")


def test_a_stale_reference_never_opens_the_new_array(pair):
    pair.workers[1].call(use_stale_references)


def replace_largest(node):
    room = ADDRESS_HIGH - create(node, "first", 1)  # it depends on the views that pytest's process has kept
    for _ in range(4):
        create(node, "largest", min(MAX_REGION_BYTES - LARGE, room * 2 // 3))
        node.barrier()
        if node.rank == 0:
            node.destroy("largest")
        node.barrier()


def test_a_new_array_waits_for_the_addresses_of_destroyed_ones(pair):
    pair.all(replace_largest)


def fork_and_stop_before_attaching(node):
    fork_hooks.in_child.append(lambda: os.kill(os.getpid(), signal.SIGSTOP))
    if child := os.fork():
        fork_hooks.in_child.pop()
        os.waitpid(child, os.WUNTRACED)
        kept.clear()
        return child
    try:
        assert kept["view"].ctypes.data not in [next_address(node) for _ in range(3)]
        with pytest.raises(dsm.ClosedError):
            read_kept(node)
        os._exit(0)
    finally:
        os._exit(1)


def finish(node, child):
    os.kill(child, signal.SIGCONT)
    return os.waitpid(child, 0)[1]


def test_a_child_keeps_its_addresses_from_the_moment_of_the_fork(pair):
    creator, parent = pair.workers
    address = creator.call(create, "a")
    parent.call(keep, "a")
    child = parent.call(fork_and_stop_before_attaching)
    try:
        creator.call(destroy, "a")
        assert_reserved(creator, address)
    finally:
        assert parent.call(finish, child) == 0
    wait_until(lambda: creator.call(next_address) <= address)


def close(node):
    node.close()


def attach_again(node):
    dsm.attach()


@pytest.mark.parametrize("end", ["exit", "delete"])
def test_views_keep_their_addresses_after_their_node_is_closed(end):
    with Cluster(workers=2) as cluster:
        creator, viewer = cluster.workers
        address = creator.call(create, "a")
        viewer.call(keep, "a")
        viewer.call(close)
        creator.call(destroy, "a")
        assert_reserved(creator, address)
        if end == "exit":
            viewer.kill()
            viewer.process.wait()
        else:
            viewer.call(attach_again)
            assert_reserved(creator, address)
            viewer.call(delete_kept)
        wait_until(lambda: creator.call(next_address) == address)
