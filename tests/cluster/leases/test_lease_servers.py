"""Leases of servers that move to the cluster when a worker opens them, with contents, keys and duration."""

from __future__ import annotations

import os
import signal
import threading
import time

import pytest

import dsm
from dsm.protocol.wire.memory import mapped_leases as wire
from dsm.services.protocol.leases.lease_table import LeaseTable
from dsm.services.protocol.leases.lease_token import token_of
from dsm.testing import Cluster
from dsm.worker.arrays import paging, regions
from helpers import processes
from helpers.waiting import wait_until

LONG_MS = 300_000
CONTENTS = bytes(range(256)) * 40
WRITE, READ = b"w" * 16, b"r" * 16


@pytest.fixture(scope="module")
def cluster():
    """Ranks 0 and 1 on node 0, ranks 2 and 3 on node 1.  Ranks 1 and 2 are lease servers."""
    with Cluster(nodes=2, workers=2) as cluster:
        for rank in (1, 2):
            cluster.workers[rank].call(serve)
        yield cluster


@pytest.fixture
def fresh():
    with Cluster(nodes=2, workers=1) as cluster:
        cluster.workers[1].call(serve)
        yield cluster


# ---- functions that workers run --------------------------------------------------------------------


class Server:
    """A lease server without a network: a table of leases and their contents."""

    def __init__(self, node):
        self.node = node
        self.table = LeaseTable()
        self.asked = 0
        self.fail = None
        self.filling = threading.Event()
        self.go_on = threading.Event()
        self.go_on.set()
        self.stop = node._services.served.serve(self.demand)

    def add(self, identity, contents=CONTENTS, duration_ms=LONG_MS):
        self.table.add(identity, WRITE, READ, len(contents), contents, now_ms(), duration_ms)

    def demand(self, demand):
        self.asked += 1
        try:
            record = self.table.find(demand.id, demand.key, now_ms())
        except dsm.UnknownLeaseError:
            return False
        remaining = record.remaining_ms(now_ms())
        self.node._services.served.adopt(record, remaining, lambda to: self.fill(record, to))
        self.table.move(record.id)
        return True

    def fill(self, record, to):
        to[: record.nbytes // 2] = record.place[: record.nbytes // 2]
        self.filling.set()
        assert self.go_on.wait(20)
        if self.fail is not None:
            raise self.fail
        to[record.nbytes // 2 :] = record.place[record.nbytes // 2 :]


servers = []


def now_ms():
    return time.monotonic_ns() // 1_000_000


def serve(node):
    servers.append(Server(node))


def add(node, identity, contents=CONTENTS, duration_ms=LONG_MS, server=0):
    servers[server].add(identity, contents, duration_ms)


def hold(node):
    """Stop while the next lease is being filled."""
    servers[0].filling.clear()
    servers[0].go_on.clear()


def hold_before(node, step):
    """Stop before one step of the next move, and continue only when the lease's memory is gone."""
    owner, is_gone = {
        "map_region": (regions, lambda _, received: os.fstat(int(received._descriptors[0])).st_size == 0),
        "_found": (node._regions, lambda opened: node._regions.get(opened.region.region) is None),
        "region_of": (paging, lambda array, _: real(array, node._regions) is None),
    }[step]
    real = getattr(owner, step)

    def late(*arguments):
        setattr(owner, step, real)
        servers[0].filling.set()
        wait_until(lambda: is_gone(*arguments))
        return real(*arguments)

    node._services.leases.listen()
    servers[0].filling.clear()
    setattr(owner, step, late)


def is_filling(node):
    return servers[0].filling.is_set()


def go_on(node, fail=None):
    servers[0].fail = fail
    servers[0].go_on.set()


def has(node, identity):
    return any(identity in server.table for server in servers)


def asked(node):
    return [server.asked for server in servers]


def open_and_read(node, identity, key=WRITE):
    lease = node.open_lease(token_of(identity, key))
    return lease.get(), lease.writable, lease.expires_in


def open_write_read(node, identity, data):
    lease = node.open_lease(identity, WRITE)
    lease.set(data)
    lease.renew("10m")
    return lease.get(0, len(data)), lease.expires_in


def let_run_out(node, identity):
    """Let a lease expire that no worker has opened yet."""
    node._attachment.session.call(wire.RenewLease(identity, WRITE, 1), wire.LeaseTime)


def release(node, identity):
    node.open_lease(identity, WRITE).release()


def open_while_filling(node, identity):
    """Open a lease of this process's server while it is being filled for another worker; then read it."""
    opened = []
    waiting = node._attachment.session._waiting
    before = set(waiting)
    opener = threading.Thread(target=lambda: opened.append(node.open_lease(identity, WRITE)))
    opener.start()
    wait_until(lambda: set(waiting) - before)
    node.leases()  # answered after the request to open, which the coordinator thus has
    servers[0].go_on.set()
    opener.join(20)
    wait_until(lambda: identity not in servers[0].table)
    return opened[0].get()


def release_and_use(node, identity):
    """Return the errors of accesses after the release."""
    lease = node.open_lease(identity, WRITE)
    array = lease.array()
    node.open_lease(identity, WRITE).release()
    raised = []
    for use in (array.sum, lease.get):
        try:
            use()
        except dsm.DSMError as error:
            raised.append(type(error).__name__)
    return raised


def listed(node):
    return [info.id.bytes for info in node.leases()]


def second_server_opens_of_first(node, identity):
    """Run two servers in one process, which open each other's leases."""
    stop = Server(node).stop
    try:
        return open_and_read(node, identity)
    finally:
        stop()


# ---- a lease becomes the cluster's -----------------------------------------------------------------


@pytest.mark.parametrize(
    ("server", "opener"),
    [(s, o) for s in (1, 2) for o in range(4) if s != o],  # a server has its own leases already
)
def test_a_worker_that_opens_a_lease_of_a_server_gets_its_contents(cluster, server, opener):
    identity = bytes([server, opener]) * 8
    cluster.workers[server].call(add, identity)
    contents, writable, remaining = cluster.workers[opener].call(open_and_read, identity)
    assert contents == CONTENTS and writable
    assert LONG_MS / 1000 - 30 < remaining <= LONG_MS / 1000 + 0.001
    assert not cluster.workers[server].call(has, identity)
    before = cluster.workers[server].call(asked)
    for worker in cluster.workers:  # including the former server
        assert worker.call(open_and_read, identity, READ)[:2] == (CONTENTS, False)
    assert cluster.workers[server].call(asked) == before, "the coordinator knows the lease"
    assert cluster.workers[server].call(open_write_read, identity, b"new")[0] == b"new"
    cluster.workers[3].call(release, identity)
    for worker in cluster.workers:
        with pytest.raises(dsm.LeaseExpiredError):
            worker.call(open_and_read, identity)
    assert cluster.workers[0].call(listed) == []


def test_a_lease_that_no_server_has_is_unknown(cluster):
    with pytest.raises(dsm.UnknownLeaseError):
        cluster.workers[0].call(open_and_read, b"nobody has this!")
    with pytest.raises(dsm.UnknownLeaseError):
        cluster.workers[1].call(open_and_read, b"nobody has this!")


def test_a_wrong_key_is_refused(cluster):
    identity = b"wrong key" + bytes(7)
    cluster.workers[2].call(add, identity)
    with pytest.raises(dsm.NotPermittedError):
        cluster.workers[0].call(open_and_read, identity, b"?" * 16)
    assert cluster.workers[2].call(has, identity)
    assert cluster.workers[0].call(open_and_read, identity, READ) == (
        CONTENTS,
        False,
        pytest.approx(300, abs=30),
    )
    cluster.workers[0].call(release, identity)


def test_a_lease_that_expired_at_its_server_is_expired(cluster):
    identity = b"run out" + bytes(9)
    cluster.workers[2].call(add, identity, b"x", 1)
    wait_until(lambda: _error(cluster.workers[0], identity) == "LeaseExpiredError")


def _error(worker, identity):
    try:
        worker.call(open_and_read, identity)
    except dsm.DSMError as error:
        return type(error).__name__
    return None


def test_two_workers_that_open_a_lease_together_share_it(cluster):
    identity = b"at once" + bytes(9)
    cluster.workers[2].call(add, identity)
    futures = [cluster.workers[rank].start(open_and_read, identity) for rank in (0, 1, 3)]
    assert [future.result()[0] for future in futures] == [CONTENTS] * 3
    assert cluster.workers[0].call(listed) == [identity]
    cluster.workers[0].call(release, identity)


def test_a_lease_can_be_opened_only_after_it_is_filled(cluster):
    identity = b"half filled" + bytes(5)
    cluster.workers[2].call(add, identity)
    cluster.workers[2].call(hold)
    first = cluster.workers[0].start(open_and_read, identity)
    wait_until(lambda: cluster.workers[2].call(is_filling))
    late = cluster.workers[1].start(open_and_read, identity)
    cluster.workers[2].call(go_on)
    assert first.result()[0] == late.result()[0] == CONTENTS
    cluster.workers[0].call(release, identity)


def test_a_server_that_fails_while_it_fills_keeps_its_lease(cluster):
    identity = b"fails" + bytes(11)
    cluster.workers[2].call(add, identity)
    cluster.workers[2].call(go_on, dsm.LimitError("the server has no room to copy"))
    with pytest.raises(dsm.LimitError, match="no room to copy"):
        cluster.workers[0].call(open_and_read, identity)
    assert cluster.workers[0].call(listed) == []
    cluster.workers[2].call(go_on, ZeroDivisionError("a bug"))
    with pytest.raises(dsm.InternalError, match="its lease server failed"):
        cluster.workers[0].call(open_and_read, identity)
    cluster.workers[2].call(go_on)
    assert cluster.workers[0].call(open_and_read, identity)[0] == CONTENTS
    cluster.workers[0].call(release, identity)


def test_a_lease_that_runs_out_while_it_is_filled_is_expired(cluster):
    identity = b"too slow" + bytes(8)
    cluster.workers[2].call(add, identity)
    cluster.workers[2].call(hold)
    opener = cluster.workers[0].start(open_and_read, identity)
    wait_until(lambda: cluster.workers[2].call(is_filling))
    cluster.workers[1].call(let_run_out, identity)
    wait_until(lambda: cluster.workers[1].call(listed) == [])
    cluster.workers[2].call(go_on)
    with pytest.raises(dsm.LeaseExpiredError):
        opener.result()
    with pytest.raises(dsm.LeaseExpiredError):
        cluster.workers[1].call(open_and_read, identity)


@pytest.mark.parametrize("step", ["map_region", "_found", "region_of"])
def test_a_lease_that_runs_out_before_it_is_filled_is_expired(cluster, step):
    identity = step.encode().ljust(16)
    cluster.workers[2].call(add, identity)
    cluster.workers[2].call(hold_before, step)
    opener = cluster.workers[0].start(open_and_read, identity)
    wait_until(lambda: cluster.workers[2].call(is_filling))
    cluster.workers[1].call(let_run_out, identity)
    with pytest.raises(dsm.LeaseExpiredError):
        opener.result()


def test_a_server_can_open_its_own_leases(cluster):
    """The mapping with which the server fills the lease is separate from that of its threads."""
    for number in range(20):
        identity = b"own" + bytes([number]) * 13
        cluster.workers[1].call(add, identity)
        assert cluster.workers[1].call(open_write_read, identity, b"own")[0] == b"own"
        assert cluster.workers[0].call(open_and_read, identity)[0][:4] == b"own\3"
        assert cluster.workers[1].call(release_and_use, identity) == ["LeaseExpiredError"] * 2


def test_a_server_that_opens_a_lease_while_it_fills_it_keeps_it(cluster):
    identity = b"while it fills" + bytes(2)
    cluster.workers[1].call(add, identity)
    cluster.workers[1].call(hold)
    other = cluster.workers[0].start(open_and_read, identity)
    wait_until(lambda: cluster.workers[1].call(is_filling))
    assert cluster.workers[1].call(open_while_filling, identity) == CONTENTS
    assert other.result()[0] == CONTENTS
    cluster.workers[1].call(release, identity)


def test_servers_of_one_process_open_each_others_leases(cluster):
    identity = b"one process" + bytes(5)
    cluster.workers[1].call(add, identity)
    assert cluster.workers[1].call(second_server_opens_of_first, identity)[0] == CONTENTS
    cluster.workers[1].call(release, identity)


# ---- deaths ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("who", ["worker", "manager"])
def test_the_death_of_a_server_that_fills_ends_the_wait(fresh, who):
    identity = b"dies" + bytes(12)
    fresh.workers[1].call(add, identity)
    fresh.workers[1].call(hold)
    opener = fresh.workers[0].start(open_and_read, identity)
    wait_until(lambda: fresh.workers[1].call(is_filling))
    process = (fresh.workers if who == "worker" else fresh.managers)[1].process
    process.kill()
    process.wait()
    with pytest.raises(dsm.UnknownLeaseError):
        opener.result()
    assert fresh.workers[0].call(listed) == []


@pytest.mark.usefixtures("short_timeouts")
def test_opening_a_lease_does_not_wait_forever_for_a_stopped_server(fresh):
    fresh.workers[1].process.send_signal(signal.SIGSTOP)
    wait_until(lambda: processes.process_state(fresh.workers[1].pid) == "T")
    with pytest.raises(dsm.PageTimeoutError, match="worker 0 of node 1 does not answer"):
        fresh.workers[0].call(open_and_read, b"i" * 16)
    fresh.workers[1].process.send_signal(signal.SIGCONT)
    wait_until(lambda: _error(fresh.workers[0], b"i" * 16) == "UnknownLeaseError")


def test_a_lease_that_moved_to_the_cluster_outlives_its_server(fresh):
    identity = b"outlives" + bytes(8)
    fresh.workers[1].call(add, identity)
    assert fresh.workers[0].call(open_and_read, identity)[0] == CONTENTS
    fresh.workers[1].kill()
    fresh.workers[1].process.wait()
    assert fresh.workers[0].call(open_and_read, identity)[0] == CONTENTS
