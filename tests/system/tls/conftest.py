"""Both ends of a TLS connection, and a loop that can serve them."""

import itertools
import socket

import pytest

from dsm.system.tls.policy import NodePolicy
from helpers.links import LinkRig


@pytest.fixture
def rig():
    with LinkRig() as rig:
        yield rig


@pytest.fixture
def ends():
    identity = NodePolicy({}).identity
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        identity.wrap(socket.create_connection(listener.getsockname())) as client,
        identity.wrap(listener.accept()[0], is_server=True) as server,
    ):
        client.setblocking(False)
        server.setblocking(False)
        list(itertools.zip_longest(client.shake_hands(), server.shake_hands()))
        assert client.version() == "TLSv1.3"
        yield client, server
