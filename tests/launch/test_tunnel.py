"""Text from a login script's background job never corrupts or stalls the connection to a host."""

import contextlib
import socket

import pytest

from dsm.launch.hosts.tunnel import Tunnel
from dsm.system.loop import Loop


@pytest.fixture
def echo():
    """Yield a tunnel, the other end of its connection, and the list of its messages and errors."""
    near, far = socket.socketpair()
    with near, far, contextlib.closing(Loop()) as loop:
        events = []
        tunnel = Tunnel(loop, near.fileno(), near.fileno(), {"say": events.append}, events.append)
        tunnel.send("say", "hello")
        yield tunnel, far, events


@pytest.mark.parametrize("noise", [b"\n", b"hi\n", b"\xff", b"You have new mail.\n" * 9])
def test_text_between_packets_is_skipped(echo, noise):
    tunnel, far, events = echo
    for byte in 2 * (noise + far.recv(999)):
        far.send(bytes([byte]))
        tunnel.receive()
    assert events == ["hello", "hello"]


def test_text_inside_a_packet_is_reported(echo):
    tunnel, far, events = echo
    far.send(far.recv(999).replace(b"hello", b"hel mail lo"))
    tunnel.receive()
    assert events == ["another program wrote to the connection. Check the login scripts"]
