"""The service of a lease server, without a node: errors, bursts, and its end."""

import contextlib
import os
import socket
import sys
import threading

import pytest

import dsm
from dsm.base.limits import LEASE_BURST_BYTES, LEASE_COPY_BYTES
from dsm.errors import Status
from dsm.server.connection import ClientConnection
from dsm.server.loop_calls import now_ms
from dsm.server.service import Service
from dsm.services.protocol.wire.lease_service import LeaseOp
from helpers.lease_servers import RawLeaseClient, request_header
from helpers.waiting import wait_until

SIZE = 1 << 20


class Memory:
    """The interface of `ServerMemory` without a node."""

    def __init__(self, nbytes=SIZE):
        self.nbytes, self.address, self.lost = nbytes, 1 << 30, False
        self.view = memoryview(bytearray(nbytes))

    def zero(self, offset, nbytes, return_pages):
        self.view[offset : offset + nbytes] = bytes(nbytes)


class Running:
    """A service and its thread."""

    def __init__(self, nbytes=SIZE):
        listener = socket.create_server(("127.0.0.1", 0))
        listener.setblocking(False)
        self.address = f"127.0.0.1:{listener.getsockname()[1]}"
        self.memory = Memory(nbytes)
        self.service = Service([listener], self.memory, None)
        self.error = None
        self.thread = threading.Thread(target=self._run, daemon=True)
        self.thread.start()

    def _run(self):
        try:
            self.service.run()
        except BaseException as error:
            self.error = error
        finally:
            self.service.close()

    def connection(self):
        """Return the newest connection."""
        return list(self.service.context.connections.values())[-1]

    def stop(self):
        self.service.stop()
        self.thread.join(10)


@pytest.fixture
def running():
    running = Running()
    yield running
    running.stop()


# -- errors ------------------------------------------------------------------------------------------------


def _scheduled(service, connection):
    service.calls.call(connection._serve_later)


def _resumed(service, connection):
    service.calls.call(connection.resume)


def _found(service, connection):
    service.calls.call(lambda: connection.found(b"?" * 32, dsm.UnknownLeaseError("a test")))


def _replied(service, connection):
    service.calls.call(lambda: connection.replied(LeaseOp.LIST, 1, []))


def _moved(service, connection):
    def move():
        service.leases.lease(now_ms(), 10, 10_000, b"i" * 16, b"w" * 16, b"r" * 16)
        allocation = service.leases.begin_move(b"i" * 16 + b"w" * 16, now_ms()).place
        service.leases.waiting_for_move.append(connection.resume)
        service.leases.end_move(allocation, False)

    service.calls.ask(move)


def _cleaned(service, connection):
    def clean():
        service.leases.lease(now_ms(), 10, 10_000, b"j" * 16, b"w" * 16, b"r" * 16)
        service.leases.waiting_for_memory.append(connection.resume)
        service.leases.release(b"j" * 16 + b"w" * 16, now_ms())

    service.calls.ask(clean)


@pytest.mark.parametrize("error", [ValueError, dsm.LeaseExpiredError, dsm.NodeLostError])
@pytest.mark.parametrize("way", [_scheduled, _resumed, _found, _replied, _moved, _cleaned])
def test_a_bug_in_a_delayed_burst_closes_one_connection(running, monkeypatch, way, error):
    with RawLeaseClient(running.address) as other, RawLeaseClient(running.address) as raw:
        assert raw.ask(LeaseOp.PING)[0] == other.ask(LeaseOp.PING)[0] == 0
        connection, real = running.connection(), ClientConnection._handle_rest

        def fails(self):
            if self is connection:
                raise error("a bug")
            real(self)

        monkeypatch.setattr(ClientConnection, "_handle_rest", fails)
        connection._rest = request_header(LeaseOp.PING, 5)
        way(running.service, connection)
        assert raw.is_closed()
        assert other.ask(LeaseOp.PING)[0] == 0 and running.error is None


def test_the_service_ends_when_its_memory_is_lost(running, monkeypatch):
    def fails(self):
        raise dsm.ClosedError("closed")

    with RawLeaseClient(running.address) as raw:
        assert raw.ask(LeaseOp.PING)[0] == 0
        running.memory.lost = True
        monkeypatch.setattr(ClientConnection, "_receive", fails)
        with contextlib.suppress(OSError):
            raw.send(LeaseOp.PING)
        running.thread.join(10)
        assert isinstance(running.error, (dsm.ClosedError, dsm.NodeLostError))
        assert raw.is_closed()


# -- bursts ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("count", [5000, 60_000, 200_000, 700_000])
def test_a_burst_has_one_budget_for_all_requests(running, monkeypatch, count):
    """The client sends many requests together, and reads quickly."""
    service, bursts = running.service, []

    def measured(name):
        real = getattr(ClientConnection, name)

        def burst(self, *arguments):
            before = service.context.bytes_out
            real(self, *arguments)
            bursts.append(service.context.bytes_out - before)

        return burst

    with RawLeaseClient(running.address) as raw:
        keys = raw.ask(LeaseOp.LEASE, offset=60_000, count=SIZE)[2]
        monkeypatch.setattr(ClientConnection, "serve", measured("serve"))
        asked = min(2000, (64 << 20) // count)
        one = request_header(LeaseOp.GET, 1, count=count, token=keys[:32])
        small = request_header(LeaseOp.GET, 1, count=10, token=keys[:32])
        left = asked * (count + 32 + 42)
        sender = threading.Thread(target=raw.sock.sendall, args=((one + small) * asked,))
        sender.start()
        buffer = bytearray(8 << 20)
        while left:
            got = raw.sock.recv_into(buffer)
            assert got
            left -= got
        sender.join(10)
    assert max(bursts) <= LEASE_BURST_BYTES + LEASE_COPY_BYTES + 100


def test_requests_without_bytes_have_a_budget_too(running, monkeypatch):
    answered, handled = [], []
    real, real_burst = ClientConnection._reply, ClientConnection._handle

    def counted(*arguments):
        answered.append(0)
        return real(*arguments)

    def burst(self, *arguments):
        before = len(answered)
        real_burst(self, *arguments)
        handled.append(len(answered) - before)

    monkeypatch.setattr(ClientConnection, "_reply", counted)
    with RawLeaseClient(running.address) as raw:
        monkeypatch.setattr(ClientConnection, "_handle", burst)
        raw.sock.sendall(b"".join(request_header(LeaseOp.PING, number) for number in range(5000)))
        assert [raw.reply()[1] for _ in range(5000)] == list(range(5000))
        running.service.calls.ask(lambda: None)  # wait for the end of the last burst
    assert sum(handled) == 5000 and max(handled) <= 256


def test_requests_before_a_malformed_one_are_counted(running):
    with RawLeaseClient(running.address) as raw:
        keys = raw.ask(LeaseOp.LEASE, offset=60_000, count=100)[2]
        store = request_header(LeaseOp.SET, 1, payload=1, count=1, token=keys[:32]) + b"x"
        load = request_header(LeaseOp.GET, 1, count=1, token=keys[:32])
        raw.sock.sendall(store + load + load + request_header(99, 1))
        raw.exactly(32 + 33 + 33)
        assert raw.reply()[0] == Status.WIRE
    figures = running.service.calls.ask(running.service.context.figures)
    assert (figures["gets"], figures["sets"], figures["refused"]) == (2, 1, 1)


# -- the end -----------------------------------------------------------------------------------------------


def test_stopping_an_ended_loop_writes_to_no_other_descriptor(node):
    server = dsm.Server(size="1M", node=node).start()
    service = server._service
    number = service.calls._wake
    service.stop()
    assert server.ended.wait(10)
    opened = []
    try:
        while number not in opened:  # reuse the number of the closed descriptor
            opened.append(os.eventfd(0, os.EFD_NONBLOCK))
            assert len(opened) < 1000
        server.close()
        service.calls.call(lambda: None)
        for each in opened:
            with pytest.raises(BlockingIOError):
                os.eventfd_read(each)
    finally:
        for each in opened:
            os.close(each)


def test_a_forked_child_drops_a_server_whose_loop_has_ended(node, monkeypatch):
    failed = []
    with dsm.Server(size="1M", node=node) as server:
        server._service.stop()
        assert server.ended.wait(10)
        monkeypatch.setattr(sys, "unraisablehook", failed.append)
        child = os.fork()
        if not child:
            os._exit(bool(failed) or server._service is not None)
        assert os.waitpid(child, 0)[1] == 0


def test_asking_an_ended_loop_raises_closed_error(running):
    running.stop()
    wait_until(running.service.calls.ended.is_set)
    with pytest.raises(dsm.ClosedError):
        running.service.calls.ask(lambda: None)
