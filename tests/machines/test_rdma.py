"""Real verbs over Soft-RoCE read and write registered pools.  `make rdma` runs these tests."""

import os
import subprocess

import numpy as np
import pytest

from dsm.testing import Cluster

pytestmark = [
    pytest.mark.skipif("IN_TEST_MACHINE" not in os.environ, reason="`make rdma` runs this test"),
    pytest.mark.timeout(1200),
]
SIZES = [1, 4097, 100_003, 3 << 20]


@pytest.fixture(scope="module", autouse=True)
def _device():
    commands = """
        modprobe -a crc32_generic rdma_rxe
        ip link add wire mtu 9000 up type veth peer name other mtu 9000
        ip link set other up
        ip address add 192.0.2.1/24 dev wire
        rdma link add rxe0 type rxe netdev wire
    """
    subprocess.run(["sh", "-ec", commands], check=True)


def pattern(size, seed):
    return np.random.default_rng(seed).integers(1, 256, size, np.uint8)


def crowd_out(node, megabytes):
    """Make both nodes use more memory than they have, if there is a limit."""
    array = node.array("filler", megabytes << 20, "u1")
    array[node.part(array)] = 1
    node.barrier()
    assert array.all()


def exchange(node, kind, memory, filler_megabytes):
    """Rank 0 writes rank 1's objects by RDMA, and reads them back after dsm has changed them."""
    from helpers.verbs import Connection

    manager, is_wrapped = memory.replace("wrapped", "pooled"), memory == "wrapped"
    link, ended = Connection(node), []
    pool = node.pool(
        f"pool {node.rank}", kind=kind, manager=manager, min_system_alloc="4M", register=link.register,
        deregister=lambda region: ended.append(region.close()),
    )  # fmt: skip
    objects = [
        node.wrap_object(np.zeros(size, "u1"), pool=pool)
        if is_wrapped
        else node.new_object(size, "u1", pool=pool)
        for size in SIZES
    ]
    for seed in 0, 10:  # the second round uses the registrations of the first
        for mine in objects:
            size = mine.array.size
            theirs = node.allgather(mine.handle())[1]
            mine.array[:] = pattern(size, seed) * (node.rank == 0)
            with mine.registration(write=node.rank == 1) as place:
                target = node.allgather((place.address, place.handle.rkey))[1]
                if node.rank == 0:
                    link.write(place, *target)
                node.barrier()
            assert np.array_equal(mine.array, pattern(size, seed))
            node.barrier()
            if node.rank == 0:  # this moves the pages to node 0
                seen = np.empty(size, "u1")
                node.get(theirs, into=seen).result()
                assert np.array_equal(seen, pattern(size, seed))
                node.put(theirs, pattern(size, seed + 1)).result()
            node.barrier()
            with mine.registration(write=node.rank == 0) as place:
                node.barrier()
                if node.rank == 0:
                    link.read(place, *target)
                node.barrier()
            assert np.array_equal(mine.array, pattern(size, seed + 1))
            node.barrier()
            if node.rank == 0:  # node 1 has no use for these frames until the next round
                node.put(theirs, pattern(size, seed + 2)).result()
            node.barrier()
        crowd_out(node, filler_megabytes)
    count = pool.info().registrations
    pool.close()
    assert 0 < count == len(ended) <= 1 + len(SIZES)
    return node.statistics().bytes_evicted


@pytest.mark.parametrize("memory", ["pooled", "direct", "wrapped"])
@pytest.mark.parametrize("kind", ["eager", "lazy"])
def test_the_card_and_dsm_see_the_same_bytes(kind, memory):
    with Cluster(nodes=2) as cluster:
        cluster.all(exchange, kind, memory, 1, timeout=1000)


@pytest.mark.parametrize(("kind", "spills"), [("lazy", False), ("lazy", True), ("eager", True)])
def test_registered_memory_stays_in_place_under_a_memory_limit(kind, spills, monkeypatch, tmp_path):
    monkeypatch.setenv("DSM_MEMORY", "48M")
    if spills:
        monkeypatch.setenv("DSM_SPILL", str(tmp_path))
    with Cluster(nodes=2) as cluster:
        assert all(cluster.all(exchange, kind, "pooled", 96 if spills else 50, timeout=1000))
