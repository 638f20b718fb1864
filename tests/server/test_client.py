"""What a client does when its server is slow, gone or no server; and what importing it needs."""

import contextlib
import os
import select
import signal
import socket
import struct
import subprocess
import sys
import threading
import time

import pytest

import dsm
from dsm.services.protocol.wire import lease_service as wire
from dsm.services.protocol.wire.lease_service import LeaseOp
from helpers.waiting import wait_until


class Liar:
    """A server of one connection after the other: shakes hands, then does what the test says."""

    def __init__(self, *acts):
        self.sock = socket.create_server(("127.0.0.1", 0))
        self.address = "{}:{}".format(*self.sock.getsockname())
        self.acts = acts
        self.heard = []
        self.thread = threading.Thread(target=self._run, daemon=True)
        self.thread.start()

    def _run(self):
        for act in self.acts:
            try:
                connection = self.sock.accept()[0]
            except OSError:
                return
            with connection:
                connection.recv(40, socket.MSG_WAITALL)
                connection.sendall(b"DSML\1\4\0\0" + bytes(32))
                act(self, connection)

    def request(self, connection):
        data = connection.recv(64, socket.MSG_WAITALL)
        if len(data) < 64:
            return None
        fields = wire.REQUEST.unpack(data)
        self.heard.append(LeaseOp(fields[0]))
        if fields[4]:
            connection.recv(fields[4], socket.MSG_WAITALL)
        return fields

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.sock.shutdown(socket.SHUT_RDWR)  # wakes who accepts
        self.thread.join(10)
        self.sock.close()


def _hang_up(liar, connection):
    liar.request(connection)


def _serve(liar, connection):
    while (fields := liar.request(connection)) is not None:
        payload, a = b"", 0
        if fields[0] == LeaseOp.INFO:
            payload = wire.LeaseEntry(fields[7][:16], 100, 1000, 0, True).pack()
        elif fields[0] == LeaseOp.GET:
            payload = bytes(fields[6])
        elif fields[0] == LeaseOp.LEASE:
            payload, a = bytes(48), 100
        connection.sendall(wire.reply(fields[0], fields[3], payload, a, 1000))


def _silent(liar, connection):
    liar.request(connection)
    connection.recv(1)


def _get(client, count):
    return client._connection.ask(LeaseOp.GET, bytes(32), 0, count, b"", count)[0]


def _set(client, data):
    client._connection.ask(LeaseOp.SET, bytes(32), 0, len(data), data, 0)


TOKEN = "0" * 32 + "." + "0" * 32


@pytest.mark.parametrize(
    "ask",
    [
        lambda client: client.ping(),
        lambda client: client.open(TOKEN),
        lambda client: _get(client, 10),
        lambda client: _set(client, b"x"),
        lambda client: _set(client, bytes(1 << 20)),
        lambda client: client._connection.ask(LeaseOp.RENEW, bytes(32), 10, 0, b"", 0),
    ],
)
def test_repeatable_requests_are_repeated_once_after_a_broken_connection(ask):
    with Liar(_hang_up, _serve) as liar, dsm.connect(liar.address, timeout=5) as client:
        ask(client)
        assert len(liar.heard) == 2


@pytest.mark.parametrize(
    "ask",
    [
        lambda client: client.lease(100, 1),
        lambda client: client._connection.ask(LeaseOp.RELEASE, bytes(32), 0, 0, b"", 0),
    ],
)
def test_lease_and_release_are_not_repeated(ask):
    with Liar(_hang_up, _serve) as liar, dsm.connect(liar.address, timeout=5) as client:
        with pytest.raises(dsm.NodeLostError, match="may already have taken effect"):
            ask(client)
        assert len(liar.heard) == 1
        client.ping()  # a new connection


def test_a_request_that_was_not_sent_uses_a_new_connection():
    def close(liar, connection):
        pass

    with Liar(close, _serve) as liar, dsm.connect(liar.address, timeout=5) as client:
        assert select.select([client._connection._sock], [], [], 10)[0], "it is closed"
        client._connection._used_ns = 0  # long ago
        assert client.lease(100, 1).nbytes == 100


def test_a_second_broken_connection_raises_an_error():
    with (
        Liar(_hang_up, _hang_up) as liar,
        dsm.connect(liar.address, timeout=5) as client,
        pytest.raises(dsm.NodeLostError, match="broke during PING"),
    ):
        client.ping()


def test_a_silent_server_times_out_and_its_late_reply_is_dropped():
    with Liar(_silent, _serve) as liar, dsm.connect(liar.address, timeout=20) as client:
        client._connection.timeout = 0.2
        client._connection._sock.setsockopt(
            socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("@ll", 0, 200_000)
        )
        begin = time.monotonic()
        with pytest.raises(dsm.WaitTimeoutError, match=r"did not answer PING within 0\.2 s"):
            client.ping()
        assert 0.15 < time.monotonic() - begin < 15
        client._connection.timeout = 20
        client.ping()


def test_the_timeout_applies_to_every_connection():
    with Liar(_serve, _serve) as liar, dsm.connect(liar.address, timeout=20) as client:
        for _ in range(2):
            client.ping()
            for option in (socket.SO_RCVTIMEO, socket.SO_SNDTIMEO):
                held = client._connection._sock.getsockopt(socket.SOL_SOCKET, option, 16)
                assert held == struct.pack("@ll", 20, 0)
            client._connection.drop()


def test_a_missing_handshake_times_out():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = "{}:{}".format(*silent.getsockname())
        with pytest.raises(dsm.WaitTimeoutError, match=r"within 0\.2 s"):
            dsm.connect(address, timeout=0.2)


def test_connecting_to_another_service_explains_the_mistake():
    with socket.create_server(("127.0.0.1", 0)) as other:
        address = "{}:{}".format(*other.getsockname())

        def answer():
            with other.accept()[0] as connection:
                connection.sendall(b"SSH-2.0-x\r\n")
                connection.recv(100)

        thread = threading.Thread(target=answer)
        thread.start()
        with pytest.raises(dsm.WireError, match="does not speak dsm's lease protocol"):
            dsm.connect(address, timeout=5)
        thread.join(5)


@pytest.mark.parametrize(
    "lie",
    [
        lambda number: wire.reply(LeaseOp.GET, number + 1, bytes(10)),
        lambda number: wire.reply(LeaseOp.SET, number),
        lambda number: wire.reply(LeaseOp.GET, number, bytes(11)),
        lambda number: wire.REPLY.pack(2, 0, 0, number, 1 << 62, 0, 0),
        lambda number: wire.REPLY.pack(2, 5, 0, number, 1 << 62, 0, 0),
        lambda number: wire.reply(LeaseOp.GET, number, bytes(10)) + b"more",
    ],
)
def test_a_reply_that_does_not_match_ends_the_connection(lie):
    def act(liar, connection):
        connection.sendall(lie(liar.request(connection)[3]))
        with contextlib.suppress(ConnectionResetError):
            connection.recv(1)

    with Liar(act, _serve) as liar, dsm.connect(liar.address, timeout=5) as client:
        try:
            assert _get(client, 10) == bytes(10)  # what came behind it is not read
        except dsm.WireError:
            assert client._connection._sock is None


def test_an_interrupted_call_leaves_no_reply_for_the_next():
    class Interrupted(Exception):
        pass

    def interrupt(number, frame):
        raise Interrupted

    before = signal.signal(signal.SIGUSR1, interrupt)
    try:
        with Liar(_silent, _serve) as liar, dsm.connect(liar.address, timeout=20) as client:
            main = threading.main_thread().ident
            waker = threading.Thread(
                target=lambda: (wait_until(lambda: liar.heard, 10), signal.pthread_kill(main, signal.SIGUSR1))
            )
            waker.start()
            with pytest.raises(Interrupted):
                _get(client, 10)
            waker.join(10)
            assert _get(client, 7) == bytes(7)
    finally:
        signal.signal(signal.SIGUSR1, before)


def test_an_interrupted_pipeline_completes_its_results_with_the_error(client, monkeypatch):
    def interrupt(asked):
        raise KeyboardInterrupt

    with client.lease(10, 60) as lease:
        pipeline = client.pipeline()
        results = [pipeline.get(lease, 0, 1) for _ in range(3)]
        monkeypatch.setattr(client._connection, "exchange", interrupt)
        with pytest.raises(KeyboardInterrupt):
            pipeline.execute()
        monkeypatch.undo()
        for result in results:
            with pytest.raises(KeyboardInterrupt):
                result.result()


def test_close_ends_a_wait_of_another_thread():
    found = []
    with Liar(_silent) as liar:
        client = dsm.connect(liar.address, timeout=20)

        def wait():
            try:
                client.ping()
            except dsm.DSMError as error:
                found.append(error)

        thread = threading.Thread(target=wait)
        thread.start()
        wait_until(lambda: liar.heard, 5)
        client.close()
        thread.join(5)
        assert isinstance(found[0], dsm.ClosedError)
        with pytest.raises(dsm.ClosedError, match="Connect again"):
            client.ping()
        client.close()


def test_a_closed_client_refuses_expiry_callbacks(server):
    client = dsm.connect(server.address)
    lease = client.lease(10, "50ms")
    client.close()
    with pytest.raises(dsm.ClosedError, match="Connect again"):
        lease.on_expiry(print)


def test_a_forked_child_connects_again(client):
    lease = client.lease(100, 60)
    reader, writer = os.pipe()
    child = os.fork()
    if not child:
        status = 1
        try:
            lease.set(b"child")
            os.write(writer, lease.get(0, 5))
            status = 0
        finally:
            os._exit(status)
    os.close(writer)
    for _ in range(50):
        assert lease.get(50, 2) == b"\0\0"
    assert os.waitpid(child, 0)[1] == 0
    assert os.read(reader, 10) == lease.get(0, 5) == b"child"
    os.close(reader)
    lease.release()


def test_the_environment_selects_the_server(server, monkeypatch):
    monkeypatch.setenv("DSM_SERVER", server.address)
    with dsm.connect() as client:
        assert client.address == server.address
    monkeypatch.setenv("DSM_SERVER", "nonsense:port")
    with pytest.raises(dsm.UsageError, match="invalid DSM_SERVER 'nonsense:port'"):
        dsm.connect()


@pytest.mark.parametrize("timeout", [0, -1, "soon", True])
def test_an_invalid_timeout_is_refused(timeout):
    with pytest.raises(dsm.UsageError, match="timeout"):
        dsm.connect("127.0.0.1:1", timeout=timeout)


def test_ipv6_addresses_are_served(node):
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("no IPv6 here")
    with dsm.Server("[::1]:0", "1M", node=node) as server, dsm.connect(server.address) as client:
        assert server.address.startswith("[::1]:")
        assert client.ping() < 10


def test_a_client_needs_neither_numpy_nor_the_shim(server):
    program = f"""
import sys
class Refuse:
    def find_spec(self, name, path=None, target=None):
        if name.partition(".")[0] in ("numpy", "cffi", "_cffi_backend") or "_native" in name:
            raise ImportError(name + " is not to be had")
sys.meta_path.insert(0, Refuse())
import asyncio, dsm
with dsm.connect({server.address!r}) as client, client.lease(100, 60) as lease:
    lease.set(b"hello")
    print(lease.get(0, 5).decode())
async def main():
    async with await dsm.connect_async({server.address!r}) as client:
        print(await client.ping() < 10)
asyncio.run(main())
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60)
    assert (done.stdout, done.stderr) == ("hello\nTrue\n", "")


@pytest.mark.parametrize(("act", "error"), [("ping", dsm.UsageError), ("close", dsm.ClosedError)])
def test_a_call_inside_another_call_fails_immediately(act, error):
    def interrupt(number, frame):
        getattr(client, act)()

    before = signal.signal(signal.SIGUSR1, interrupt)
    try:
        with Liar(_silent) as liar:
            client = dsm.connect(liar.address, timeout=20)
            main = threading.main_thread().ident
            waker = threading.Thread(
                target=lambda: (wait_until(lambda: liar.heard, 10), signal.pthread_kill(main, signal.SIGUSR1))
            )
            waker.start()
            begin = time.monotonic()
            with pytest.raises(error):
                _get(client, 10)
            assert time.monotonic() - begin < 10
            waker.join(10)
            assert client._connection._sock is None
            client.close()
    finally:
        signal.signal(signal.SIGUSR1, before)


def test_close_ends_a_handshake_of_another_thread():
    found = []
    with Liar(_hang_up) as liar, socket.create_server(("127.0.0.1", 0)) as silent:
        client = dsm.connect(liar.address, timeout=20)
        client._connection.address = silent.getsockname()
        client._connection.drop()

        def ask():
            try:
                client.ping()
            except dsm.DSMError as error:
                found.append(error)

        thread = threading.Thread(target=ask)
        thread.start()
        with silent.accept()[0] as connection:
            connection.recv(40, socket.MSG_WAITALL)
            begin = time.monotonic()
            client.close()
            thread.join(5)
        assert time.monotonic() - begin < 4
        assert isinstance(found[0], dsm.ClosedError)


def test_results_of_a_broken_pipeline_raise_its_error():
    with Liar(_serve, _hang_up, _hang_up) as liar, dsm.connect(liar.address, timeout=5) as client:
        lease = client.lease(100, 1)
        client._connection.drop()
        with pytest.raises(dsm.NodeLostError, match="broke during GET"), client.pipeline() as pipeline:
            results = [pipeline.get(lease, i, 1) for i in range(3)]
        for result in results:
            with pytest.raises(dsm.NodeLostError, match="broke during GET"):
                result.result()


def test_replies_before_their_requests_end_the_connection():
    over = threading.Event()

    def answer_all(liar, connection):
        number = liar.request(connection)[3]
        wait_until(lambda: not select.select([], [client._connection._sock], [], 0.1)[1], what="it is full")
        connection.sendall(
            wire.reply(LeaseOp.GET, number, bytes(10_000)) + wire.reply(LeaseOp.SET, number + 1)
        )
        over.wait(20)  # and says nothing more

    with Liar(answer_all) as liar, dsm.connect(liar.address, timeout=5) as client:
        client._connection._sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 8192)
        asked = [
            (LeaseOp.GET, bytes(32), 0, 10_000, b"", 10_000),
            (LeaseOp.SET, bytes(32), 0, 10**7, bytes(10**7), 0),
        ]
        try:
            with pytest.raises(dsm.WireError, match="that had not been sent completely"):
                client._connection.exchange(asked)
        finally:
            over.set()


def test_an_invalid_host_name_is_refused():
    with pytest.raises(dsm.UsageError, match="not a valid address"):
        dsm.connect("a" * 100 + ".org:1")


def test_a_forked_child_closes_the_connection_of_the_expiry_thread(server, client):
    wait_until(lambda: server.figures()["connections"] == 1, what="nobody else is connected")
    with client.clone() as other:
        lease = other.lease(10, 60)
        lease._deadline = time.monotonic()  # as far as it knows
        lease.on_expiry(lambda lease: None)
        wait_until(lambda: server.figures()["connections"] == 3)  # it has asked once
        reader, writer = os.pipe()
        child = os.fork()
        if not child:
            os.close(writer)
            os.read(reader, 1)  # until the parent is done
            os._exit(0)
        os.close(reader)
        try:
            lease.release()  # nobody asks about ends any more
            wait_until(lambda: server.figures()["connections"] == 2)
        finally:
            os.close(writer)
            os.waitpid(child, 0)


def test_close_does_not_wait_for_a_connecting_thread(server):
    """The one that asks about ends, of a server that drops what is sent to it."""
    with contextlib.ExitStack() as full:
        deaf = full.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
        for _ in range(3):  # more than it takes
            sock = full.enter_context(socket.socket())
            sock.setblocking(False)
            sock.connect_ex(deaf.getsockname())
        client = dsm.connect(server.address, timeout=30)
        lease = client.lease(10, 60)
        client._connection.address = deaf.getsockname()  # that of the thread's connection, too
        lease._deadline = time.monotonic()
        lease.on_expiry(lambda lease: None)
        connecting = client._expiry_thread.connection.lock
        wait_until(lambda: not (connecting.acquire(blocking=False) and connecting.release() is None))
        begin = time.monotonic()
        client.close()
        assert time.monotonic() - begin < 5
    wait_until(lambda: not [each for each in threading.enumerate() if each.name == "dsm-expiry"], 20)


def test_a_dropped_connection_ends_although_a_forked_child_has_its_socket(server, client):
    wait_until(lambda: server.figures()["connections"] == 1, what="nobody else is connected")
    with client.clone() as other, other._connection._sock.dup():  # as a child that forked while it connected
        other._connection.drop()
        wait_until(lambda: server.figures()["connections"] == 1)
