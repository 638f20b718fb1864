"""Malformed, slow, greedy and vanished clients disturb no others, and leave nothing behind."""

import contextlib
import errno
import gc
import os
import resource
import select
import socket
import struct
import threading
import time

import pytest

import dsm
from dsm.base import limits
from dsm.errors import Status
from dsm.protocol.wire.address import show_address
from dsm.server import channel
from dsm.server import service as server_service
from dsm.server.connection import ClientConnection
from dsm.server.loop_calls import now_ms
from dsm.server.quota import BufferQuota
from dsm.services.protocol.wire import lease_service as wire
from dsm.services.protocol.wire.lease_service import LeaseOp
from helpers.lease_servers import RawLeaseClient, is_idle, request_header
from helpers.waiting import wait_until

SECRET = b"a secret of sixteen bytes or more"


@pytest.fixture
def raw(server):
    with RawLeaseClient(server.address) as raw:
        yield raw


@pytest.fixture
def lease(client):
    with client.lease("1M", 60) as lease:
        yield lease


def _connections(client):
    return client.figures()["connections"]


def _token(lease):
    return bytes.fromhex(str(lease.token).replace(".", ""))


# -- malformed ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("data", [b"GET / HTTP/1.1\r\n\r\n", b"\0" * 64, b"DSMH" + b"\0" * 60, b"DSML\xff"])
def test_a_malformed_handshake_closes_the_connection(server, client, data):
    with RawLeaseClient(server.address, greet=False) as raw:
        raw.sock.sendall(data)
        assert raw.exactly(40)[5] == 5 if data[:4] == b"DSML" else True
        assert raw.is_closed()
    assert client.ping() < 5


@pytest.mark.parametrize(
    "fields",
    [
        {"op": 0}, {"op": 11}, {"op": 255}, {"op": LeaseOp.GET, "payload": 1},
        {"op": LeaseOp.PING, "payload": 1 << 63}, {"op": LeaseOp.SET, "payload": (1 << 40) + 1},
    ],
    ids=str,
)  # fmt: skip
def test_a_malformed_request_gets_an_error_and_ends_the_connection(raw, client, fields):
    raw.send(number=7, **fields)
    raw.sock.sendall(b"x" * 1000)
    status, number, message, _, _ = raw.reply()
    assert (status, number) == (Status.WIRE, 7) and b"closed" in message
    assert raw.is_closed()
    assert client.ping() < 5


@pytest.mark.parametrize("position", [1, 2, 3])
def test_unknown_flags_are_refused(raw, position):
    header = bytearray(request_header(LeaseOp.PING, 1))
    header[position] = 1
    raw.sock.sendall(bytes(header))
    assert raw.reply()[0] == Status.WIRE


@pytest.mark.parametrize(
    ("fields", "status"),
    [
        ({"op": LeaseOp.LEASE, "count": 0, "offset": 1}, Status.USAGE),
        ({"op": LeaseOp.LEASE, "count": 1, "offset": 0}, Status.USAGE),
        ({"op": LeaseOp.LEASE, "count": 1, "offset": 2**64 - 1}, Status.USAGE),
        ({"op": LeaseOp.LEASE, "count": 2**64 - 1, "offset": 1}, Status.TOO_LARGE),
        ({"op": LeaseOp.GET, "count": 1}, Status.UNKNOWN_LEASE),
        ({"op": LeaseOp.INFO}, Status.UNKNOWN_LEASE),
        ({"op": LeaseOp.RENEW, "offset": 1}, Status.UNKNOWN_LEASE),
        ({"op": LeaseOp.RENEW, "offset": 0}, Status.USAGE),
        ({"op": LeaseOp.RELEASE}, Status.UNKNOWN_LEASE),
        ({"op": LeaseOp.LIST, "count": 0}, Status.USAGE),
        ({"op": LeaseOp.LIST, "count": 1 << 40}, Status.USAGE),
        ({"op": LeaseOp.SET, "payload": b"x" * 100_000, "count": 100_000}, Status.UNKNOWN_LEASE),
        ({"op": LeaseOp.SET, "payload": b"x" * 100_000, "count": 99_999}, Status.USAGE),
    ],
    ids=str,
)
def test_an_invalid_request_gets_an_error_and_the_connection_continues(raw, fields, status):
    raw.send(number=3, **fields)
    assert raw.reply()[:2] == (status, 3)
    assert raw.ask(LeaseOp.PING)[0] == Status.OK


@pytest.mark.parametrize(
    "fields",
    [
        {"op": LeaseOp.GET, "offset": 1 << 20, "count": 1},
        {"op": LeaseOp.GET, "offset": 2**64 - 1, "count": 2**64 - 1},
        {"op": LeaseOp.GET, "offset": (1 << 20) + 1, "count": wire.TO_THE_END},
        {"op": LeaseOp.SET, "offset": 1 << 20, "count": 1, "payload": b"x"},
        {"op": LeaseOp.SET, "offset": 2**64 - 1, "count": 9, "payload": b"123456789"},
        {"op": LeaseOp.SET, "offset": (1 << 20) - 5, "count": 100_000, "payload": b"x" * 100_000},
    ],
    ids=str,
)
def test_the_server_refuses_bytes_outside_the_lease(raw, lease, fields):
    raw.send(token=_token(lease), **fields)
    assert raw.reply()[0] == Status.USAGE
    assert lease.get(0, 16) == bytes(16)
    assert raw.ask(LeaseOp.PING)[0] == Status.OK


def test_a_set_larger_than_the_server_ends_the_connection(raw, lease, client):
    raw.send(LeaseOp.SET, token=_token(lease), payload=65 << 20, count=65 << 20)
    raw.sock.sendall(b"x" * 100_000)
    assert raw.reply()[0] == Status.USAGE
    assert raw.is_closed()
    assert lease.get(0, 16) == bytes(16)


def test_a_set_with_the_read_key_writes_nothing(raw, lease):
    token = bytes.fromhex(lease.read_token.replace(".", ""))
    for data in (b"x", b"x" * 300_000):
        raw.send(LeaseOp.SET, token=token, payload=data, count=len(data))
        assert raw.reply()[0] == Status.NOT_PERMITTED
    assert lease.get() == bytes(1 << 20)


def test_get_can_return_all_bytes_behind_an_offset(raw, lease):
    lease.set(b"end", (1 << 20) - 3)
    status, _, data, count, _ = raw.ask(LeaseOp.GET, token=_token(lease), offset=10, count=wire.TO_THE_END)
    assert (status, len(data), count, data[-3:]) == (0, (1 << 20) - 10, (1 << 20) - 10, b"end")


# -- slow and vanished -------------------------------------------------------------------------------------


def test_requests_may_arrive_byte_by_byte(raw, lease):
    for byte in request_header(LeaseOp.SET, 5, payload=3, count=3, token=_token(lease)) + b"abc":
        raw.sock.sendall(bytes([byte]))
    assert raw.reply()[:2] == (0, 5)
    assert lease.get(0, 3) == b"abc"


def test_a_client_that_vanishes_leaves_nothing_behind(server, client, lease):
    wait_until(lambda: _connections(client) == 1, what="nobody else is connected")
    header = request_header(LeaseOp.SET, 1, payload=1 << 20, count=1 << 20, token=_token(lease))
    for data in (b"", header[:40], header, header + b"x" * 100_000):
        with RawLeaseClient(server.address) as raw:
            raw.sock.sendall(data)
            # A reset, not an orderly end.
            raw.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    wait_until(lambda: _connections(client) == 1, 5)
    assert lease.get(1 << 19, 4) == bytes(4)


def test_a_client_that_has_shut_down_sending_gets_long_replies(server, lease):
    with RawLeaseClient(server.address) as raw:
        for number in range(20):
            raw.send(LeaseOp.GET, number, token=_token(lease), count=1 << 20)
        raw.sock.shutdown(socket.SHUT_WR)
        assert [raw.reply()[1] for _ in range(20)] == list(range(20))
        assert raw.is_closed()


def test_a_client_that_has_shut_down_sending_gets_short_replies(server, lease):
    with RawLeaseClient(server.address) as raw:
        requests = [
            request_header(LeaseOp.GET, number, token=_token(lease), count=4096) for number in range(1000)
        ]
        raw.sock.sendall(b"".join(requests))
        raw.sock.shutdown(socket.SHUT_WR)
        assert [raw.reply()[1] for _ in range(1000)] == list(range(1000))
        assert raw.is_closed()


@pytest.mark.parametrize("count", [60_000, 1 << 20])
def test_the_server_stops_reading_from_a_client_that_does_not_read(server, client, lease, count):
    service = server._service

    def stands_still():
        """Return whether neither side takes anything; check how much the server keeps each time."""
        nonlocal sent
        with contextlib.suppress(BlockingIOError):
            while sent < 1 << 30:
                sent += raw.sock.send(memoryview(batch)[sent % len(batch) :])
        assert sent < 1 << 30
        return service.calls.ask(is_not_read_from) and not select.select([], [raw.sock], [], 0)[1]

    def is_not_read_from():
        connection = service.context.connections[at]
        kept = sum(len(view) for view, holding in connection._queue if holding is None)
        assert kept <= limits.MAX_LEASE_UNREAD_BYTES + limits.LEASE_COPY_BYTES + 64
        assert len(connection._rest) <= len(service.context.buffer)
        return connection._queue and not connection._interest & select.EPOLLIN

    sent = 0
    with RawLeaseClient(server.address) as raw:
        at = list(service.context.connections)[-1]
        raw.sock.setblocking(False)
        batch = b"".join(
            request_header(LeaseOp.GET, 1, token=_token(lease), count=count) for _ in range(1000)
        )
        wait_until(stands_still)
        client.ping()
        assert lease.get(0, 10) == bytes(10) and stands_still()


@pytest.fixture
def moved_before_a_get(client, monkeypatch):
    """A function that makes a short GET, and returns what other clients moved while it was unread."""
    first, moved, burst = [], [0], ClientConnection.serve

    def counted(self, events=0):
        first[:] = first or [self]
        before = self._context.bytes_in + self._context.bytes_out
        burst(self, events)
        if self is not first[0] and not first[0].closed and select.select([first[0].sock], [], [], 0)[0]:
            moved[0] += self._context.bytes_in + self._context.bytes_out - before

    def get():
        moved[0] = 0
        small.get(0, 4096)
        return moved[0]

    monkeypatch.setattr(ClientConnection, "serve", counted)
    with client.clone() as polite, polite.lease(4096, 60) as small:
        yield get


def test_long_transfers_delay_short_ones_by_a_few_bursts_only(client, moved_before_a_get):
    stop = threading.Event()

    def work():
        with client.clone() as mine, mine.lease("16M", 60) as big:
            data = bytes(16 << 20)
            while not stop.is_set():
                big.set(data)
                big.get()

    threads = [threading.Thread(target=work) for _ in range(2)]
    for thread in threads:
        thread.start()
    moved = [moved_before_a_get() for _ in range(100)]
    stop.set()
    for thread in threads:
        thread.join(30)
    assert sorted(moved)[50] <= 4 * limits.LEASE_BURST_BYTES, "a get does not wait for whole transfers"


def test_an_endless_stream_of_requests_does_not_starve_others(server, lease, moved_before_a_get):
    stop = threading.Event()
    with RawLeaseClient(server.address) as greedy:
        batch = b"".join(request_header(LeaseOp.GET, 1, token=_token(lease), count=4096) for _ in range(500))

        def write():
            with contextlib.suppress(OSError):
                while not stop.is_set():
                    greedy.sock.sendall(batch)

        def read():
            with contextlib.suppress(OSError):
                while greedy.sock.recv(1 << 20):
                    pass

        threads = [threading.Thread(target=each) for each in (write, read)]
        for thread in threads:
            thread.start()
        moved = [moved_before_a_get() for _ in range(20)]
        stop.set()
        greedy.sock.shutdown(socket.SHUT_RDWR)
        for thread in threads:
            thread.join(10)
    assert sorted(moved)[10] <= 4 * limits.LEASE_BURST_BYTES


def test_a_burst_is_bounded_for_any_number_of_requests(server, client, lease, monkeypatch):
    bursts = []

    def counted(method):
        def act(self, *arguments):
            before = self._context.bytes_out
            method(self, *arguments)
            bursts.append(self._context.bytes_out - before)

        return act

    monkeypatch.setattr(ClientConnection, "serve", counted(ClientConnection.serve))
    with RawLeaseClient(server.address) as raw:
        for count in (256 << 10, 60_000, 100):
            requests = [request_header(LeaseOp.GET, i, token=_token(lease), count=count) for i in range(2000)]
            sender = threading.Thread(target=raw.sock.sendall, args=(b"".join(requests),))
            sender.start()
            for i in range(2000):
                assert raw.reply()[1] == i
            sender.join(10)
    assert max(bursts) <= limits.LEASE_BURST_BYTES + limits.MAX_LEASE_UNREAD_BYTES + limits.LEASE_COPY_BYTES


def test_a_bug_in_the_server_closes_one_connection(server, client, lease, node, monkeypatch, caplog):
    theirs = node.lease("4K", "60s")
    monkeypatch.setattr(ClientConnection, "_drain", lambda self: 1 / 0)
    with client.clone() as other, pytest.raises(dsm.NodeLostError):
        other.open(theirs.token)
    assert "ZeroDivisionError" in caplog.text
    assert lease.get(0, 1) == b"\0"
    theirs.release()


def test_a_client_that_blocks_a_buffer_is_closed_for_those_that_wait(server, client, node, monkeypatch):
    size = 24 << 20
    monkeypatch.setattr(server._service.context, "quota", BufferQuota(size))
    theirs = node.lease(size, "60s")
    token = bytes.fromhex(theirs.token.replace(".", ""))
    data = os.urandom(1 << 20) * 24
    with (
        RawLeaseClient(server.address) as silent,
        RawLeaseClient(server.address, timeout=30) as half,
        client.clone() as other,
    ):
        other.open(theirs.token).set(data)
        silent.send(LeaseOp.GET, token=token, count=size)
        silent.exactly(32)
        assert other.open(theirs.token).get() == data
        with pytest.raises((EOFError, ConnectionResetError)):
            silent.exactly(size)
        half.send(LeaseOp.SET, token=token, payload=size, count=size)
        half.sock.sendall(b"x" * 1000)
        name = show_address(*half.sock.getsockname())
        wait_until(lambda: [each for each in list(server._service.context.quota.held) if each.name == name])
        assert other.open(theirs.token).get() == data
        assert half.is_closed()
    wait_until(lambda: not server._service.context.quota.held, 5)
    theirs.release()


def test_many_leases_that_expire_together_do_not_block_the_server(server, client, monkeypatch):
    service, rounds = server._service, []
    real = service._loop.on_round

    def timed(now):
        before = time.thread_time()
        due = real(now)
        rounds.append(time.thread_time() - before)
        return due

    def end_together():
        now = now_ms()
        for lease in leases:
            service.leases.renew(_token(lease), now, 100)
        monkeypatch.setattr(service._loop, "on_round", timed)

    with contextlib.ExitStack() as idle_ones:
        gc.disable()  # a collection would be counted for the thread that runs it
        idle_ones.callback(gc.enable)
        for _ in range(300):
            idle_ones.enter_context(RawLeaseClient(server.address))
        leases = [client.lease(32, 60) for _ in range(2000)]
        service.calls.ask(end_together)
        wait_until(lambda: is_idle(client), 10)
    assert max(rounds) < 0.05, "processor time of the loop alone"


# -- leases that end during a transfer --------------------------------------------------------------------


def test_a_set_is_dropped_when_its_lease_ends_meanwhile(server, client):
    lease = client.lease("1M", 60)
    with RawLeaseClient(server.address) as raw:
        raw.send(LeaseOp.SET, 9, token=_token(lease), payload=1 << 20, count=1 << 20)
        raw.sock.sendall(b"x" * 500_000)
        wait_until(lambda: lease.get(499_999, 1) == b"x", 5)
        lease.release()
        wait_until(lambda: is_idle(client), 5)
        with client.lease("1M", 60) as next_one:
            raw.sock.sendall(b"y" * ((1 << 20) - 500_000))
            assert raw.reply()[:2] == (Status.LEASE_EXPIRED, 9)
            assert next_one.get() == bytes(1 << 20)
        assert raw.ask(LeaseOp.PING)[0] == 0


def test_memory_is_not_reused_while_it_is_sent(server, client):
    lease = client.lease("32M", 60)
    lease.set(b"x" * (32 << 20))
    with RawLeaseClient(server.address) as slow, RawLeaseClient(server.address) as gone:
        for raw in (slow, gone):
            raw.send(LeaseOp.GET, token=_token(lease), count=32 << 20)
            raw.exactly(32)
        lease.release()
        figures = client.figures()
        assert (figures["leases"], figures["used"]) == (0, 32 << 20)
        data = slow.exactly(32 << 20)  # this client reads on
        assert data == b"x" * (32 << 20)
        with pytest.raises((EOFError, ConnectionResetError)):  # this one did not
            wait_until(lambda: is_idle(client), 10)
            gone.exactly(32 << 20)
    with client.lease("32M", 60) as lease:
        assert lease.get() == bytes(32 << 20)
    wait_until(lambda: is_idle(client), 10)


# -- limits -----------------------------------------------------------------------------------------------


def test_a_handshake_has_a_time_limit(node, monkeypatch):
    monkeypatch.setattr(channel, "HANDSHAKE_TIMEOUT_S", 0.2)
    with dsm.Server(size="1M", node=node) as server:
        begin = time.monotonic()
        with RawLeaseClient(server.address, greet=False) as raw:
            raw.sock.sendall(b"DSM")
            assert raw.is_closed()
        assert time.monotonic() - begin >= 0.2


def test_a_new_connection_replaces_the_oldest_half_open_one(node, monkeypatch):
    monkeypatch.setattr(server_service, "MAX_HALF_OPEN", 3)
    with dsm.Server(size="1M", node=node) as server:
        half = [RawLeaseClient(server.address, greet=False) for _ in range(4)]
        assert half[0].is_closed()
        with dsm.connect(server.address, timeout=5) as client:
            assert client.ping() < 5
        assert half[1].is_closed()
        half[3].sock.settimeout(0.05)
        with pytest.raises(TimeoutError):
            half[3].sock.recv(1)
        for raw in half:
            raw.sock.close()


def test_too_many_connections_are_refused_with_the_reason(node, monkeypatch):
    monkeypatch.setattr(server_service, "MAX_LEASE_CONNECTIONS", 2)
    with dsm.Server(size="1M", node=node) as server, dsm.connect(server.address) as client:
        with client.clone(), pytest.raises(dsm.LimitError, match="maximum number of connections"):
            client.clone()
        wait_until(lambda: _connections(client) == 1, 5)
        client.clone().close()


def test_a_server_without_free_descriptors_refuses_clients_and_recovers(node):
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with dsm.Server(size="1M", node=node) as server, dsm.connect(server.address) as client:
        sock = socket.socket()
        taken = []
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (256, hard))
            with pytest.raises(OSError) as full:
                while True:
                    taken.append(os.dup(0))
            assert full.value.errno == errno.EMFILE
            host, port = server.address.split(":")
            sock.settimeout(5)
            sock.connect((host, int(port)))
            assert sock.recv(40)[5:8] == b"\5\3\0"  # REFUSE, too many
            assert client.ping() < 5
        finally:
            for descriptor in taken:
                os.close(descriptor)
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
            sock.close()
        client.clone().close()


def test_a_server_that_fails_and_cannot_close_has_ended(node, monkeypatch):
    server = dsm.Server(size="1M", node=node).start()
    service = server._service
    close = service.close

    def fail(*_):
        raise OSError(errno.EBADF, "Bad file descriptor")

    monkeypatch.setattr(threading, "excepthook", lambda args: None)
    monkeypatch.setattr(service, "close", fail)
    monkeypatch.setattr(service._loop, "on_round", fail)
    try:
        assert server.ended.wait(10) and isinstance(server.error, OSError)
    finally:
        server.close()
        close()


def test_a_client_that_cannot_be_watched_is_closed_and_no_other(server, client, monkeypatch):
    def watch(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as full:
        full.setattr(server._service._loop, "watch", watch)
        with RawLeaseClient(server.address, greet=False) as raw:
            assert raw.is_closed()
        assert client.ping() < 5
    client.clone().close()


# -- secrets -----------------------------------------------------------------------------------------------


def test_both_sides_need_the_secret(node, server, monkeypatch):
    with dsm.Server("127.0.0.1:0", "1M", SECRET, node) as guarded:
        with dsm.connect(guarded.address, secret=SECRET) as client, client.lease(10, 60) as lease:
            assert lease.get() == bytes(10)
        with pytest.raises(dsm.AuthenticationError, match="asks for its secret"):
            dsm.connect(guarded.address)
        with pytest.raises(dsm.AuthenticationError, match="the secrets differ"):
            dsm.connect(guarded.address, secret=SECRET + b"!")
        monkeypatch.setenv("DSM_SECRET", SECRET.decode())
        dsm.connect(guarded.address).close()
    with pytest.raises(dsm.AuthenticationError, match="does not ask for a secret"):
        dsm.connect(server.address)
    dsm.connect(server.address, secret=False).close()


def test_requests_before_the_proof_are_not_answered(node):
    with (
        dsm.Server("127.0.0.1:0", "1M", SECRET, node) as guarded,
        RawLeaseClient(guarded.address, greet=False) as raw,
    ):
        raw.sock.sendall(struct.pack("<4sBBH32s", b"DSML", 1, 1, 0, bytes(32)))
        assert raw.exactly(40)[5] == 2
        raw.send(LeaseOp.FIGURES)
        assert raw.is_closed()


def test_a_short_set_that_arrives_in_pieces_is_visible_as_a_whole(raw, lease, client):
    count = limits.LEASE_COPY_BYTES
    raw.send(LeaseOp.SET, payload=count, token=_token(lease), offset=8, count=count)
    raw.sock.sendall(b"x" * (count - 1))
    wait_until(lambda: client.figures()["bytes_in"] > count)
    assert lease.get(8, count) == bytes(count)
    raw.sock.sendall(b"x")
    assert raw.reply()[0] == Status.OK
    assert lease.get(7, count + 2) == b"\0" + b"x" * count + b"\0"
