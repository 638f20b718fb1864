"""Managers that are stopped or killed, and the detection of silent hosts."""

from __future__ import annotations

import signal
import socket
import struct

import pytest

import dsm
from dsm.testing import Cluster
from helpers import sequential_programs
from helpers.links import LinkRig
from helpers.waiting import wait_until


def test_a_manager_that_is_stopped_for_a_while_stays_a_member():
    with Cluster(nodes=2) as cluster:
        first, second = cluster.workers
        second.call(_fill)
        cluster.managers[1].process.send_signal(signal.SIGSTOP)
        reading = first.start(_total)
        with pytest.raises(dsm.PageTimeoutError):
            reading.result(1.0)
        cluster.managers[1].process.send_signal(signal.SIGCONT)
        assert reading.result(20) == 4_000_000.0


def test_a_killed_member_is_lost_to_all_others():
    with Cluster(nodes=3) as cluster:
        cluster.workers[2].call(_fill)
        cluster.managers[2].process.send_signal(signal.SIGKILL)
        for worker in cluster.workers[:2]:
            with pytest.raises(dsm.PageLostError):
                worker.call(_total, timeout=20)
        assert cluster.workers[0].call(sequential_programs.live_nodes) == [0, 1]


def test_a_peer_with_a_full_window_is_not_silent(monkeypatch):
    """The peer's kernel still answers the probes of a full window, however rare they become."""
    with LinkRig(tcp=True) as rig:
        link = rig.link
        with pytest.raises(BlockingIOError):
            while True:
                link.sock.send(bytes(1 << 20))
        monkeypatch.setattr("dsm.manager.peers.link.PEER_SILENCE_S", 0.25)
        wait_until(lambda: _ms_since_last_answer(link.sock) > 250)
        link.check_silence()
        assert not rig.lost


def _ms_since_last_answer(sock):
    return struct.unpack("56xI", sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 60))[0]


def _fill(node):
    node.array("data", 4_000_000, "f8")[:] = 1.0


def _total(node):
    return float(node.array("data", 4_000_000, "f8").sum())
