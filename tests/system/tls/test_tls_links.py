"""An encrypted link behaves like a plain one, whether C calls OpenSSL or uses a bridge."""

import itertools
import os
import random
import socket
import time

import pytest

from dsm._native import ffi
from dsm.manager.peers.link import Link
from dsm.protocol.coherence.messages import Kind
from dsm.protocol.wire.header import Family, pack
from dsm.protocol.wire.membership import MetaKind
from dsm.system.tls import native
from dsm.system.tls.policy import NodePolicy

needs_openssl = pytest.mark.skipif(not native.load_openssl(), reason="this Python hides its OpenSSL")
NATIVE = pytest.param("native", marks=needs_openssl)


def header(length=0):
    return pack(Family.METADATA, MetaKind.REPLY, 0, 0, 0, length, 0, 0, 0, 0, 0)


@pytest.fixture
def connect(rig, ends):
    links = []

    def connect(end, kind):
        if kind == "bridged":
            end.openssl_pointer = ffi.NULL
        links.append(Link(rig.loop, end, rig.inbox))
        assert bool(links[-1]._c.tls) == (kind == "native")
        return links[-1]

    yield connect
    for link in links:
        link.close()


def payloads(rig):
    return [payload for _, payload in rig.messages]


@pytest.mark.parametrize("sending", [NATIVE, "bridged"])
@pytest.mark.parametrize("receiving", [NATIVE, "bridged"])
@pytest.mark.parametrize("socket_bytes", [20_000, 1 << 20])
def test_messages_of_all_sizes_arrive_through_changes_of_the_key(
    rig, ends, connect, monkeypatch, sending, receiving, socket_bytes
):
    monkeypatch.setattr(native, "RECORDS_PER_KEY", 20)
    ends[0].setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, socket_bytes)
    sender, receiver = connect(ends[0], sending), connect(ends[1], receiving)
    receiver.node = 2
    rng = random.Random(socket_bytes)
    sizes = [0, 1, 100, 4096, 16384 - 48, 16384, 16385, 65536, 65537, 70_000, 300_000]
    sent = [os.urandom(rng.choice(sizes)) for _ in range(100)] + [b""] * 2000
    for payload in sent:
        if len(payload) > 65536 and rng.random() < 0.5:
            sender.send(pack(Family.COHERENCE, Kind.DATA, 0, 0, 0, len(payload), 0, 0, 0, 0, 0), payload)
        else:
            sender.send(header(len(payload)), payload)
        if payload and rng.random() < 0.3:
            rig.step()
    assert rig.loop.run_until(lambda: len(rig.messages) == len(sent) or rig.lost, 60)
    assert not rig.lost and payloads(rig) == sent and not sender.sending


@pytest.mark.parametrize("kind", [NATIVE, "bridged"])
def test_a_link_delivers_its_last_messages_even_if_the_peer_still_sends(rig, ends, connect, kind):
    leaving, staying = (connect(end, kind) for end in ends)
    for _ in range(500):
        leaving.send(header())
    leaving.flush()
    leaving.close()
    for _ in range(3):
        staying.send(header())
        staying.flush()
    assert rig.loop.run_until(lambda: staying.closed, 30)
    assert len(rig.messages) == 500


@pytest.mark.parametrize("kind", [NATIVE, "bridged"])
def test_the_loop_gets_the_rest_of_a_record_that_python_has_begun(rig, ends, connect, kind):
    ends[0].send(header(1) + b"a" + header(1) + b"b")
    link = connect(ends[1], kind)
    assert link.wait_message(time.monotonic() + 30)[1] == b"a"
    link.read()
    assert rig.loop.run_until(lambda: rig.messages, 30) and payloads(rig) == [b"b"]


@needs_openssl
def test_a_forged_record_ends_the_link_after_the_earlier_messages(rig, ends, connect):
    connect(ends[1], "native")
    ends[0].send(header(1) + b"a")
    socket.socket.send(ends[0], b"\x17\x03\x03\x00\x40" + bytes(64))
    ends[0].send(header(1) + b"b")
    assert rig.loop.run_until(lambda: rig.lost, 30)
    assert payloads(rig) == [b"a"] and rig.lost[0].startswith("TLS failed")


@needs_openssl
def test_a_socket_that_connects_after_it_was_wrapped_has_its_session():
    identity = NodePolicy({}).identity
    with socket.create_server(("127.0.0.1", 0)) as listener, identity.wrap(socket.socket()) as client:
        assert client.connect_ex(listener.getsockname()) == 0
        with identity.wrap(listener.accept()[0], is_server=True) as server:
            client.setblocking(False)
            server.setblocking(False)
            list(itertools.zip_longest(client.shake_hands(), server.shake_hands()))
            assert client.open_native() is not None


@needs_openssl
def test_a_session_of_another_socket_is_refused(ends):
    ends[0].openssl_pointer = ends[1].openssl_pointer
    assert ends[0].open_native() is None
