"""The choice of a network.  Every socket here is on loopback."""

import socket
from ipaddress import ip_address

import pytest

from dsm import NodeLostError, UsageError
from dsm.system.network import interfaces

HOST = [
    ("lo", "127.0.0.1"),
    ("docker0", "172.17.0.1"),
    ("usb0", "169.254.3.1"),
    ("eth0", "10.0.0.1"),
    ("eth0", "fd00::1"),
    ("ib0", "10.1.0.1"),
]


@pytest.fixture
def several_networks(monkeypatch):
    monkeypatch.setattr(interfaces, "_local_addresses", lambda: [(name, ip_address(ip)) for name, ip in HOST])
    monkeypatch.setattr(interfaces, "_speed", lambda name: 100_000 if name == "ib0" else 1000)


@pytest.fixture
def ports():
    """Yield an address that refuses connections, one that drops them, and two that accept them."""
    with socket.socket() as closed, socket.socket() as full, socket.socket() as one, socket.socket() as two:
        for sock in (closed, full, one, two):
            sock.bind(("127.0.0.1", 0))
        for sock in (full, one, two):
            sock.listen(0)
        with socket.create_connection(full.getsockname()):
            yield [f"127.0.0.1:{sock.getsockname()[1]}" for sock in (closed, full, one, two)]


@pytest.mark.parametrize(
    ("setting", "expected"),
    [("", "10.1.0.1 10.0.0.1"), ("e*", "10.0.0.1"), ("fd00::/8", "fd00::1"), ("ib9, lo, ib0", "127.0.0.1")],
)
def test_candidates_follow_the_setting_and_then_the_speed(several_networks, setting, expected):
    assert interfaces.candidate_hosts({"DSM_INTERFACE": setting}) == expected.split()


def test_an_unknown_interface_is_refused_with_the_choices():
    with pytest.raises(UsageError, match=r"'missing0'.* lo \(127.0.0.1\)"):
        interfaces.candidate_hosts({"DSM_INTERFACE": "missing0"})


def test_the_first_address_that_answers_is_chosen(ports):
    assert interfaces.find_route(ports, {"DSM_INTERFACE": "lo"}, 3600) == ("127.0.0.1", ports[2])


def test_a_failure_names_the_host_and_every_address(ports):
    expected = rf"{socket.gethostname()} .*{ports[0]} \(Connection refused\) or {ports[1]} \(no answer"
    with pytest.raises(NodeLostError, match=expected):
        interfaces.find_route(ports[:2], {}, 0.1)


def test_a_route_through_another_interface_is_not_used(several_networks, ports):
    with pytest.raises(NodeLostError, match="no route through DSM_INTERFACE"):
        interfaces.find_route(ports, {"DSM_INTERFACE": "ib0"})


def test_an_address_that_this_host_has_too_is_skipped(several_networks, ports):
    with socket.create_server(("127.0.0.2", 0)) as other:
        address = f"127.0.0.2:{other.getsockname()[1]}"
        assert interfaces.find_route([ports[2], address], {}).peer == address
