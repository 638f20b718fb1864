"""Nodes that leave a cluster with replicas on purpose."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest

import dsm
from dsm.inspection import ManagerConnection, ask_status
from dsm.launch.node import describe_loss
from dsm.manager.peers.link import Inbox, Traffic
from dsm.manager.peers.membership import Membership
from dsm.protocol.wire.monitoring.administration import Administer, DrainNode
from dsm.system.secret import admin_key
from dsm.testing import Cluster
from dsm.testing.cluster import Worker
from helpers.companies import kill_node, node_statuses, wait_protected
from helpers.etcd import needs_etcd
from helpers.waiting import wait_value


def drain_during(cluster, node, stopped, event):
    """Drain a node, and call `event` while the drain waits for the `stopped` nodes."""
    manager = cluster.managers[node]
    key = admin_key(cluster._secret.encode(), ask_status(manager.socket).cluster)
    with ManagerConnection(manager.socket, 60) as connection, ThreadPoolExecutor(1) as thread:
        for each in stopped:
            os.kill(cluster.managers[each].pid, signal.SIGSTOP)
        drain = thread.submit(connection.call, Administer(DrainNode(node), key))
        wait_value(lambda: any(each.group_config.draining for each in node_statuses(manager)) or None, 60)
        event()
        drain.result()


def test_a_drain_is_cancelled_if_a_worker_arrives(monkeypatch):
    monkeypatch.setenv("DSM_FAILURE_TIMEOUT", "0")
    with Cluster(3, 0, replicas=1) as cluster:
        wait_protected(cluster)

        def attach():
            cluster.workers.append(Worker(cluster.managers[1].socket, 0, 1, None))
            wait_value(lambda: any(each.workers for each in node_statuses(cluster.managers[1])) or None, 60)
            os.kill(cluster.managers[2].pid, signal.SIGCONT)

        with pytest.raises(dsm.UsageError, match="workers are running"):
            drain_during(cluster, 1, [2], attach)
        group_config = wait_protected(cluster)
        assert not group_config.draining and any(1 in each.backups for each in group_config.companies)


@needs_etcd
def test_a_drain_is_cancelled_if_the_other_nodes_die(monkeypatch):
    monkeypatch.setenv("DSM_FAILURE_TIMEOUT", "0")
    with Cluster(3, 0, replicas=1, metadata="etcd") as cluster:
        wait_protected(cluster)
        with pytest.raises(dsm.UsageError, match="have died"):
            drain_during(cluster, 0, [1, 2], lambda: [kill_node(cluster, node) for node in (1, 2)])


def fill(node, replicas):
    node.array(f"with {replicas}", 512, page_size=4096, replicas=replicas)[:] = 1
    node.release()


def test_only_pages_without_backups_are_reported_as_lost():
    with Cluster(2, replicas=1) as cluster:
        wait_protected(cluster)
        for replicas in (0, 1):
            cluster.workers[1].call(fill, replicas)
        assert "losing 4 KiB" in describe_loss(ask_status(cluster.managers[1].socket), 1)


@pytest.mark.parametrize("leaving", [False, True])
def test_a_node_that_has_left_is_not_reported_as_unreachable(leaving):
    members = Membership(Inbox(), Mock(), pytest.fail)
    members.node, members.nodes, members.decided = 1, [0, 1, 2], 3
    coordinator, other = Mock(), Mock(leaving=leaving, traffic=Traffic())
    members.adopt(0, coordinator)
    members.adopt(2, other)
    members.link_lost(other, "closed")
    assert coordinator.send.called != leaving
