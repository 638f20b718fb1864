"""The companies of a real cluster follow its members."""

import signal

import pytest

import dsm
from dsm.cli.status import render
from dsm.inspection import ask_status
from dsm.testing import Cluster
from helpers.companies import kill_node, wait_protected


def _create(node, name, replicas):
    node.array(name, 10, replicas=replicas)


def test_companies_appear_with_the_first_replicated_array_and_follow_the_members():
    with Cluster(2) as cluster:
        assert wait_protected(cluster).companies == ()
        cluster.all(_create, "a", 1)
        assert [each.chain for each in wait_protected(cluster).companies] == [(0, 1), (1, 0)]

        cluster.add_node()
        companies = wait_protected(cluster).companies
        assert sorted(each.backups for each in companies) == [(0,), (1,), (2,)]

        kill_node(cluster, 1)
        after = wait_protected(cluster).companies
        assert after[1].leader == companies[1].backups[0]
        assert [set(each.chain) for each in after] == [{0, 2}] * 3


def test_a_stopped_node_is_replaced_and_its_workers_get_an_error(monkeypatch):
    monkeypatch.delenv("DSM_FAILURE_TIMEOUT")
    with Cluster(2, replicas=1) as cluster:
        wait_protected(cluster)
        cluster.managers[1].process.send_signal(signal.SIGSTOP)
        assert [each.chain for each in wait_protected(cluster, without=[1]).companies] == [(0,), (0,)]
        cluster.managers[1].process.send_signal(signal.SIGCONT)
        with pytest.raises(dsm.NodeLostError):
            cluster.workers[1].call(_create, "late", 1)


def test_invalid_replicas_are_refused():
    with Cluster() as cluster:
        cluster.all(_create, "plain", 0)
        for replicas in (-1, 8, "1", 1.5, 1):
            with pytest.raises(dsm.UsageError, match="replicas"):
                cluster.all(_create, "plain", replicas)


def _write_mebibyte(node):
    node.array("a", 1 << 20, "u1")[:] = 1
    node.release()


def test_the_status_counts_the_memory_of_backup_batches():
    with Cluster(2, replicas=1) as cluster:
        cluster.workers[1].call(_write_mebibyte)
        status = ask_status(cluster.managers[0].socket)
        assert [each.backup_bytes for each in status.nodes] == [1 << 20] * 2
        assert "memory of backup pages" in render(status).lower()
