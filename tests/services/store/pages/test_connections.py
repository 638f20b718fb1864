"""The store when processes die, stop, fork or misbehave."""

from __future__ import annotations

import gc
import os
import signal
import socket
import threading

import pytest

import dsm
from dsm.protocol.wire.address import parse_address
from dsm.protocol.wire.handshake import StoreHandshake
from dsm.services.protocol.wire.store.framing import frame
from dsm.system.network.sockets import authenticate
from dsm.testing import Cluster
from helpers import page_programs as programs
from helpers.waiting import wait_until


@pytest.fixture
def mortal():
    """A cluster of its own, and a remote client's table in it."""
    with Cluster(nodes=2) as cluster, dsm.connect(cluster.workers[0].call(programs.serve)) as client:
        yield cluster, client.pages("t", 1, 4)


@pytest.mark.parametrize("victim", ["workers", "managers"])
def test_a_dead_holder_writes_nothing_and_loses_its_lock(mortal, victim):
    cluster, table = mortal
    cluster.workers[1].call(programs.begin_edit, "t")
    getattr(cluster, victim)[1].process.kill()
    assert table.update(0, b"", expected=0) == 1


def test_a_dead_waiter_leaves_the_queue(mortal):
    cluster, table = mortal
    with table.edit(0, duration=600):
        cluster.workers[1].start(programs.begin_edit, "t")
        wait_until(lambda: table.info().waiting == 1)
        cluster.workers[1].kill()
        wait_until(lambda: table.info().waiting == 0)


def test_a_stopped_process_blocks_no_writer_and_reads_no_stale_page(cluster, table):
    worker = cluster.workers[1]
    worker.call(programs.read, table.name)
    worker.call(programs.begin_edit, table.name, 0.01)
    worker.kill(signal.SIGSTOP)
    try:
        table.update(0, b"news")
    finally:
        worker.kill(signal.SIGCONT)
    with pytest.raises(dsm.LeaseExpiredError):
        worker.call(programs.finish_edit)
    assert worker.call(programs.read, table.name) == (b"news", 1)


def test_two_servers_in_one_process_have_separate_caches(mortal, client):
    ours, theirs = client.pages("t", 1, 4), mortal[1]
    ours.update(0, b"ours")
    theirs.update(0, b"them")
    assert (ours.read(0), theirs.read(0)) == ((b"ours", 1), (b"them", 1))


def test_a_stopped_store_is_a_timeout_and_a_dead_one_is_lost(mortal):
    cluster, table = mortal
    first = cluster.managers[0]
    table._client.link().timeout = 0.1
    os.kill(first.pid, signal.SIGSTOP)
    with pytest.raises(dsm.PageTimeoutError, match="store did not answer"):
        while True:  # until the signal has arrived
            table.version(0)
    first.process.kill()
    first.process.wait()
    with pytest.raises(dsm.NodeLostError):
        table.version(0)


def test_a_forked_child_has_its_own_session(cluster, table):
    assert cluster.workers[1].call(programs.update_in_a_child, table.name) == (1, (b"fork", 1))


@pytest.mark.parametrize("any_client", ["worker 0"], indirect=True)
def test_a_table_can_be_sent_to_another_worker(any_client, cluster, table):
    assert cluster.workers[1].call(programs.update, any_client.pages(table.name), b"sent") == 1


@pytest.mark.parametrize("any_client", ["worker 0", "worker 1"], indirect=True)
def test_closing_a_server_disconnects_its_clients(any_client, table):
    with dsm.Server(size="1M") as server, dsm.connect(server.address) as client:
        with pytest.raises(dsm.NodeLostError), client.pages(table.name).edit(0, duration=600):
            server.close()
            wait_until(lambda: not table.info().locked)
        assert table.version(0) == 0


def test_closing_a_client_ends_its_waits_and_empties_its_cache(any_client, table, background):
    mine = any_client.pages(table.name)
    with table.edit(0):
        waiter = background(mine.update, 0, b"", timeout=None)
        wait_until(lambda: table.info().waiting)
        mine.read(1)
        any_client.close()
        assert isinstance(waiter.exception(), dsm.ClosedError)
    with pytest.raises(dsm.ClosedError):
        mine.read(1)


def test_an_exception_from_a_signal_handler_cancels_a_wait(table, other, background):
    def alarm(*_):
        assert table.version(1) == 0  # a handler can use the client that it interrupts
        raise TimeoutError("the program's own")

    def interrupt():
        wait_until(lambda: other.info().waiting)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    before = signal.signal(signal.SIGUSR1, alarm)
    with other.edit(0):
        background(interrupt)
        with pytest.raises(TimeoutError, match="program's own"):
            table.update(0, b"late")
        wait_until(lambda: not table.info().waiting)
    signal.signal(signal.SIGUSR1, before)


def test_a_forgotten_client_leaves_no_thread(cluster, table):
    before = set(threading.enumerate())
    client = dsm.connect(cluster.servers[0])
    client.pages(table.name).read(0)
    client._connection.close()
    del client
    gc.collect()
    wait_until(lambda: set(threading.enumerate()) <= before)


@pytest.mark.parametrize("data", [b"\xff" * 8, frame(1, ["Unknown"]), frame(1, ["GetVersion", [-1, 0]])])
def test_a_malformed_frame_closes_only_its_connection(client, table, data):
    with client._connection.dial_store() as sock:
        sock.sendall(data)
        assert sock.recv(1) == b""
    assert table.version(0) == 0


def test_the_coordinator_refuses_a_wrong_key(cluster):
    address = parse_address(cluster.managers[0].listen)
    with socket.create_connection(address) as sock, pytest.raises(dsm.AuthenticationError):
        authenticate(sock, StoreHandshake(b"wrong", bytes(32)))
