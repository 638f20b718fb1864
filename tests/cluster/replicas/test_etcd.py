"""With the metadata in etcd, a cluster outlives any of its nodes."""

import os
import signal
import socket
from base64 import b64encode
from contextlib import closing, contextmanager
from unittest.mock import Mock

import pytest

import dsm
from dsm.diagnosis.chains import diagnose
from dsm.inspection import ask_status
from dsm.manager.metadata.journal import EtcdRequest
from dsm.manager.metadata.keyspace import Keyspace
from dsm.manager.metadata.sealing import ValueSeal
from dsm.system.etcd.client import EtcdClient, _parse
from dsm.system.etcd.server import PrivateEtcd
from dsm.testing import Cluster
from helpers.companies import kill_node, wait_protected
from helpers.etcd import call, needs_etcd, stored
from helpers.waiting import wait_value

pytestmark = needs_etcd


@pytest.fixture(scope="module")
def server():
    with closing(PrivateEtcd()) as etcd:
        yield etcd


@pytest.fixture
def etcd(server):
    yield server
    expire(server)


@pytest.fixture
def three(etcd):
    with Cluster(3, metadata=etcd.url) as cluster:
        yield cluster


def expire(etcd):
    for lease in {lease for _, lease in stored(etcd.url).values()}:
        call(etcd.url, "lease/revoke", {"ID": lease})


def wait_for_key(etcd, part):
    wait_value(lambda: any(part in key for key in stored(etcd.url)) or None, 60, f"etcd has {part}")


@contextmanager
def stopped(process):
    os.kill(process.pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(process.pid, signal.SIGCONT)


def add(node, name, home):
    array = node.array(name, 4, "i8", home=home)
    array[0] += 1
    return int(array[0])


def destroy(node, name):
    node.destroy(name)


def take_lease(node, seconds):
    return node.lease(100, seconds).token


def time_left(node, token):
    return node.open_lease(token).expires_in


def renew(node, token, seconds):
    node.open_lease(token).renew(seconds)


def test_coordinators_die_one_after_another_and_new_nodes_join(three):
    assert three.workers[0].call(add, "a", 2) == 1
    assert three.workers[2].call(add, "a", 2) == 2
    for node in (0, 1):
        kill_node(three, node)
        assert three.workers[2].call(add, f"after {node}", 2) == 1
        assert three.workers[2].call(add, "a", 2) == 3 + node
    assert three.add_node().node == 3
    wait_protected(three)


def test_a_new_node_can_join_through_any_member(three):
    three.managers[0].listen = three.managers[2].listen
    assert three.add_node().node == 3


def test_the_last_node_continues_after_two_die_together(three):
    with stopped(three.managers[2]):
        three.managers[1].process.kill()
        kill_node(three, 0)
    assert three.workers[2].call(add, "a", 2) == 1


def test_the_successor_completes_creations_and_destructions_once(etcd):
    with Cluster(3, 2, metadata=etcd.url) as cluster:
        cluster.workers[2].call(add, "old", 1)
        with stopped(cluster.managers[2]):
            creation = cluster.workers[2].start(add, "new", 1)
            destruction = cluster.workers[3].start(destroy, "old")
            wait_for_key(etcd, "/announcing/")
            wait_for_key(etcd, "/retired/")
            kill_node(cluster, 0)
        assert creation.result() == 1
        destruction.result()
        status = ask_status(cluster.managers[1].socket)
        assert [[region.name for region in node.regions] for node in status.nodes] == [["new"]] * 2


def test_leases_keep_their_deadlines(three):
    worker = three.workers[2]
    kept, ended = worker.call(take_lease, 100), worker.call(take_lease, 100)
    worker.call(renew, kept, 1000)
    worker.call(renew, ended, 0.3)
    kill_node(three, 0)
    wait_protected(three)
    assert 100 < three.workers[1].call(time_left, kept) <= 1001
    wait_value(lambda: len(ask_status(three.managers[1].socket).nodes[0].regions) == 1 or None, 60, "expiry")
    kill_node(three, 1)
    with pytest.raises(dsm.LeaseExpiredError):
        worker.call(time_left, ended)


def test_work_continues_and_changes_wait_while_etcd_is_stopped(three, etcd):
    three.workers[1].call(add, "a", 2)
    with stopped(etcd):
        assert three.workers[2].call(add, "a", 2) == 2
        creation = three.workers[1].start(add, "b", 2)
        address = three.managers[1].socket
        wait_value(lambda: "cannot reach etcd" in diagnose(ask_status(address))[0] or None, 60, "a hint")
        assert [len(node.regions) for node in ask_status(address).nodes] == [1, 1, 1]
        kill_node(three, 0)
        assert ask_status(address).nodes[0].members == (0, 1, 2)
    assert creation.result() == 1


def test_a_deposed_coordinator_shuts_down_when_it_resumes(etcd, monkeypatch):
    monkeypatch.delenv("DSM_FAILURE_TIMEOUT")
    with Cluster(3, replicas=1, metadata=etcd.url) as cluster:
        wait_protected(cluster)
        with stopped(cluster.managers[0]):
            wait_protected(cluster, without=[0])
            creation = cluster.workers[0].start(add, "a", 0)
        with pytest.raises(dsm.NodeLostError):
            creation.result()
        cluster.managers[0].process.wait(60)
        assert cluster.workers[1].call(add, "a", 2) == 1


def test_expired_keys_are_written_again(three, etcd):
    for number in range(70):  # more than one transaction can hold
        three.workers[2].call(add, f"a{number}", 2)
    expire(etcd)
    three.workers[2].call(add, "b", 2)
    kill_node(three, 0)
    assert three.workers[1].call(add, "a69", 2) == 2


def test_clusters_share_an_etcd_and_leave_no_keys(etcd):
    with Cluster(2, metadata=etcd.url) as one, Cluster(1, metadata=etcd.url) as other:
        assert one.workers[0].call(add, "a", 0) == other.workers[0].call(add, "a", 0) == 1
        leases = {lease for _, lease in stored(etcd.url).values()}
        assert len(leases) == 2 and None not in leases
    assert stored(etcd.url) == {}


def test_an_unreachable_etcd_is_reported_at_the_start():
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        with pytest.raises(dsm.NodeLostError, match=r"cannot use etcd at .*Connection refused"):
            Cluster(metadata=f"etcd://127.0.0.1:{unused.getsockname()[1]}")


def test_etcd_sees_no_names(three, etcd):
    three.workers[0].call(add, "merger_with_acme", 0)
    assert any("/regions/" in key for key in stored(etcd.url))
    assert "merger" not in str(stored(etcd.url))


def test_a_value_is_valid_only_with_its_secret_cluster_and_key():
    sealed = ValueSeal(b"secret", b"\0").seal("key", b"")
    assert ValueSeal(b"secret", b"\0").unseal("key", sealed) == b""
    for secret, cluster, key, value in [
        (b"other", b"\0", "key", sealed),
        (b"secret", b"\1", "key", sealed),
        (b"secret", b"\0", "other", sealed),
        (b"secret", b"\0", "key", b""),
    ]:
        with pytest.raises(OSError, match="another program has written"):
            ValueSeal(secret, cluster).unseal(key, value)


def test_a_takeover_reads_one_revision_through_a_gateway_that_limits_replies(etcd, monkeypatch):
    lease = call(etcd.url, "lease/grant", {"TTL": 60})["ID"]

    def put(key, value):
        value = ValueSeal(b"secret", b"\0").seal(key, value)
        key, value = (b64encode(each).decode() for each in (f"/dsm/00/{key}".encode(), value))
        call(etcd.url, "kv/put", {"key": key, "value": value, "lease": lease})

    def parse_limited(text):
        if len(text) > 20_000:
            put("data/9", b"changed during the read")
            text = b'{"code": 8, "message": "grpc: received message larger than max"}'
        return _parse(text)

    entries = {f"data/{number}": os.urandom(2000) for number in range(30)}
    for key, value in entries.items():
        put(key, value)
    monkeypatch.setattr("dsm.system.etcd.client._parse", parse_limited)
    keys = Keyspace(Mock(), etcd.url, b"\0", b"secret")
    with closing(EtcdClient(etcd.url)) as client:
        found = keys._execute(client, EtcdRequest("", {}))
    keys.close(set())
    assert found == entries
