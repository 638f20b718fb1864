"""`dsm node`: its options, what it prints, and what it reports at its end."""

import shlex
import signal

import pytest

from dsm.errors import UsageError
from dsm.launch import node
from dsm.protocol.wire.monitoring.status import ClusterStatus, NodeStatus, RegionStatus
from helpers import processes
from helpers.waiting import wait_until


def _listen(launched):
    launched.wait_stdout("end this node")
    return launched.stdout.split("listens on ")[1].split(";")[0]


def test_it_runs_until_ctrl_c(launch, tmp_path):
    secret = tmp_path / "secret"
    launched = launch("--listen", "127.0.0.1:0", "--secret-file", secret, verb="node")
    listen = _listen(launched)
    assert secret.stat().st_mode & 0o777 == 0o600
    assert f"--join {listen} --secret-file {secret}" in launched.stdout
    assert "DSM_NODE=@dsm-" in launched.stdout
    launched.process.send_signal(signal.SIGINT)
    assert launched.status() == 0


def test_its_manager_ends_when_it_is_killed(launch, tmp_path):
    launched = launch("--listen", "127.0.0.1:0", "--secret-file", tmp_path / "secret", verb="node")
    _listen(launched)
    launched.process.kill()
    launched.status()
    wait_until(lambda: not processes.started_managers(), what="the manager has ended")


def test_the_command_that_joins_it_can_be_pasted(launch, tmp_path):
    secret = tmp_path / "my secrets" / "it's one"
    secret.parent.mkdir()
    first = launch("--listen", "127.0.0.1:0", "--secret-file", secret, verb="node")
    listen = _listen(first)
    [line] = [line for line in first.stdout.splitlines() if "--join" in line]
    command = shlex.split(line.partition(":")[2])
    assert command == [
        "dsm", "node", "--listen", "localhost:0", "--join", listen, "--secret-file", str(secret),
    ]  # fmt: skip
    second = launch(*command[2:], verb="node")
    second.wait_stdout("end this node")


@pytest.mark.parametrize(
    ("arguments", "complaint"),
    [
        (["--listen", "nowhere"], "is not HOST:PORT"),
        (["--listen", "127.0.0.1:0", "--join", "[::1"], "is not HOST:PORT"),
        (["--listen", "127.0.0.1:0"], "nodes need a secret"),
        (["--listen", "127.0.0.1:0", "--page-timeout", "-1"], "--page-timeout is '-1'"),
        (
            ["--listen", "127.0.0.1:0", "--join", "127.0.0.1:1", "--secret-file", "absent"],
            "Copy it from the first node",
        ),
    ],
)
def test_wrong_usage_is_refused(launch, arguments, complaint):
    launched = launch(*arguments, verb="node")
    assert launched.status() == 2
    assert complaint in launched.stderr


def test_a_secret_that_others_can_read_is_refused(launch, tmp_path):
    secret = tmp_path / "secret"
    secret.write_text("0123456789abcdef" * 4)
    secret.chmod(0o644)
    launched = launch("--listen", "127.0.0.1:0", "--secret-file", secret, verb="node")
    assert launched.status() == 2
    assert "chmod 600" in launched.stderr


@pytest.fixture
def hosts(monkeypatch):
    """Names with addresses of this host and of another one; nothing is looked up."""
    addresses = {"localhost": ["127.0.0.1"], "here": ["127.0.0.2"], "other": ["192.0.2.1"]}
    monkeypatch.setattr(node, "_resolve", lambda host: addresses.get(host, [host]))


@pytest.mark.parametrize("listen", ["localhost:7000", "127.0.0.1:0", "[::1]:0"])
def test_a_loopback_address_cannot_join_a_cluster_on_other_hosts(hosts, listen):
    with pytest.raises(UsageError, match="can be reached only from this host"):
        node.check_reachable(listen, "other:7000")


@pytest.mark.parametrize(
    ("listen", "join"),
    [
        ("localhost:7000", None),
        ("localhost:7000", "localhost:1"),
        ("localhost:0", "here:1"),
        (":7000", "other:1"),
    ],
)
def test_a_cluster_on_one_host_may_use_loopback_addresses(hosts, listen, join):
    node.check_reachable(listen, join)


def test_a_first_node_on_loopback_explains_that_other_hosts_cannot_join(launch, tmp_path):
    launched = launch("--listen", "localhost:0", "--secret-file", tmp_path / "secret", verb="node")
    launched.wait_stdout("end this node")
    assert "join from another host:         not possible" in launched.stdout


def _status(number, *regions):
    return NodeStatus(
        number, "c", 1, f"h:{number}", f"@dsm-{number}", 9, "S", 1.0, 1.0, 0, (0, 1), regions=regions
    )


def test_the_loss_at_the_end_of_a_node():
    here = RegionStatus(1, "grid", 1 << 20, 256, 4096, here=100, exclusive=64)
    there = RegionStatus(1, "grid", 1 << 20, 256, 4096, here=192, exclusive=0)
    cluster = ClusterStatus("c", 1, (_status(0, there), _status(1, here), _status(2, there)))
    first, second = (node.describe_loss(cluster, number) for number in (0, 1))
    assert first == "the cluster shuts down with its first node, losing 1 array (1 MiB)"
    assert second == "node 1 shuts down, losing 256 KiB of pages that no other node had"
    assert node.describe_loss(cluster, 2) == ""
    assert node.describe_loss(ClusterStatus("c", 1, (_status(0),)), 0) == ""
