"""--memory and --spill reach the nodes, and the tools show the limit and the use."""

import os

import pytest

from dsm.cli import node as node_command
from dsm.cli import run, status
from dsm.cli.doctor import command as doctor
from dsm.errors import UsageError
from dsm.inspection import ask_status
from dsm.system.capacity import find_capacity
from dsm.system.processes.manager_process import manager_environment
from dsm.testing import Cluster
from helpers.waiting import wait_until

MIB = 1 << 20


def _limit(node):
    return node.statistics().memory_limit


def test_the_default_follows_the_number_of_nodes_on_the_machine():
    share = find_capacity().share
    with Cluster(nodes=2, memory="") as cluster:
        wait_until(lambda: cluster.all(_limit) == [share(2, 1)] * 2)
        third = cluster.add_node()
        wait_until(lambda: [it.memory.limit for it in ask_status(third.socket).nodes] == [share(3, 1)] * 3)
        third.end()
        wait_until(lambda: cluster.all(_limit) == [share(2, 1)] * 2)


def _fill(node):
    node.array("a", 32 * MIB, "u1")[:] = 1
    return node.statistics()


def test_statistics_show_the_use_and_the_evictions():
    with Cluster(nodes=2, memory=["16M", 0], spill="") as cluster:
        counts = cluster.workers[0].call(_fill)
    assert 0 < counts.memory_used <= 16 * MIB <= min(counts.bytes_evicted, counts.bytes_moved)
    assert counts.bytes_spilled == 0


def test_the_tools_show_each_limit(monkeypatch):
    with Cluster(nodes=2, memory=["48M", 0]) as cluster:
        assert cluster.all(_limit) == [48 * MIB, 0]
        text = status.render(ask_status(cluster.managers[0].socket))
        assert "48 MiB" in text and "none" in text
        monkeypatch.setenv("DSM_NODE", cluster.managers[0].socket)
        assert "of 48 MiB" in next(doctor.node()).text


@pytest.mark.parametrize(
    ("main", "rest"), [(run.main, "job.py"), (node_command.main, "--listen=localhost:0")]
)
@pytest.mark.parametrize(
    ("option", "reason"),
    [
        ("--memory=8", "at least 16M"),
        ("--memory=lots", "suffix K"),
        ("--spill=/no/such", "writable directory"),
    ],
)
def test_an_invalid_option_is_refused_before_a_node_starts(main, rest, option, reason, monkeypatch, capsys):
    monkeypatch.setattr(os, "environ", dict(os.environ))
    with pytest.raises(SystemExit, match="2"):
        main([option, rest])
    assert reason in capsys.readouterr().err


def test_a_relative_spill_directory_is_resolved_for_the_manager(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DSM_SPILL", "scratch")
    assert manager_environment()["DSM_SPILL"] == str(tmp_path / "scratch")


@pytest.mark.parametrize(
    ("size", "verdict"), [("16.1M", "ok"), ("0", "note"), ("900T", "note"), ("1", "BAD")]
)
def test_the_doctor_checks_the_limit(size, verdict, monkeypatch):
    monkeypatch.setenv("DSM_MEMORY", size)
    assert next(found for name, found in doctor.examine() if name == "limit").verdict == verdict


def test_an_invalid_switch_for_huge_pages_is_refused(monkeypatch):
    monkeypatch.setenv("DSM_HUGE_PAGES", "maybe")
    with pytest.raises(UsageError, match="DSM_HUGE_PAGES is 'maybe'; it must be on or off"):
        Cluster(1)
