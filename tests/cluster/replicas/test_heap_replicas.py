"""With replicas, blocks, data objects and mapped leases outlive the node that allocated them."""

import pickle
import signal

import pytest

import dsm
from dsm.testing import Cluster
from helpers.companies import kill_node, wait_protected

SIZES = (24, 24, 5000, 300_000, 3 << 20)
HEAPS = {"pooled": {}, "debug": {"debug": True}, "direct": {"manager": "direct", "kind": "eager"}}
kept = {}


def allocate(node, name):
    heap = node.heap(name, **HEAPS[name])
    blocks = [heap.alloc(size) for size in SIZES]
    heap.free(heap.alloc(100_000))
    for block in blocks:
        block.array(3, "i8")[:] = block.nbytes
    node.release()
    heap.trim()
    return [pickle.dumps(block) for block in blocks]


def free(node, name, blocks):
    for block in blocks:
        node.heap(name).free(pickle.loads(block))


def figures(node, name):
    node.heap(name).check()
    it = node.heap(name).statistics()
    assert (it.silent, it.lost_frees, it.refused_frees) == ((), 0, 0)
    return it.in_use, it.allocated, it.allocations, it.frees, it.managed


def contents(node, blocks):
    return tuple(int(pickle.loads(block).array(3, "i8")[2]) for block in blocks)


def test_pools_survive_their_node_and_then_its_successor():
    with Cluster(4, replicas=1) as cluster:
        survivor = cluster.workers[0]
        companies = wait_protected(cluster).companies
        company = next(each for each in companies if 0 not in each.chain)
        blocks = {name: cluster.workers[company.leader].call(allocate, name) for name in HEAPS}
        before = {name: survivor.call(figures, name) for name in HEAPS}
        for node in company.chain:
            kill_node(cluster, node)
            for name in HEAPS:
                assert survivor.call(figures, name) == before[name]
                assert survivor.call(contents, blocks[name]) == SIZES
            wait_protected(cluster)
        for name in HEAPS:
            survivor.call(free, name, blocks[name])
            assert survivor.call(figures, name)[:4] == (0, 0, 6, 6)
        assert survivor.call(figures, "pooled")[4] == 0


def enable_replicas(node):
    node.array("first", 1, replicas=1)


def test_a_free_in_flight_reaches_the_successor_of_a_pool_that_is_older_than_the_replicas():
    with Cluster(3) as cluster:
        survivor = cluster.workers[0]
        blocks = cluster.workers[1].call(allocate, "pooled")
        survivor.call(enable_replicas)
        wait_protected(cluster)
        cluster.managers[1].process.send_signal(signal.SIGSTOP)
        freeing = survivor.start(free, "pooled", blocks[3:4])
        kill_node(cluster, 1)
        freeing.result()
        assert survivor.call(figures, "pooled")[:2] == (4, sum(SIZES) - SIZES[3])
        with pytest.raises(dsm.UsageError, match="freed twice"):
            survivor.call(free, "pooled", blocks[3:4])


def serve(node):
    kept["server"] = dsm.Server(size="1M", node=node).__enter__()
    return kept["server"].address


def lease(node):
    mapped = node.lease(8, 600)
    mapped.set(b"released")
    node.release()
    return mapped.token


def read_lease(node, token):
    return node.open_lease(token).get()


def publish(node):
    obj = node.new_object(4, "i8", meta="about")
    obj.array[:] = 1, 2, 3, 4
    node.publish("result", obj)
    node.put(obj.handle()[:8], (7).to_bytes(8, "little")).result()


def test_objects_and_mapped_leases_survive_their_node():
    with Cluster(3, replicas=1) as cluster:
        wait_protected(cluster)
        _, victim, survivor = cluster.workers
        token = victim.call(lease)
        with dsm.connect(victim.call(serve)) as doomed, dsm.connect(survivor.call(serve)) as client:
            served = doomed.lease(6, 600)
            victim.call(read_lease, served.token)  # moves it into the cluster
            served.set(b"served")
            victim.call(publish)
            assert doomed.names() == ["result"]  # its server becomes an agent
            kill_node(cluster, 1)
            obj = client.need("result")
            assert (obj.array.tolist(), obj.meta) == ([7, 2, 3, 4], "about")
            assert [client.fetch_add(obj.handle()[8:16], 5).result() for _ in range(2)] == [2, 7]
            assert survivor.call(read_lease, token) == b"released"
            assert survivor.call(read_lease, served.token) == b"served"
