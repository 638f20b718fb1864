"""A bridged connection behaves like a TCP connection."""

import contextlib
import errno
import os
import select
import socket
from unittest import mock

from dsm.system.loop import HANGUP
from dsm.system.tls import bridge as bridges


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


def test_a_failed_delivery_closes_the_bridge_and_spares_the_loop(rig, ends):
    (writer, sending), (reader, receiving) = (end.bridge(rig.loop) for end in ends)
    with writer, reader, contextlib.closing(sending):
        writer.send(b"lost")
        sending.flush()
        assert select.select([receiving._outer], [], [], 30)[0]
        with mock.patch.object(socket.socket, "send", side_effect=OSError(errno.ENOBUFS, "no buffers")):
            receiving._inner_ready(HANGUP)  # this event makes the bridge try both directions
    assert receiving.closed and "no buffers" in receiving.failure
