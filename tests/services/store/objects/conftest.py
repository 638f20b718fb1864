"""A cluster of two nodes with a lease server, and ways to run one program in a worker or a remote client."""

import pytest

import dsm
from dsm.testing import Cluster
from helpers.object_programs import serve


@pytest.fixture(scope="module")
def cluster():
    with Cluster(nodes=2) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def address(cluster):
    return cluster.workers[1].call(serve)


@pytest.fixture
def client(address):
    with dsm.connect(address) as client:
        yield client


@pytest.fixture(params=["worker", "client"])
def run(request, cluster):
    """Calls ``program(node, *arguments)`` with a node, and with a remote client."""
    if request.param == "worker":
        return cluster.workers[1].call
    client = request.getfixturevalue("client")
    return lambda program, *arguments: program(client, *arguments)
