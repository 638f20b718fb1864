"""One cluster of two nodes, and every way to reach its store."""

from __future__ import annotations

import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest

import dsm
from dsm.testing import Cluster
from helpers.page_programs import serve


@pytest.fixture(scope="module")
def cluster():
    with Cluster(nodes=2) as cluster:
        cluster.servers = cluster.all(serve)
        yield cluster


@pytest.fixture(params=["worker 0", "worker 1", "client 0", "client 1"])
def any_client(request, cluster, monkeypatch):
    """A worker or a remote client, on the first node or on another one."""
    kind, node = request.param.split()
    monkeypatch.setenv("DSM_NODE", cluster.managers[int(node)].socket)
    with dsm.attach() if kind == "worker" else dsm.connect(cluster.servers[int(node)]) as client:
        yield client


@pytest.fixture
def client(cluster):
    with dsm.connect(cluster.servers[0]) as client:
        yield client


@pytest.fixture
def table(client):
    """A new table with ten pages of four bytes."""
    return client.pages(uuid.uuid4().hex, 10, 4)


@pytest.fixture
def other(cluster, table):
    """The same table in another session."""
    with dsm.connect(cluster.servers[1]) as client:
        yield client.pages(table.name)


@pytest.fixture
def background():
    with ThreadPoolExecutor(8) as pool:
        yield pool.submit
