"""Clusters that the tests of a module share."""

from __future__ import annotations

import pytest

from dsm.testing import Cluster, ForkServer
from helpers import timeouts

SHAPES = [(1, 3), (2, 1), (2, 2), (3, 1), (4, 1)]


@pytest.fixture(scope="module", params=SHAPES, ids=lambda shape: f"{shape[0]}x{shape[1]}")
def cluster(request):
    """Run each test on clusters with several numbers of nodes and workers."""
    nodes, workers = request.param
    with Cluster(nodes=nodes, workers=workers) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def two():
    """Two nodes with one worker each."""
    with Cluster(nodes=2, workers=1) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def four():
    """Two nodes with two workers each."""
    with Cluster(nodes=2, workers=2) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def slow_managers():
    """Start managers that wait for slow peers, and have the other changes in `helpers.manager_patches`."""
    with ForkServer(["pytest", "helpers.processes", "helpers.manager_patches"]):
        yield


@pytest.fixture
def short_timeouts(tmp_path_factory):
    """See `helpers.timeouts`.  Request it with `usefixtures`, so that it precedes the cluster."""
    with timeouts.shortened(tmp_path_factory.mktemp("timeouts")):
        yield
