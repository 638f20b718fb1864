"""The death of a worker or manager."""

from __future__ import annotations

import contextlib
import signal
import time

import pytest

import dsm
from dsm.testing import Cluster
from helpers import sequential_programs
from helpers.waiting import wait_until


def test_a_worker_in_a_fault_gets_node_lost_error_when_its_manager_is_killed():
    with Cluster(nodes=2) as cluster:
        waiting = [worker.start(sequential_programs.fault_forever) for worker in cluster.workers]
        cluster.managers[1].process.send_signal(signal.SIGKILL)
        with pytest.raises(dsm.NodeLostError):
            waiting[1].result(10)
        cluster.workers[0].kill()


def test_a_worker_without_page_faults_stops_when_its_manager_dies():
    """Other nodes may own its pages by now, so it would read stale values."""
    with Cluster(nodes=2) as cluster:
        spinning = cluster.workers[1].start(sequential_programs.spin_forever)
        wait_until(lambda: cluster.workers[0].call(sequential_programs.spins) > 0)
        killed = time.monotonic()
        cluster.managers[1].process.send_signal(signal.SIGKILL)
        with pytest.raises(dsm.NodeLostError):
            spinning.result(10)
        assert time.monotonic() - killed < 2


def test_pages_of_a_killed_node_are_lost_to_the_others():
    with Cluster(nodes=2) as cluster:
        first, second = cluster.workers
        second.call(_take_and_write)
        cluster.managers[1].process.send_signal(signal.SIGKILL)
        with pytest.raises(dsm.PageLostError, match="page"):
            first.call(_read)


def _read(node):
    return float(node.array("page", 10, "f8")[3])


def test_a_killed_worker_does_not_keep_its_lock_or_its_pages():
    with Cluster(nodes=2) as cluster:
        first, second = cluster.workers
        first.call(_take_and_write)
        first.kill()
        assert second.call(_take_and_read) == 7.0


def _take_and_write(node):
    node.lock("held").acquire()
    node.array("page", 10, "f8")[:] = 7.0


def _take_and_read(node):
    with contextlib.suppress(dsm.OwnerDiedError):
        node.lock("held").acquire()
    return float(node.array("page", 10, "f8")[3])


def test_a_worker_that_sends_a_malformed_request_is_still_served():
    with Cluster(nodes=2) as cluster:
        first, second = cluster.workers
        second.call(_take_and_write)
        assert first.call(_garbage_then_read) == 7.0


def _garbage_then_read(node):
    node._attachment.session._socket.send(b"\x01garbage")
    return _read(node)
