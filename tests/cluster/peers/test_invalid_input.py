"""Invalid input from the network and from local processes.

The manager closes the connection and logs the reason, and the cluster continues to work.
"""

from __future__ import annotations

import contextlib
import os
import resource
import socket

import numpy as np
import pytest

import dsm
from dsm.base.limits import MAX_HALF_OPEN, MAX_JOINING, MAX_NODES
from dsm.base.types import RegionOptions, SyncObject
from dsm.protocol.coherence.messages import Kind
from dsm.protocol.coherence.page_table.rows import ROW, parse
from dsm.protocol.wire import control
from dsm.protocol.wire import membership as meta
from dsm.protocol.wire.calls import Op, SyncKind
from dsm.protocol.wire.handshake import NO_NODE, NodeHandshake
from dsm.protocol.wire.header import VERSION, Family
from dsm.protocol.wire.membership import MetaKind
from helpers import raw_connections
from helpers.matrix import EVERYTHING
from helpers.raw_connections import OpenCluster, RawPeer, read_to_end
from helpers.timeouts import JOIN_TIMEOUT_S
from helpers.waiting import wait_until


@pytest.fixture
def cluster(many_files):
    with OpenCluster(2) as cluster:
        cluster.works()
        yield cluster
        cluster.hang_up()
        assert all(manager.process.poll() is None for manager in cluster.managers), cluster.log.read()
        cluster.works()


@pytest.fixture
def many_files():
    """Let the test itself open more than the usual 1024 files."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


# -- before authentication ----------------------------------------------------------------------------


@pytest.mark.parametrize("garbage", [b"GET / HTTP/1.1\r\n\r\n", bytes(4096)])
def test_a_connection_that_sends_garbage_is_closed_immediately(cluster, garbage):
    sock = cluster.connect()
    sock.sendall(garbage)
    assert read_to_end(sock) == b""
    cluster.log.wait("does not speak dsm's node protocol")


def test_a_tls_client_gets_a_refusal_from_a_node_without_tls(cluster):
    sock = cluster.connect()
    sock.sendall(b"\x16\x03\x01\x02\x00")
    assert read_to_end(sock).startswith(b"DSMH")
    cluster.log.wait("the other side uses TLS, but this side does not")


def test_a_peer_with_a_wrong_secret_is_refused(cluster):
    with pytest.raises(dsm.AuthenticationError, match="refused this connection: the secrets differ"):
        cluster.peer(secret="another secret that is long enough")
    cluster.log.wait("could not prove that it knows the secret")


def test_peers_of_another_version_or_cluster_are_refused(cluster):
    sock = cluster.connect()
    sock.sendall(b"DSMH" + bytes([VERSION + 1, 1]))
    assert read_to_end(sock)[4:6] == bytes([VERSION, 5])
    cluster.log.wait(f"speaks version {VERSION + 1}")
    with pytest.raises(dsm.AuthenticationError, match="another cluster"):
        cluster.peer(cluster=b"x" * 16)
    cluster.log.wait("belongs to cluster 7878")


def handshake(cluster, node=1, claim=NO_NODE):
    """Authenticate; return the messages that were sent, and the connection."""
    sock = cluster.connect(node)
    client = NodeHandshake(cluster.secret.encode(), os.urandom(32), node=claim)
    hello = client.start()
    sock.sendall(hello)
    proof = client.feed(read(sock, len(hello)))
    sock.sendall(proof)
    client.feed(read(sock, len(proof)))
    assert client.done
    return hello, proof, sock


def read(sock, count):
    data = b""
    while len(data) < count:
        data += sock.recv(count - len(data))
    return data


def test_a_replayed_handshake_is_refused(cluster):
    hello, proof, sock = handshake(cluster)
    sock.close()
    replayed = cluster.connect(1)
    replayed.sendall(hello)
    challenge = read(replayed, len(hello))
    replayed.sendall(proof)
    assert len(read_to_end(replayed)) == 40, "a refusal"
    cluster.log.wait("could not prove")
    reflected = cluster.connect(1)
    reflected.sendall(challenge)
    assert read_to_end(reflected) == b""
    cluster.log.wait("CHALLENGE instead of HELLO")


@pytest.mark.usefixtures("short_timeouts")
def test_a_handshake_may_break_off_at_every_byte(cluster):
    for cut in range(102):
        sock = cluster.connect()
        client = NodeHandshake(cluster.secret.encode(), os.urandom(32))
        hello = client.start()
        sock.sendall(hello[:cut])
        if cut > len(hello):
            sock.sendall(client.feed(read(sock, len(hello)))[: cut - len(hello)])
        sock.close()
    cluster.log.wait("closed the connection before it was authenticated")
    cluster.log.wait("refused connections: ")
    assert cluster.log.read().count("closed the connection before it was authenticated") < 20, (
        "further lines are counted"
    )


def test_thousands_of_half_open_connections_do_not_exhaust_descriptors(cluster):
    with contextlib.ExitStack() as stack:
        for _ in range(2000):
            stack.enter_context(cluster.connect())
        cluster.log.wait(f"more than {MAX_HALF_OPEN} connections are not authenticated")
        wait_until(lambda: descriptors(cluster.managers[0].pid) < 2 * MAX_HALF_OPEN)
        cluster.works()
        cluster.peer().close()  # a peer that knows the secret is still accepted


def descriptors(pid):
    return len(os.listdir(f"/proc/{pid}/fd"))


def test_a_silent_connection_is_closed(cluster):
    sock = cluster.connect()
    assert read_to_end(sock) == b""
    cluster.log.wait("did not authenticate within 5 s")


# -- numbers of nodes ------------------------------------------------------------------------------------


def test_a_peer_cannot_claim_the_number_of_a_live_or_dead_node():
    with OpenCluster(3) as cluster:
        with pytest.raises(dsm.AuthenticationError, match="belongs to a live node"):
            cluster.peer(node=1, claim=2)
        cluster.log.wait("claims to be node 2, which is already connected")
        cluster.managers[2].process.kill()
        wait_until(lambda: cluster.workers[1].call(live) == [0, 1])
        with pytest.raises(dsm.AuthenticationError, match="declared dead"):
            cluster.peer(node=1, claim=2)
        cluster.log.wait("claims to be node 2, which was declared dead")
        with pytest.raises(dsm.AuthenticationError):
            cluster.peer(node=0, claim=5)
        cluster.log.wait("a node that connects to node 0 has no number yet")
        assert [worker.call(live) for worker in cluster.workers[:2]] == [[0, 1]] * 2


def live(node):
    return list(node.nodes)


@pytest.mark.usefixtures("short_timeouts")
def test_a_node_that_hangs_while_it_joins_is_dropped_and_the_next_one_admitted(cluster):
    silent = cluster.peer()
    hung = cluster.peer()
    number = hung.join().node
    other = cluster.peer(node=1, claim=number)
    next_one = cluster.add_node()  # must wait for the hung node
    assert next_one.node == number + 1
    said = [stranger.is_closed() for stranger in (silent, hung)]
    assert [type(each.body) for each in said] == [control.Failed] * 2
    assert "did not ask to join" in said[0].body.message
    assert f"within {JOIN_TIMEOUT_S:g} s of being admitted" in said[1].body.message
    assert other.is_closed(), "the members close their links, too"
    for reason in ("did not ask to join", f"node {number} (it was joining)", "dropped it before"):
        cluster.log.wait(reason)
    with pytest.raises(dsm.AuthenticationError, match="declared dead"):
        cluster.peer(node=1, claim=number)
    assert cluster.workers[0].call(live) == [0, 1, number + 1]


def test_the_number_of_nodes_that_wait_to_join_is_limited(cluster):
    kept = [cluster.peer() for _ in range(MAX_JOINING)]
    for _ in range(20):
        refusal = cluster.peer().is_closed()
        assert f"{MAX_JOINING} nodes are waiting to join" in refusal.body.message
    cluster.log.wait("nodes are waiting to join")
    for stranger in kept:
        stranger.close()


# -- after authentication
# -------------------------------------------------------------------------------------


def member(cluster):
    """Join the cluster with a connection over which a test can send anything; return it with its number."""
    stranger = cluster.peer()
    welcome = stranger.join()
    number = welcome.node
    stranger.cluster = bytes.fromhex(welcome.cluster)
    stranger.links = [cluster.peer(node=1, claim=number, cluster=stranger.cluster)]
    stranger.send(Family.METADATA, MetaKind.READY, node=number)
    wait_until(lambda: number in cluster.workers[1].call(live))
    return stranger, number


REGION = 1  # "cells", whose directory blocks belong to nodes 0 and 1
COHERENCE = {
    "pages beyond the region": (Kind.GET, dict(page=1 << 40, count=1)),
    "no pages": (Kind.GET, dict(page=0, count=0)),
    "for another node": (Kind.GET, dict(node=1, page=0, count=1)),
    "an invalidation by a stranger": (Kind.INVALIDATE, dict(node=1, page=0, count=1)),
    "a fetch by a stranger": (Kind.FETCH, dict(node=1, page=0, count=1)),
    "a grant for nothing": (Kind.GRANT, dict(page=0, count=1)),
    "a refusal for nothing": (Kind.DECLINE, dict(page=0, count=1)),
    "an answer to nothing": (Kind.INVALIDATED, dict(page=0, count=1)),
    "a confirmation of nothing": (Kind.CONFIRM, dict(page=0, count=1)),
    "a search by a stranger": (Kind.LOCATE, dict(node=1, page=0, count=1)),
    "found, but nothing was sought": (Kind.PRESENT, dict(page=0, count=1)),
    "not found, but nothing was sought": (Kind.ABSENT, dict(page=0, count=1)),
    "taken back by a stranger": (Kind.VOID, dict(page=0, count=1)),
    "lost, says a stranger": (Kind.LOST, dict(page=0, count=1)),
    "unknown flags": (Kind.GET, dict(page=0, count=1, flags=0xE0)),
}


@pytest.mark.parametrize("receiver, line", [(0, "node {} is lost: "), (1, "cannot reach node {}: ")])
@pytest.mark.parametrize("case", COHERENCE)
def test_an_invalid_coherence_message_closes_the_link(cluster, case, receiver, line):
    kind, fields = COHERENCE[case]
    stranger, number = member(cluster)
    link = stranger if receiver == 0 else stranger.links[0]
    link.send(Family.COHERENCE, kind, region=REGION, request=9, **({"node": number} | fields))
    assert stranger.is_closed()
    cluster.log.wait(f"{line.format(number)}invalid coherence message of kind {int(kind)}")
    # No page was on that node, so none is lost.
    wait_until(lambda: cluster.workers[1].call(live) == [0, 1])


METADATA = {
    "ready again": (MetaKind.READY, b""),
    "joins again": (MetaKind.JOIN, meta.encode(meta.Join("x:1"))),
    "acknowledges nothing": (MetaKind.ACKNOWLEDGE, b""),
    "loses itself": (MetaKind.LOST, b""),
    "what only the coordinator says": (MetaKind.MEMBERS, meta.encode(meta.Members(9, [0]))),
    "not messagepack": (MetaKind.ASK, b"\xc1"),
    "another type": (MetaKind.ASK, meta.encode(meta.Join("x:1"))),
    "an array of four thousand million": (MetaKind.ASK, b"\xdd\xff\xff\xff\xff"),
    "a string of four gigabytes": (MetaKind.ASK, b"\xdb\xff\xff\xff\xff"),
    "nesting": (MetaKind.ASK, b"\x91" * 100_000),
    "a table of pages beyond the region": (MetaKind.ASK_PAGES, meta.encode(meta.PageTableQuestion(1, 8, 1))),
    "a table of pages before the first": (MetaKind.ASK_PAGES, meta.encode(meta.PageTableQuestion(1, -1, 2))),
    "a table of no pages": (MetaKind.ASK_PAGES, meta.encode(meta.PageTableQuestion(1, 0, 0))),
    "a table of too many pages": (MetaKind.ASK_PAGES, meta.encode(meta.PageTableQuestion(1, 0, 1 << 40))),
    "a worker that no node has": (
        MetaKind.ASK,
        meta.encode(meta.WorkerQuestion(1 << 40, control.ListRegions())),
    ),
}


@pytest.mark.parametrize("words", METADATA)
def test_an_invalid_metadata_message_closes_the_link(cluster, words):
    kind, payload = METADATA[words]
    stranger, number = member(cluster)
    stranger.send(Family.METADATA, kind, payload, node=number, request=1 << 31)
    assert stranger.is_closed()
    cluster.log.wait(f"node {number} is lost: ")


def test_an_invalid_call_closes_the_link(cluster):
    for op, fields in ((SyncKind.REMOVE_WORKER, dict(count=256)), (Op.LOCK_ACQUIRE, dict(count=1 << 31))):
        stranger, number = member(cluster)
        stranger.send(Family.SYNC, op, node=number, **fields)
        assert stranger.is_closed()
        cluster.log.wait(f"node {number} is lost: invalid ")


def _rows(count=8, **values):
    rows = np.zeros(count, ROW)
    for name, value in values.items():
        rows[name] = value
    return rows.tobytes()


INVALID_ROWS = {
    "few": _rows(7),
    "many": _rows(9),
    "cut": _rows()[:-1],
    "one byte": b"x",
    "no state": _rows(state=200),
    "no node": _rows(home=MAX_NODES),
    "no level": _rows(level=3),
}


@pytest.mark.parametrize("name", INVALID_ROWS)
def test_invalid_rows_of_a_page_table_are_recognized(name):
    assert parse(INVALID_ROWS[name], 8) is None


@pytest.mark.parametrize("name", INVALID_ROWS if EVERYTHING else ["no node"])
def test_invalid_rows_of_a_page_table_close_the_link(cluster, name):
    rows = INVALID_ROWS[name]
    stranger, number = member(cluster)
    asking = cluster.workers[0].start(raw_connections.rows_by_node, number)
    while not isinstance(body := stranger.message(), meta.PageTableQuestion):
        pass
    assert body == meta.PageTableQuestion(REGION, 0, 8)
    stranger.tell(MetaKind.PAGES, meta.PageTablePart(rows), node=number, request=stranger.fields[10])
    assert stranger.is_closed()
    cluster.log.wait(
        f"node {number} is lost: malformed page table: {len(rows)} bytes cannot hold the rows of 8 pages"
    )
    assert asking.result() == {0: 8, 1: 8}


def test_rows_of_a_page_table_without_a_request_close_the_link(cluster):
    stranger, number = member(cluster)
    stranger.tell(MetaKind.PAGES, meta.PageTablePart(b"x"), node=number, request=1 << 31)
    assert stranger.is_closed()
    cluster.log.wait(
        f"node {number} is lost: node {number} replied to request {1 << 31}, which was never sent"
    )


def test_a_request_for_rows_of_a_page_table_is_answered(cluster):
    stranger, number = member(cluster)
    stranger.tell(MetaKind.ASK_PAGES, meta.PageTableQuestion(1000, 0, 5), node=number, request=78)
    while not isinstance(body := stranger.message(), meta.PageTablePart):
        pass
    assert (body.rows, stranger.fields[10]) == (b"", 78), "there is no region 1000"
    stranger.tell(MetaKind.ASK_PAGES, meta.PageTableQuestion(REGION, 1, 7), node=number, request=79)
    while not isinstance(body := stranger.message(), meta.PageTablePart):
        pass
    assert parse(body.rows, 7) is not None
    stranger.close()


def test_invalid_operands_of_calls_are_refused(cluster):
    """Managers forward the operands of their workers unchecked, so the sender keeps its link."""
    stranger, number = member(cluster)
    kinds = ("lock", "rwlock", "semaphore", "event", "atomic", "barrier")
    asked = [control.OpenSync(kind, "n", 1) for kind in kinds]
    for request, question in enumerate(asked, 1):
        stranger.tell(MetaKind.ASK, meta.WorkerQuestion(0, question), request=request)
    huge = 2**64 - 1
    for op in (op for op in Op if op >= Op.LOCK_ACQUIRE):
        for thing in range(1, 12):
            stranger.send(Family.SYNC, op, node=number, region=thing, request=7, page=huge, value=huge)
    stranger.tell(MetaKind.ASK, meta.WorkerQuestion(0, control.OpenSync("nonsense", "b", 1)), request=99)
    while not (
        isinstance(answer := stranger.message(), meta.CoordinatorAnswer)
        and isinstance(answer.body, control.Failed)
    ):
        pass
    stranger.close()


def test_invalid_questions_are_refused_and_the_link_stays_open(cluster):
    stranger, _ = member(cluster)
    questions = [
        control.CreateRegion(RegionOptions(nbytes=1 << 62)),
        control.CreateRegion(RegionOptions(nbytes=-1)),
        control.CreateRegion(RegionOptions(nbytes=8, page_size=0)),
        control.CreateRegion(RegionOptions(nbytes=8, name="x" * 100_000)),
        control.OpenRegion(1 << 63),
        control.DestroyRegion(-5),
        control.RegionReady((1 << 64) - 1),
        control.OpenSync("barrier", "b", 1 << 63),
        control.OpenSync("nonsense", "b", 1),
        control.OpenSync("semaphore", "b", -1),
        control.OpenSync("semaphore", "b", 1 << 63),
        control.OpenSync("semaphore", "b", 0, bounded=True),
        control.OpenSync("condition", "b", 0),
        control.OpenSync("condition", "b", (1 << 32) - 1),
        control.OpenSync("condition", "b", 1 << 63),
        meta.TakeRank((1 << 64) - 1),
    ]
    for number, question in enumerate(questions):
        stranger.tell(MetaKind.ASK, meta.WorkerQuestion(0, question), request=number + 1)
        while not isinstance(answer := stranger.message(), meta.CoordinatorAnswer):
            pass
        assert isinstance(answer.body, control.Failed), question
    stranger.close()


@pytest.mark.parametrize("joined", [False, True])
@pytest.mark.usefixtures("short_timeouts")
def test_a_header_with_a_huge_length_closes_the_link(cluster, joined):
    families = {
        Family.COHERENCE: list(Kind),
        Family.SYNC: [*SyncKind, *Op],
        Family.METADATA: list(MetaKind),
        77: [1],
    }
    if joined:
        families = {family: kinds[:1] for family, kinds in families.items()}
    for family, kinds in families.items():
        for kind in kinds:
            stranger = member(cluster)[0] if joined else cluster.peer()
            stranger.send(family, kind, length=0xFFFFFFFF)
            assert stranger.is_closed()
    cluster.log.wait("with 4294967295 payload bytes")
    cluster.log.wait("unknown message: family 77")


def test_a_node_that_has_not_joined_may_only_ask_to_join(cluster):
    for family, kind, payload in (
        (Family.COHERENCE, Kind.GET, b""),
        (Family.SYNC, Op.LOCK_ACQUIRE, b""),
        (Family.METADATA, MetaKind.READY, b""),
        (Family.METADATA, MetaKind.ASK, meta.encode(meta.WorkerQuestion(0, control.ListRegions()))),
        (Family.METADATA, MetaKind.SYNC_ADD, meta.encode(SyncObject(1, "lock", "x", 0, 0))),
    ):
        stranger = cluster.peer()
        stranger.send(family, kind, payload)
        assert stranger.is_closed()
    cluster.log.wait("closed the connection of 127.0.0.1:")


def test_an_incomplete_message_closes_the_link(cluster):
    stranger, number = member(cluster)
    stranger.send(Family.METADATA, MetaKind.ASK, b"\x82", length=1000)
    stranger.sock.shutdown(socket.SHUT_WR)
    assert stranger.is_closed()
    cluster.log.wait(f"node {number} is lost: the peer closed the connection in the middle of a message")


# -- descriptors -----------------------------------------------------------------------------------------


def test_a_manager_without_descriptors_continues_to_serve_its_workers(cluster):
    pid = cluster.managers[0].pid
    before = resource.prlimit(pid, resource.RLIMIT_NOFILE)
    resource.prlimit(pid, resource.RLIMIT_NOFILE, (descriptors(pid), before[1]))
    try:
        with contextlib.ExitStack() as stack:
            for _ in range(20):
                stack.enter_context(cluster.connect())
            cluster.log.wait("cannot accept a connection: Too many open files")
            for _ in range(5):
                cluster.works()
        for _ in range(3):  # a new process gets the reason immediately
            local = raw_connections.RawWorker(cluster.managers[0].socket)
            refused = local.ask(control.Attach(os.getpid(), 1))
            local.close()
            assert "Too many open files. Its limit is" in refused.message and "ulimit -n" in refused.message
    finally:
        resource.prlimit(pid, resource.RLIMIT_NOFILE, before)
    stranger = cluster.peer()
    assert isinstance(stranger, RawPeer), "new connections are accepted again"
    stranger.close()


# -- the local socket ------------------------------------------------------------------------------------


def test_malformed_requests_of_a_local_process_are_refused(cluster):
    for data in (
        b"\xc1",
        b"\x91" * 50_000,
        os.urandom(1000),
        control.encode(control.Call(1, control.Done())),
    ):
        local = raw_connections.RawWorker(cluster.managers[0].socket)
        local.sock.send(data)
        with contextlib.suppress(ConnectionError):
            assert not local.sock.recv(10) or data[:1] == b"\x82"
        local.close()
    cluster.log.wait("sent a malformed request")
    local = raw_connections.RawWorker(cluster.managers[0].socket)
    answer = local.ask(control.CreateRegion(RegionOptions(nbytes=8)))
    assert "first request of a worker must be Attach" in answer.message
    local.close()


def test_the_connections_of_local_processes_are_limited(cluster):
    with contextlib.ExitStack() as stack:
        for _ in range(1000):
            stack.enter_context(contextlib.closing(raw_connections.RawWorker(cluster.managers[0].socket)))
        cluster.log.wait("connections have not attached")
        assert descriptors(cluster.managers[0].pid) < 400
        cluster.works()


def test_a_local_process_that_does_not_read_answers_loses_none(cluster):
    local = raw_connections.RawWorker(cluster.managers[0].socket)
    assert isinstance(local.ask(control.Attach(os.getpid(), 7)), control.Attached)
    local.sock.settimeout(1)
    asked = 0
    with contextlib.suppress(TimeoutError):
        while asked < 100_000:
            local.send(control.GetStatistics())
            asked += 1
    assert asked < 10_000, "the manager stops reading"
    cluster.works()
    local.sock.settimeout(raw_connections.TIMEOUT_S)
    for _ in range(asked):
        assert isinstance(local.answer(), control.NodeCounters), "no answer was dropped"
    local.close()
