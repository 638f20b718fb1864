"""A node dies in a release that has reached only one of two survivors."""

import signal

import numpy as np
import pytest

from dsm.errors import OwnerDiedError, PageLostError
from dsm.testing import Cluster
from helpers.companies import kill_node
from helpers.waiting import wait_until

#: Far more than the sockets to a stopped node can buffer.
ITEMS = 3_000_000
#: Each multiple differs from the others in all bytes.
ONES = 0x0101010101010101


def _array(node, home):
    return node.array("array", ITEMS, "i8", consistency="release", home=home)


def _subscribe(node, home):
    array = _array(node, home)
    for step in 1, 2, 3, 4:  # the copies become dormant once
        if node.rank == 2:
            array[:] = step * ONES
        node.barrier()
        assert (array == step * ONES).all()
        node.barrier()


def _write(node, home):
    _array(node, home)[:] = 5 * ONES


def _write_under_lock(node, home):
    with node.lock("array"):
        _write(node, home)
    node.release()


def _has_new_values(node, home):
    return bool(_array(node, home)[0] == 5 * ONES)


def _repair(node, home):
    lock = node.lock("array")
    with pytest.raises(OwnerDiedError):
        lock.acquire()
    _write(node, home)
    lock.consistent()
    lock.release()


def _values(node, home):
    with node.lock("array"):
        return (np.unique(_array(node, home)) / ONES).tolist()


def _die_in_release(cluster, home):
    cluster.workers[0].call(_values, home)  # this makes node 0 the lock's home
    cluster.all(_subscribe, home)
    slow = cluster.managers[1].process
    slow.send_signal(signal.SIGSTOP)
    try:
        cluster.workers[2].start(_write_under_lock, home)
        wait_until(lambda: cluster.workers[0].call(_has_new_values, home), 30, "the release has begun")
        kill_node(cluster, 2)
    finally:
        slow.send_signal(signal.SIGCONT)


def test_storing_the_same_values_again_reaches_all_survivors():
    with Cluster(nodes=3) as cluster:
        _die_in_release(cluster, home=0)
        cluster.workers[0].call(_repair, 0)
        assert cluster.workers[1].call(_values, 0) == [5]


def test_pages_that_the_dead_node_managed_become_read_only():
    with Cluster(nodes=3) as cluster:
        _die_in_release(cluster, home=2)
        with pytest.raises(PageLostError):
            cluster.workers[0].call(_repair, 2)
        assert cluster.workers[1].call(_array, 2).min() == 4 * ONES
