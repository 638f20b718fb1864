"""A busy manager stays a member, but a stuck one is replaced."""

import os
import shutil

import pytest

import dsm
from dsm.testing import Cluster
from dsm.testing.starting import ForkServer
from helpers import stalls
from helpers.companies import kill_node, wait_protected
from helpers.matrix import EVERYTHING
from helpers.waiting import wait_until
from survival import busy


def _add(node):
    return node.atomic("count").fetch_add(1)


def _members(node):
    return list(node._attachment.nodes())


@pytest.mark.parametrize("tls", [True, False] if EVERYTHING else [True])
def test_only_stuck_managers_are_replaced(monkeypatch, capfd, tls):
    monkeypatch.setenv("DSM_FAILURE_TIMEOUT", str(stalls.TIMEOUT_S))
    metadata = "etcd" if shutil.which("etcd") else None
    with (
        ForkServer(["pytest", stalls.__name__]),
        Cluster(3, replicas=1, tls=tls, metadata=metadata) as cluster,
    ):
        first, pids = cluster.workers[0], [manager.pid for manager in cluster.managers]
        wait_protected(cluster)
        os.kill(pids[1], stalls.WORK)
        assert sorted(cluster.all(_add)) == [0, 1, 2]
        assert first.call(_members) == [0, 1, 2]

        os.kill(pids[2], stalls.BLOCK)
        wait_until(lambda: first.call(_members) == [0, 1], 60)
        assert "silent for 1 s" in capfd.readouterr().err
        os.kill(pids[2], stalls.WORK)  # ends the pause
        wait_protected(cluster, without=[2])

        os.kill(pids[1], stalls.LOOP)
        with pytest.raises(dsm.NodeLostError):
            cluster.workers[2].call(_add)
        wait_until(lambda: first.call(_members) == [0], 60)
        assert "stuck for 4 s" in capfd.readouterr().err
        kill_node(cluster, 1)
        assert first.call(_add) == 3


def test_a_job_keeps_its_nodes_beside_cpu_bound_processes(monkeypatch):
    monkeypatch.delenv("DSM_FAILURE_TIMEOUT")
    rounds, _ = busy.run_job(2, nodes=3)
    assert rounds > 0
