"""Ctrl-C while a stopped worker keeps its node from making room."""

import contextlib
import signal
import threading
import time

import pytest

from dsm.errors import PageTimeoutError
from dsm.inspection import ask_status
from dsm.testing import Cluster
from helpers.waiting import wait_until

MIB = 1 << 20


def _touch(node, rows):
    node.a = node.array("a", (32, MIB), "u1")
    node.longest_s = 0
    try:
        for row in range(rows):
            start = time.monotonic()
            node.a[row, 0] = 1
            node.longest_s = max(node.longest_s, time.monotonic() - start)
        return node.a[:, 0].sum() if rows == 32 else None
    except KeyboardInterrupt as interrupt:
        return str(interrupt)


def _longest_access(node):
    return node.longest_s


def _start_thread(node):
    threading.Thread(target=threading.Event().wait, daemon=True).start()


def _set_handler(node):
    signal.signal(signal.SIGINT, lambda *_: None)


@pytest.fixture
def cluster(monkeypatch):
    monkeypatch.setenv("OPENBLAS_NUM_THREADS", "1")  # other threads would receive the signal
    with Cluster(nodes=1, workers=2, memory="16M") as cluster:
        cluster.workers[1].call(_touch, 14)
        cluster.workers[1].kill(signal.SIGSTOP)
        yield cluster
        cluster.workers[1].kill(signal.SIGCONT)


def _await_fault(cluster, seconds):
    def is_waiting():
        workers = ask_status(cluster.managers[0].socket).nodes[0].workers
        return any(wait.count and wait.since_s > seconds for worker in workers for wait in worker.waits)

    wait_until(is_waiting)


def _interrupt(cluster):
    call = cluster.workers[0].start(_touch, 32)
    _await_fault(cluster, 0.3)
    cluster.workers[0].kill(signal.SIGINT)
    return call


@pytest.mark.parametrize("has_thread", [False, True])
def test_ctrl_c_ends_the_wait_and_the_access_can_be_repeated(cluster, has_thread):
    if has_thread:
        cluster.workers[0].call(_start_thread)
    assert "was waiting for memory" in _interrupt(cluster).result()
    cluster.workers[1].kill(signal.SIGCONT)
    assert cluster.workers[0].call(_touch, 32) == 32


def test_ctrl_c_is_not_lost_if_the_access_succeeds(cluster):
    cluster.workers[0].call(_start_thread)
    call = _interrupt(cluster)
    cluster.workers[1].kill(signal.SIGCONT)
    assert isinstance(call.result(), str)


def test_the_access_does_not_fail_if_the_program_handles_the_signal(cluster):
    cluster.workers[0].call(_set_handler)
    call = _interrupt(cluster)
    # The fault ends after 2 s if the node finds other room, so polling could miss it.  The worker times it.
    with contextlib.suppress(PageTimeoutError):
        call.result(2)
    cluster.workers[1].kill(signal.SIGCONT)
    assert call.result() == 32
    assert cluster.workers[0].call(_longest_access) > 1.5  # Ctrl-C would have ended it after 1 s
