"""Nodes, lease servers and their clients with TLS."""

import asyncio
import os
import socket
import threading

import numpy as np
import pytest

import dsm
from dsm.cli.status import render
from dsm.inspection import find_clusters
from dsm.protocol.wire.address import parse_address
from dsm.system.processes import proc
from dsm.system.tls.connection import TlsSocket
from dsm.testing import Cluster
from dsm.testing.cluster import ManagerProcess, Worker
from helpers.tls import PATTERN, Authority, recording_proxy
from helpers.waiting import wait_until

SECRET = "a secret that is long enough"
DATA = PATTERN * (1 << 18)


def write_everything(node):
    node.array("a", len(DATA), "u1")[:] = np.frombuffer(DATA, "u1")
    with node.pages("p", count=1, page_length=len(PATTERN)).edit(0) as page:
        page[:] = PATTERN
    obj = node.new_object(len(DATA), "u1")
    obj.array[:] = np.frombuffer(DATA, "u1")
    node.publish("o", obj)


def reads_the_store(node):
    copy = np.empty(len(DATA), "u1")
    node.get(node.need("o", timeout=30).handle(), into=copy).result()
    return (copy.tobytes(), node.pages("p", count=1, page_length=len(PATTERN)).read(0)[0]) == (DATA, PATTERN)


def reads_everything(node):
    return node.array("a", len(DATA), "u1").tobytes() == DATA and reads_the_store(node)


@pytest.mark.parametrize("tls", [False, True])
def test_the_network_shows_pages_only_without_tls(tls):
    with (
        Cluster(workers=0, tls=tls, replicas=0, metadata="embedded") as cluster,
        recording_proxy(cluster.managers[0].listen) as (cluster.managers[0].listen, streams),
    ):
        cluster.add_node()
        for rank, manager in enumerate(cluster.managers):
            cluster.workers.append(Worker(manager.socket, rank, 2, None))
            cluster.workers[rank].wait_attached()
        cluster.workers[0].call(write_everything)
        assert cluster.workers[1].call(reads_everything)
        assert ("TLS" in render(find_clusters(manager.socket).clusters[0])) == tls
    assert sum(map(len, streams)) > 2 * len(DATA)
    # The link, the store and the object's stream have a connection each.
    assert sum(PATTERN in stream for stream in streams) == (0 if tls else 3)


def exchange(node):
    ranks = node.array("ranks", (node.size, 8192))
    ranks[node.rank] = node.rank
    node.barrier()
    return list(ranks.mean(axis=1))


def test_links_open_on_first_use_next_to_a_stalled_handshake(monkeypatch):
    monkeypatch.setenv("DSM_MESH_NODES", "1")
    with (
        Cluster(nodes=3, tls=True) as cluster,
        socket.create_connection(parse_address(cluster.managers[1].listen)) as stalled,
    ):
        stalled.send(b"\x16\x03")
        assert cluster.all(exchange) == [[0, 1, 2]] * 3


def mean(node):
    return node.array("ranks", (3, 8192)).mean()


def test_a_backup_replaces_a_killed_node():
    with Cluster(nodes=3, tls=True, replicas=1) as cluster:
        cluster.all(exchange)
        cluster.managers[2].process.kill()
        assert cluster.workers[0].call(mean) == 1


def start_node(cluster, variables, *options):
    cluster.managers.append(
        ManagerProcess(SECRET, ["--listen", "127.0.0.1:0", *options], None, (), variables)
    )
    return cluster.managers[-1]


def test_a_node_joins_only_with_a_certificate_of_the_site(tmp_path):
    site = Authority(tmp_path)
    with Cluster(workers=0, tls=False) as cluster:
        plain, first = cluster.managers[0], start_node(cluster, site.issue())
        for server, variables, message in [
            (first, {"DSM_TLS": "off"}, "it requires TLS"),
            (first, Authority(tmp_path).issue(), "cannot trust the other side's TLS certificate"),
            (plain, site.issue(), "this side uses TLS, but the other side does not"),
        ]:
            with pytest.raises(dsm.AuthenticationError, match=message):
                start_node(cluster, variables, "--join", server.listen)
        assert start_node(cluster, site.issue(), "--join", first.listen).node == 1


def test_a_node_switches_to_tls_if_a_local_port_asks_for_it():
    with Cluster(workers=0, tls=False) as cluster:
        first = start_node(cluster, {"DSM_TLS": "on"})
        assert start_node(cluster, {"DSM_TLS": "on"}, "--join", first.listen).node == 1
        assert start_node(cluster, {"DSM_TLS": ""}, "--join", first.listen).node == 2


def test_nodes_on_loopback_do_not_load_tls(monkeypatch):
    monkeypatch.delenv("DSM_TLS", raising=False)
    with Cluster(nodes=2, metadata="embedded") as cluster:
        cluster.all(exchange)
        assert "TLS" not in render(find_clusters(cluster.managers[0].socket).clusters[0])
        for manager in cluster.managers:
            assert not any("cryptography" in path for _, _, path in proc.mappings(manager.process.pid))


# -- lease servers ---------------------------------------------------------------------------------------


def serve(node, variables):
    os.environ.update(variables)
    return dsm.Server(size="16M", secret=SECRET, node=node).start().address


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    return Authority(tmp_path_factory.mktemp("site"))


@pytest.fixture(scope="module")
def servers(site):
    with Cluster(nodes=2, tls=True) as cluster:
        cluster.workers[0].call(write_everything)
        yield cluster.all(serve, site.issue())


def use_blocking(address):
    with dsm.connect(address, secret=SECRET) as client, client.lease(len(DATA), "60s") as lease:
        lease.set(DATA)
        return lease.get() == DATA and reads_the_store(client)


def use_asyncio(address):
    async def main():
        async with await dsm.connect_async(address, secret=SECRET) as client:
            lease = await client.lease(len(DATA), "60s")
            await lease.set(DATA)
            pages = await client.pages("p", count=1, page_length=len(PATTERN))
            return await lease.get() == DATA and (await pages.read(0))[0] == PATTERN

    return asyncio.run(main())


def export(monkeypatch, variables):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)


@pytest.mark.parametrize("use", [use_blocking, use_asyncio])
@pytest.mark.parametrize("node", [0, 1])
def test_remote_clients_are_encrypted(servers, site, monkeypatch, use, node):
    export(monkeypatch, site.issue())
    with recording_proxy(servers[node]) as (address, streams):
        assert use(address)
        wait_until(lambda: all(thread.name != "dsm-tls" for thread in threading.enumerate()))
    assert streams and not any(PATTERN in stream for stream in streams)


@pytest.mark.parametrize("use", [use_blocking, use_asyncio])
def test_refused_clients_learn_why(servers, site, monkeypatch, tmp_path, use):
    other = Authority(tmp_path).issue()
    for message, variables in {
        "it requires TLS": {"DSM_TLS": "off"},
        "rejected .* certificate required": {"DSM_TLS": ""},
        "cannot trust the other side": other,
        "rejected .* unknown ca": other | {"DSM_TLS_CA": site.path},
        "rejected .* certificate expired": site.issue(days=-1),
    }.items():
        export(monkeypatch, variables)
        with pytest.raises(dsm.AuthenticationError, match=message):
            use(servers[0])


@pytest.mark.parametrize("use", [use_blocking, use_asyncio])
def test_the_secret_alone_protects_a_client(monkeypatch, use):
    with Cluster() as cluster:
        cluster.workers[0].call(write_everything)
        with recording_proxy(cluster.workers[0].call(serve, {"DSM_TLS": "on"})) as (address, streams):
            assert use(address)
            monkeypatch.setattr(TlsSocket, "peer_certificate", b"the certificate of a proxy")
            with pytest.raises(dsm.AuthenticationError, match="the secrets differ"):
                use(address)
    assert sum(map(len, streams)) > len(DATA) and not any(PATTERN in stream for stream in streams)


def test_the_secret_is_bound_to_the_servers_certificate(servers, site, monkeypatch):
    export(monkeypatch, site.issue())
    monkeypatch.setattr(TlsSocket, "peer_certificate", b"the certificate of a proxy")
    with pytest.raises(dsm.AuthenticationError, match="the secrets differ"):
        use_blocking(servers[0])
