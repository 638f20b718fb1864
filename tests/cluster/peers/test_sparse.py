"""Real clusters whose links open on first use."""

import os
import resource
import signal
import socket
from functools import cache
from pathlib import Path

import pytest

import dsm
from dsm.base.limits import MAX_HALF_OPEN
from dsm.base.settings import Settings
from dsm.inspection import ask_status
from dsm.protocol.wire.header import Family
from dsm.protocol.wire.membership import MetaKind
from dsm.testing import Cluster
from dsm.testing.network import Network, why_not
from helpers.companies import kill_node, node_statuses, wait_protected
from helpers.matrix import IS_LARGE
from helpers.raw_connections import OpenCluster, RawPeer
from helpers.waiting import wait_until

large_only = pytest.mark.skipif(not IS_LARGE, reason="run by `make scale`")


@pytest.fixture(autouse=True)
def _no_mesh(monkeypatch):
    monkeypatch.setenv("DSM_MESH_NODES", "1")


def incoming(manager):
    """Count the established connections to a manager's port."""
    port = f":{int(manager.listen.rpartition(':')[2]):04X}"
    rows = map(str.split, Path("/proc/net/tcp").read_text().splitlines())
    return len({row[2] for row in rows if row[1].endswith(port) and row[3] == "01"})


@cache
def table(node, **options):
    return node.array(f"table {options}", (64, 16384), "i8", page_size=4096, **options)


def create(node):
    table(node)


def add(node, options):
    array = table(node, **options)
    for _ in range(5):
        with node.lock("sum"):
            array[:, 0] += 1
        node.barrier()
    return int(array.sum())


def total(node, options):
    return int(table(node, **options).sum())


def poke(node, value):
    """Touch single pages of every directory node, so that the fast path handles the faults."""
    array = table(node)
    before = [int(array[row, 700]) for row in range(3, 64, 8)]
    for row in range(3, 64, 8):
        array[row, 700] = value
    return before


def members(node):
    return list(node.nodes)


def test_links_open_on_first_use_and_each_pair_keeps_one():
    with Cluster(4) as cluster:
        assert [incoming(each) for each in cluster.managers[1:]] == [0, 0, 0]
        assert [each.node for each in ask_status(cluster.managers[3].socket, is_local=True).nodes] == [3]
        wait_until(lambda: len({it.memory.limit for it in node_statuses(cluster.managers[0])}) == 1)
        for value, worker in enumerate(cluster.workers):
            assert worker.call(poke, (value + 1) % 4) == [value] * 8
        for options in ({}, {"consistency": "release"}):
            assert cluster.all(add, options) == [64 * 20] * 4
        wait_until(lambda: [incoming(each) for each in cluster.managers[1:]] == [2, 1, 0])


def test_a_node_without_a_link_learns_of_a_death_and_can_still_add_replicas():
    with Cluster(4) as cluster:
        worker = cluster.workers[1]
        kill_node(cluster, 2)
        wait_until(lambda: worker.call(members) == [0, 1, 3])
        assert worker.call(total, {"replicas": 1}) == 0
        wait_protected(cluster)
        kill_node(cluster, 3)
        wait_until(lambda: worker.call(members) == [0, 1])
        assert cluster.workers[0].call(total, {"replicas": 1}) == 0


@pytest.mark.parametrize("ending", [signal.SIGCONT, pytest.param(signal.SIGKILL, marks=large_only)])
def test_a_dial_waits_for_a_stopped_node_without_blocking_the_loop(ending):
    with Cluster(3) as cluster:
        cluster.all(create)
        os.kill(cluster.managers[2].pid, signal.SIGSTOP)
        reading = cluster.workers[1].start(total, {})
        wait_until(lambda: incoming(cluster.managers[2]))
        assert [each.node for each in ask_status(cluster.managers[1].socket).silent] == [2]
        os.kill(cluster.managers[2].pid, ending)
        if ending == signal.SIGCONT:
            assert reading.result() == 0
        else:
            with pytest.raises(dsm.PageLostError):
                reading.result()


@large_only
def test_a_dialer_that_was_stopped_during_the_handshake_dials_again():
    with Cluster(3) as cluster:
        cluster.all(create)
        _, low, high = cluster.managers
        os.kill(low.pid, signal.SIGSTOP)
        reading = cluster.workers[2].start(total, {})
        wait_until(lambda: incoming(low))
        os.kill(high.pid, signal.SIGSTOP)
        os.kill(low.pid, signal.SIGCONT)
        wait_until(lambda: not incoming(low), 30)
        os.kill(high.pid, signal.SIGCONT)
        assert reading.result() == 0


@large_only
def test_a_node_without_descriptors_does_not_blame_its_peer(capfd):
    with Cluster(3) as cluster:
        cluster.all(create)
        resource.prlimit(cluster.managers[2].pid, resource.RLIMIT_NOFILE, (3, 3))
        cluster.workers[2].start(total, {})
        wait_until(lambda: cluster.workers[0].call(members) == [0, 1])
    assert "ulimit -n" in capfd.readouterr().err


@large_only
@pytest.mark.skipif(bool(why_not()), reason=why_not())
def test_an_unreachable_peer_is_named_with_its_address(capfd):
    with Network(3) as network, Cluster(3, network=network) as cluster:
        network.cut(1, 2)
        with pytest.raises(dsm.PageLostError):
            cluster.workers[1].call(total, {})
        assert cluster.workers[1].call(members) == [0, 1]
    reason = f"host {socket.gethostname()} cannot connect to {cluster.managers[2].listen}"
    assert f"dsm: node 1 cannot reach node 2: {reason}" in capfd.readouterr().err  # the worker's line


def test_all_members_can_dial_one_node_at_once():
    """Another test's `dsm status` makes node 1 dial these members, and a refusal would expel them."""
    with socket.create_server(("127.0.0.1", 0), backlog=1024) as silent, OpenCluster(2) as cluster:
        numbers = range(2, MAX_HALF_OPEN + 10)
        for number in numbers:
            joiner = cluster.peer()
            identity = bytes.fromhex(joiner.join(f"127.0.0.1:{silent.getsockname()[1]}").cluster)
            joiner.send(Family.METADATA, MetaKind.READY, node=number)
        wait_until(lambda: numbers[-1] in cluster.workers[1].call(members))
        sockets = {number: cluster.connect(1) for number in numbers}
        for number in (numbers[-1], numbers[0]):
            assert RawPeer(sockets[number], cluster.secret.encode(), number, identity).peer.node == 1


def sweep(node, options):
    """Write a row and read the next rank's, often enough for the barrier to form its tree."""
    array = node.array(f"rows {options}", (node.size, 1 << 17), "i8", home="block", **options)
    for step in range(1, 5):
        array[node.rank, 0] = step
        node.barrier()
        if "max_staleness" in options:
            wait_until(lambda step=step: array[(node.rank + 1) % node.size, 0] == step)
        assert array[(node.rank + 1) % node.size, 0] == step
        node.barrier()
    if node.rank == 0:
        assert set(node.home_of(array).tolist()) == set(node.nodes)


def survive(node):
    with pytest.raises(dsm.BrokenBarrierError):
        node.barrier()
    wait_until(lambda: len(node.nodes) == node.size - 1)
    count = node.array("survivors", 1, "i8", home=0)
    with node.lock("survivors"):
        count[0] += 1
    node.barrier("survivors", node.size - 1)
    return int(count[0])


@large_only
@pytest.mark.parametrize("mesh", [1, 64])
def test_seventy_nodes_compute_lose_a_node_and_end(mesh, monkeypatch):
    monkeypatch.setenv("DSM_MESH_NODES", str(mesh))
    with Cluster(70) as cluster:
        for options in ({}, {"consistency": "release"}, {"consistency": "bounded", "max_staleness": 0.5}):
            cluster.all(sweep, options)
        links = sum(map(incoming, cluster.managers))
        print(f"70 real nodes, DSM_MESH_NODES={mesh}: {links} links")
        assert links <= mesh * (mesh - 1) // 2 + 4 * (70 - mesh)
        calls = [worker.start(survive) for worker in cluster.workers if worker.rank != 66]
        kill_node(cluster, 66)
        assert [call.result() for call in calls] == [69] * 69
    assert [each.process.poll() for each in cluster.managers].count(0) == 69


@pytest.mark.parametrize("text", ["0", "-1", "many", "100000"])
def test_a_bad_threshold_is_refused(text):
    with pytest.raises(dsm.UsageError, match="DSM_MESH_NODES"):
        _ = Settings({"DSM_MESH_NODES": text}).mesh_nodes
