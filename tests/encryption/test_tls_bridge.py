"""A bridged connection behaves like a TCP connection."""

import contextlib
import itertools
import os
import socket

import pytest

from dsm.manager.link import Link
from dsm.tls import bridge as bridges
from dsm.tls.settings import job_variables, node_identity
from dsm.wire.header import Family, pack
from dsm.wire.membership import MetaKind
from helpers.links import LinkRig


@pytest.fixture
def rig():
    with LinkRig() as rig:
        yield rig


@pytest.fixture
def ends():
    identity = node_identity(job_variables({"DSM_TLS": "on"}))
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


def fill(rig, plain, bridge):
    """Send until the connection is full; return the bytes."""
    sent = bytearray()
    while bridge.flush():
        data = os.urandom(100_001)
        sent += data[: plain.send(data)]
        rig.step()
        assert len(sent) < 64 << 20, "there is no back-pressure"
    return sent


def test_a_slow_reader_stops_the_writer_and_gets_its_last_bytes(rig, ends):
    (writer, sending), (reader, receiving) = (end.bridge(rig.loop) for end in ends)
    with writer:
        sent = fill(rig, writer, sending)
    with reader:
        parts = [b"-"]
        rig.loop.watch(reader.fileno(), lambda _: parts.append(reader.recv(50_000)))
        assert rig.loop.run_until(lambda: not parts[-1], 30)
    assert b"".join(parts[1:]) == sent and sending.closed and receiving.closed


def test_a_peer_that_never_reads_cannot_keep_a_closed_bridge(rig, ends, monkeypatch):
    monkeypatch.setattr(bridges, "PEER_SILENCE_S", 0)
    writer, bridge = ends[0].bridge(rig.loop)
    with writer:
        fill(rig, writer, bridge)
    assert rig.loop.run_until(lambda: bridge.closed, 30)


def test_a_link_delivers_its_last_messages_even_if_the_peer_still_sends(rig, ends):
    leaving, staying = (Link(rig.loop, end, rig.inbox) for end in ends)
    header = pack(Family.METADATA, MetaKind.REPLY, 0, 0, 0, 0, 0, 0, 0, 0, 0)
    for _ in range(500):
        leaving.send(header)
    leaving.flush()
    leaving.close()
    for _ in range(3):
        staying.send(header)
        staying.flush()
    assert rig.loop.run_until(lambda: staying.closed, 30)
    assert len(rig.messages) == 500


def test_a_damaged_record_ends_the_link(rig, ends):
    with contextlib.closing(Link(rig.loop, ends[0], rig.inbox)) as link:
        os.write(ends[1].fileno(), b"\x17\x03\x03\x00\x40" + bytes(64))
        assert rig.loop.run_until(lambda: link.closed, 30)
    assert "bad record mac" in rig.lost[0] and not rig.messages
