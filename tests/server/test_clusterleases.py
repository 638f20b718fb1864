"""Leases of the cluster, used through a server in the same process."""

import contextlib
import threading

import pytest

import dsm
from dsm.errors import Status
from dsm.server import cluster_leases
from dsm.server.loop_calls import now_ms
from dsm.services.protocol.wire import lease_service as wire
from dsm.services.protocol.wire.lease_service import LeaseOp
from helpers.lease_servers import RawLeaseClient
from helpers.waiting import wait_until


@pytest.fixture
def mapped(node):
    with node.lease("100K", 60) as lease:
        yield lease


def _shown(lease):
    return lease.id.bytes + lease.key


def test_a_bug_while_finding_a_lease_is_reported_and_ends_no_thread(server, mapped, monkeypatch):
    def fails(token):
        raise OSError("no descriptors")

    with RawLeaseClient(server.address) as raw:
        with monkeypatch.context() as broken:
            broken.setattr(server._service.context.cluster, "open", fails)
            for _ in range(10):
                status, _, message, _, _ = raw.ask(LeaseOp.INFO, token=_shown(mapped))
                assert status == Status.INTERNAL and b"no descriptors" in message
        assert raw.ask(LeaseOp.INFO, token=_shown(mapped))[0] == Status.OK


def _starts_no(name, monkeypatch):
    def start(thread):
        if thread.name == name:
            raise RuntimeError("can't start new thread")
        real(thread)

    real = threading.Thread.start
    monkeypatch.setattr(threading.Thread, "start", start)


def test_a_server_that_cannot_start_a_thread_reports_it_and_tries_again(node, mapped, monkeypatch):
    with dsm.Server(size="1M", node=node) as server, RawLeaseClient(server.address) as raw:
        with monkeypatch.context() as full:
            _starts_no("dsm-server-cluster", full)
            for _ in range(6):
                status, _, message, _, _ = raw.ask(LeaseOp.INFO, token=_shown(mapped))
                assert status == Status.LIMIT and b"Try again later" in message
                assert raw.ask(LeaseOp.LIST, count=10)[0] == Status.LIMIT
        assert raw.ask(LeaseOp.INFO, token=_shown(mapped))[0] == Status.OK
        with monkeypatch.context() as full:
            _starts_no("dsm-server-cluster", full)  # the existing threads suffice
            for _ in range(6):
                assert raw.ask(LeaseOp.GET, token=_shown(mapped), count=1)[0] == Status.OK


def test_opening_a_lease_fails_if_its_server_cannot_start_a_thread(node, server, client, monkeypatch):
    with client.lease(100, 60) as lease:
        lease.set(b"abc")
        with monkeypatch.context() as full:
            _starts_no("dsm-map-lease", full)
            for _ in range(10):  # more than are handled at once
                with pytest.raises(dsm.LimitError, match="again later"):
                    node.open_lease(lease.token)
        assert node.open_lease(lease.token).get(0, 3) == b"abc"


def test_waiting_for_a_move_has_a_time_limit(node, server, client, monkeypatch):
    monkeypatch.setattr(cluster_leases, "LEASE_SERVER_WAIT_S", 0.1)
    service = server._service
    with client.lease(100, 60) as lease:
        move = service.calls.ask(lambda: service.leases.begin_move(lease._credentials, now_ms()))
        try:
            with pytest.raises(dsm.PageTimeoutError, match="is not answering"):
                node.open_lease(lease.token)
        finally:
            service.calls.ask(lambda: service.leases.end_move(move.place, False))
        node.open_lease(lease.token).release()


def test_an_ended_server_does_not_hide_the_leases_of_another(node):
    with (
        dsm.Server(size="1M", node=node) as ended,  # it is asked first
        dsm.Server(size="1M", node=node) as other,
        dsm.connect(other.address) as client,
    ):
        ended._service.stop()
        assert ended.ended.wait(10)
        taken = client.lease(100, 60)
        taken.set(b"here")
        with node.open_lease(taken.token) as lease:
            assert lease.get(0, 4) == b"here"
        with pytest.raises(dsm.UnknownLeaseError):
            node.open_lease("0" * 32 + "." + "0" * 32)


def test_requests_about_leases_of_the_cluster_are_counted(client, mapped):
    lease = client.open(mapped.token)
    before = client.figures()
    lease.set(b"x" * 100)
    lease.set(b"x" * 90_000)
    assert lease.get(0, 2) == b"xx"
    reader = client.open(mapped.read_token)
    with pytest.raises(dsm.NotPermittedError):
        client._connection.ask(LeaseOp.RENEW, reader._credentials, 1000, 0, b"", 0)
    after = client.figures()
    changes = {name: after[name] - before[name] for name in ("sets", "gets", "refused")}
    assert changes == {"sets": 2, "gets": 1, "refused": 1}


def test_all_pages_of_a_list_come_from_one_listing(server, client, monkeypatch):
    made, cluster = [], server._service.context.cluster
    real = cluster._all_rows
    monkeypatch.setattr(cluster, "_all_rows", lambda: made.append(0) or real())
    leases = [client.lease(16, 60) for _ in range(30)]
    with contextlib.ExitStack() as open_ones:
        raws = [open_ones.enter_context(RawLeaseClient(server.address)) for _ in range(3)]
        pages = [[raw.ask(LeaseOp.LIST, offset=skip, count=10) for raw in raws] for skip in (0, 10, 20)]
    assert len(made) == 3, "once for each client, although they take turns"
    for i in range(3):
        found = [row.id for page in pages for row in wire.rows(page[i][2])]
        assert found == [lease.id.bytes for lease in leases]
        assert all(page[i][3] == 30 for page in pages)
    assert not cluster._lists
    with RawLeaseClient(server.address) as raw:  # disconnects after the first page
        raw.ask(LeaseOp.LIST, count=10)
        assert len(cluster._lists) == 1
    wait_until(lambda: not cluster._lists, what="its rows are dropped")
    for lease in leases:
        lease.release()
