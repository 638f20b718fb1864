"""Links between nodes avoid BBR, whose pacing slows down long transfers."""

from __future__ import annotations

import re
import subprocess

import pytest

from dsm.testing import Cluster, Network
from dsm.testing.network import ip, why_not

pytestmark = pytest.mark.skipif(bool(why_not()), reason=why_not())


@pytest.fixture
def network():
    """Three hosts that use BBR by default."""
    with Network(3) as network:
        for host in range(3):
            script = "echo bbr >/proc/sys/net/ipv4/tcp_congestion_control"
            if subprocess.run([*network.command(host), "sh", "-c", script], capture_output=True).returncode:
                pytest.skip("this kernel does not allow BBR")
        yield network


def algorithms(network, host):
    """Return the congestion control of each connection of a host."""
    sockets = subprocess.check_output([*network.command(host), "ss", "-Htin"], text=True)
    return re.findall(r"^\s.*?\b(bbr|cubic|reno)\b", sockets, re.MULTILINE)


def _read_neighbours(node):
    array = node.array("neighbours", (node.size, 4096), home="block")
    array[node.rank] = 1
    node.barrier()
    return array.min()


@pytest.mark.parametrize("mesh_nodes", [1, 3], ids=["opened on first use", "opened when joining"])
def test_no_link_uses_bbr(network, monkeypatch, mesh_nodes):
    monkeypatch.setenv("DSM_MESH_NODES", str(mesh_nodes))
    with Cluster(nodes=3, network=network) as cluster:
        assert cluster.all(_read_neighbours) == [1] * 3
        for host in range(3):
            found = algorithms(network, host)
            assert len(found) >= 2 and "bbr" not in found


def test_a_route_can_require_bbr(network):
    for host in range(2):
        route = "route", "add", network.address(1 - host), "dev", "net0", "congctl", "bbr"
        ip("-n", network.hosts[host], *route)
    with Cluster(nodes=2, network=network):
        assert algorithms(network, 0) == algorithms(network, 1) == ["bbr"]
