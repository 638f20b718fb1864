"""Real nodes with the highest numbers, in a cluster that a thousand others have joined and left."""

import numpy as np
import pytest

import dsm
from dsm.base.limits import MAX_NODES
from dsm.protocol.wire.header import Family
from dsm.protocol.wire.membership import MetaKind
from dsm.testing.cluster import Worker
from helpers.raw_connections import TIMEOUT_S, OpenCluster

NODES = (0, MAX_NODES - 2, MAX_NODES - 1)


@pytest.fixture(scope="module")
def cluster():
    with OpenCluster(1) as cluster:
        for number in range(1, NODES[1]):
            joiner = cluster.peer()
            assert joiner.join().node == number
            joiner.send(Family.METADATA, MetaKind.READY, node=number)
            joiner.close()
        for rank in (1, 2):
            cluster.workers.append(Worker(cluster.add_node().socket, rank, 3, None))
            cluster.workers[-1].wait_attached(TIMEOUT_S)
        yield cluster


def _count(node, consistency, home):
    array = node.array(f"{consistency} {home}", 1, "i8", consistency=consistency, home=home)
    for round in range(1, 5):
        with node.lock("count"):
            array[0] += 1
        node.barrier("three", 3)
        assert array[0] == 3 * round
        node.barrier("three", 3)
    return node.page_table(array)[["home", "copyset"]].tolist()[0]


@pytest.mark.parametrize("home", NODES[::2])
@pytest.mark.parametrize("consistency", ["sequential", "release"])
def test_high_nodes_share_pages_locks_and_barriers(cluster, consistency, home):
    assert cluster.all(_count, consistency, home) == [(home, 3)] * 3


def _moving(node):
    return node.array("moving", 1 << 16, "i8", consistency="release", home=0)


def _read(node):
    node.acquire()
    return int(_moving(node).min())


def _move_and_write(node):
    array = _moving(node)
    node.rehome(array)
    array[:] = 7
    node.release()
    return set(node.page_table(array)[["home", "copyset"]].tolist())


def _save(node, path):
    node.save(path, _moving(node))


def test_a_high_node_takes_a_page_from_its_high_readers(cluster, tmp_path):
    assert cluster.all(_read) == [0] * 3
    assert cluster.workers[1].call(_move_and_write) == {(NODES[1], 1)}
    assert cluster.all(_read) == [7] * 3
    cluster.workers[0].call(_save, tmp_path / "moving.npy")
    assert (np.load(tmp_path / "moving.npy") == 7).all()


def _allocate(node):
    block, lease = node.heap("high").alloc(8), node.lease(8, "60s")
    block.array()[:] = lease.array()[:] = 3
    total = int(block.array().sum() + lease.array().sum())
    block.free()
    return total


def test_high_nodes_allocate_blocks_and_leases(cluster):
    assert cluster.all(_allocate) == [48] * 3


def _replicate(node):
    node.array("safe", 1, replicas=1)


def test_replicas_are_refused_with_the_reason(cluster):
    with pytest.raises(dsm.LimitError, match="the limit with replicas is 64"):
        cluster.workers[1].call(_replicate)


def test_one_node_too_many_is_refused_with_the_reason(cluster):
    with pytest.raises(dsm.LimitError, match=f"{MAX_NODES} nodes have joined.*Start a new cluster"):
        cluster.add_node()
    assert cluster.all(_allocate) == [48] * 3
