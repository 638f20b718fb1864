"""A server without a secret serves only its own user, and a client trusts only its own user's server."""

import os
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

import dsm
from dsm.protocol.wire.handshake import NONCE_BYTES
from dsm.services.protocol.wire.lease_service import LeaseHandshake
from dsm.system.network import tcp_owners
from helpers.users import NOBODY, needs_root, sockets_of_another_user

SECRET = "a secret that is long enough"


@pytest.fixture(params=["sock_diag", "proc"])
def lookup(request, monkeypatch):
    unused = "find_in_proc" if request.param == "sock_diag" else "_ask_kernel"
    if request.param == "sock_diag" and not has_sock_diag():
        pytest.skip("this kernel has no sock_diag for TCP")
    monkeypatch.setattr(tcp_owners, unused, lambda *_: None)


def has_sock_diag():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return tcp_owners._ask_kernel(listener.getsockname(), ("0.0.0.0", 0)) is not None


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_a_socket_has_a_user_until_it_is_closed(lookup, host):
    try:
        listener = socket.create_server((host, 0), family=socket.getaddrinfo(host, 0)[0][0])
    except OSError:
        pytest.skip(f"this host has no address {host}")
    with (
        listener,
        socket.create_connection(listener.getsockname()[:2]) as client,
        listener.accept()[0] as end,
    ):
        assert tcp_owners.peer_user(end) == tcp_owners.peer_user(client) == os.geteuid()
        client.close()  # the kernel now reports user 0
        assert tcp_owners.peer_user(end) is None


@needs_root
def test_another_user_is_refused(server, lookup):
    with sockets_of_another_user(), pytest.raises(dsm.AuthenticationError, match="only the user who started"):
        dsm.connect(server.address)
    with dsm.connect(server.address) as owner:
        assert owner.leases() == []


@needs_root
def test_another_user_with_the_secret_is_served(node):
    with dsm.Server(size="1M", secret=SECRET, node=node) as server:
        with sockets_of_another_user():
            client = dsm.connect(server.address, secret=SECRET)
        with client:
            assert client.leases() == []


@needs_root
def test_a_client_refuses_the_plain_server_of_another_user():
    def welcome():
        with sockets_of_another_user(), listener.accept()[0] as sock:
            sock.sendall(LeaseHandshake(None, bytes(NONCE_BYTES)).feed(sock.recv(4096)))
            return sock.recv(4096)

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as pool:
        listener.settimeout(30)
        received = pool.submit(welcome)
        with pytest.raises(dsm.AuthenticationError, match=f"belongs to user {NOBODY}"):
            dsm.connect(f"127.0.0.1:{listener.getsockname()[1]}")
        assert received.result() == b""
