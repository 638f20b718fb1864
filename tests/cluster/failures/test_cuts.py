"""Hosts that cannot reach each other: for a moment, for longer than the page timeout, and forever."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time

import pytest

import dsm
from dsm.base.limits import OS_PAGE_BYTES, PAGE_TIMEOUT_S, PEER_SILENCE_S
from dsm.testing import Cluster, Network
from dsm.testing.network import why_not
from helpers import processes, timeouts
from helpers.companies import wait_protected
from helpers.waiting import wait_until

pytestmark = pytest.mark.skipif(bool(why_not()), reason=why_not())

DEADLINE_S = 1.0
#: Creates a network and kills itself.
KILLED = """
import os, signal
from dsm.testing import Network
print(*Network(1).hosts, flush=True)
os.kill(os.getpid(), signal.SIGKILL)
"""
PAGE = OS_PAGE_BYTES // 8  # words
#: Enough that every node is the home of some.
LOCKS = 12


@pytest.fixture
def network():
    with Network(3) as network:
        yield network
    assert network.remains() == []


@pytest.fixture
def cluster(network, monkeypatch):
    monkeypatch.setenv("DSM_PAGE_TIMEOUT", str(DEADLINE_S))
    with Cluster(nodes=3, network=network) as cluster:
        yield cluster


def test_the_next_network_removes_that_of_a_killed_process():
    with subprocess.Popen([sys.executable, "-c", KILLED], stdout=subprocess.PIPE, text=True) as killed:
        (host,) = killed.stdout.read().split()
        # The process stays a zombie, so that no other test removes its network.
        os.waitid(os.P_PID, killed.pid, os.WEXITED | os.WNOWAIT)
        assert os.path.exists(f"/run/netns/{host}")
    with Network(1) as network:
        assert not os.path.exists(f"/run/netns/{host}")
        assert len(network.remains()) == 2
    assert network.remains() == []


def write(node, name, value):
    node.array(name, PAGE, "i8", home=0)[:] = value


def read(node, name):
    return int(node.array(name, PAGE, "i8", home=0)[7])


def insist(node, name):
    """Read until the page arrives; return how often it timed out, and the value."""
    array = node.array(name, PAGE, "i8", home=0)
    failed = 0
    while True:
        try:
            value = int(array[7])
            node.check()
            return failed, value
        except dsm.PageTimeoutError:
            failed += 1


def test_a_cut_that_heals_before_the_deadline_is_only_a_delay(network):
    with Cluster(nodes=3, network=network) as cluster:
        first, second, third = cluster.workers
        second.call(write, "x", 1)
        network.cut(0, 1)
        reading = first.start(insist, "x")
        wait_until(lambda: processes.waits_in_futex(first.pid))
        network.heal()
        assert reading.result() == (0, 1)
        first.call(write, "x", 2)
        assert third.call(read, "x") == second.call(read, "x") == 2


def test_after_a_longer_cut_the_same_access_works(cluster, network):
    first, second, third = cluster.workers
    second.call(write, "x", 1)
    first.call(write, "y", 2)
    network.cut(0, 1)
    reading = first.start(insist, "x")
    # The other nodes still reach each other.
    assert third.call(read, "y") == 2
    with pytest.raises(dsm.PageTimeoutError):  # of the test's own wait
        reading.result(1.5 * DEADLINE_S)
    network.heal()
    failed, value = reading.result()
    assert failed >= 1
    assert value == 1
    assert [worker.call(live) for worker in cluster.workers] == [(0, 1, 2)] * 3


@pytest.mark.usefixtures("short_timeouts")
def test_a_page_of_a_host_that_stays_cut_off_is_lost_before_the_deadline(network):
    """A host that is silent for `PEER_SILENCE_S` counts as dead, which is sooner than a page times out."""
    with Cluster(nodes=3, network=network) as cluster:
        reader, writer, other = cluster.workers
        writer.call(write, "x", 1)
        network.cut(0, 1)
        started = time.monotonic()
        with pytest.raises(dsm.PageLostError):
            reader.call(read, "x", timeout=2 * PEER_SILENCE_S)
        assert time.monotonic() - started < PAGE_TIMEOUT_S
        assert other.call(live) == (0, 2)
        with pytest.raises(dsm.NodeLostError):  # this node has lost the coordinator
            writer.call(write, "x", 2, timeout=PEER_SILENCE_S)


def live(node):
    return node.nodes


def hold_and_write(node):
    for number in range(LOCKS):
        node.lock(f"held {number}").acquire()
    write(node, "owned", 1)
    return read(node, "shared")


def write_on(node):
    """Write a page that this node owns, and one of which it has a copy, until the node is lost."""
    owned, shared = (node.array(name, PAGE, "i8", home=0) for name in ("owned", "shared"))
    for array in (owned, shared):
        for value in range(100, 10_000_000):
            try:
                array[7] = value
                node.check()
            except dsm.PageTimeoutError:
                continue
            except dsm.NodeLostError:
                break
    node.check()


def take_all(node):
    """Acquire every lock; return the result of each."""
    said = set()
    for number in range(LOCKS):
        try:
            node.lock(f"held {number}").acquire()
            said.add("free")
        except (dsm.OwnerDiedError, dsm.PageLostError) as error:
            said.add(type(error).__name__)
    return said


@pytest.mark.usefixtures("short_timeouts")
def test_a_node_that_was_declared_dead_can_no_longer_write_or_lock(cluster, network):
    first, second, third = cluster.workers
    first.call(write, "shared", 5)
    assert second.call(hold_and_write) == 5
    cut = time.monotonic()
    network.cut(0, 1)
    cluster.managers[1].process.send_signal(signal.SIGSTOP)
    wait_until(lambda: first.call(live) == (0, 2), 2 * PEER_SILENCE_S, "node 1 is declared dead")
    assert time.monotonic() - cut > timeouts.PEER_SILENCE_S / 2
    assert third.call(live) == (0, 2)
    # Node 1 itself was the home of some of the locks.
    assert third.call(take_all) == {"OwnerDiedError", "PageLostError"}
    writing = second.start(write_on)
    network.heal()
    cluster.managers[1].process.send_signal(signal.SIGCONT)
    with pytest.raises(dsm.NodeLostError):
        writing.result(20)
    cluster.managers[1].process.wait(10)
    for worker in (first, third):
        assert worker.call(read, "shared") == 5
        with pytest.raises(dsm.PageLostError):
            worker.call(read, "owned")
    first.call(write, "shared", 6)
    assert third.call(read, "shared") == 6


def members(node):
    node.atomic("count").fetch_add(1)
    return list(node._attachment.nodes())


@pytest.mark.parametrize("ends", [(0, 1), (1, 2)])
def test_an_outage_shorter_than_the_failure_timeout_costs_no_node(network, monkeypatch, ends):
    """After 2 s without packets, TCP's next retransmission comes more than 3 s after the first loss."""
    monkeypatch.setenv("DSM_FAILURE_TIMEOUT", "2.6")
    with Cluster(nodes=3, replicas=1, network=network) as cluster:
        wait_protected(cluster)
        cluster.all(members)
        network.cut(*ends)
        time.sleep(2)
        network.heal()
        time.sleep(2)  # nothing shows that a node is not about to be dropped
        assert cluster.all(members) == [[0, 1, 2]] * 3
