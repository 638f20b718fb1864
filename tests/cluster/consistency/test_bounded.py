"""Bounded staleness on real managers and workers over loopback TCP."""

from __future__ import annotations

import contextlib
import signal
import subprocess
import sys
import time

import numpy as np
import pytest

from dsm.testing import Cluster
from helpers import bounded_programs
from helpers.matrix import EVERYTHING
from helpers.processes import process_state
from helpers.waiting import wait_until

#: Values of `max_staleness` in seconds.
BOUND = 0.1
LONG = 60.0
SECOND = 1e9


@pytest.fixture
def two():
    with Cluster(nodes=2, workers=1) as cluster:
        yield cluster


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setenv("DSM_PAGE_TIMEOUT", "1")
    with Cluster(nodes=2, workers=1) as cluster:
        yield cluster


@contextlib.contextmanager
def load(processes):
    """Keep the processors busy with other processes."""
    code = "while True: pass"
    started = [subprocess.Popen([sys.executable, "-c", code]) for _ in range(processes)]
    try:
        yield
    finally:
        for process in started:
            process.kill()
            process.wait()


@contextlib.contextmanager
def stopped(*processes):
    """Stop processes for the duration of the block."""
    for process in processes:
        process.process.send_signal(signal.SIGSTOP)
    for process in processes:
        wait_until(lambda pid=process.pid: process_state(pid) == "T")
    try:
        yield
    finally:
        for process in processes:
            process.process.send_signal(signal.SIGCONT)


def check(cluster, stamped, looked, bound):
    """Check that no read was staler than the bound, except while the reading thread had no processor."""
    ages = bounded_programs.ages(stamped, looked)
    late = cluster.workers[1].call(bounded_programs.late)
    assert ages.max() <= bound * SECOND + late
    assert ages.max() > 0.3 * bound * SECOND, "every read was fresh, so the test shows nothing"


# ---- the bound ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "bound, threads, busy",
    [(BOUND, 1, 0), (0.02, 2, 0), (BOUND, 2, 4), *([(BOUND, 4, 0), (0.5, 2, 2)] if EVERYTHING else [])],
)
def test_no_read_is_staler_than_the_bound(two, bound, threads, busy):
    writer, reader = two.workers
    with load(busy):
        writing = writer.start(bounded_programs.write, bound, 2.5 + bound, 4, 0.0005)
        looked = reader.call(bounded_programs.read, bound, 2, 4, threads, 0.0002)
        check(two, writing.result(), looked, bound)


@pytest.mark.parametrize("what", ["the reader's manager", "the writer's node"])
def test_a_reader_waits_when_its_copy_expires_and_the_writer_is_stopped(two, what):
    writer, reader = two.workers
    writing = writer.start(bounded_programs.write, BOUND, 3, 4, 0.0005)
    looking = reader.start(bounded_programs.read, BOUND, 2.5, 4, 2, 0.0002)
    time.sleep(0.5)
    doomed = [two.managers[1]] if what == "the reader's manager" else [two.managers[0], writer]
    with stopped(*doomed):
        time.sleep(5 * BOUND)
    looked = looking.result()
    check(two, writing.result(), looked, BOUND)
    # After its copies had expired, the reader waited until the processes continued.
    assert np.diff(np.sort(looked[0])).max() > 3 * BOUND * SECOND


def test_a_read_within_the_bound_may_be_stale(two):
    writer, reader = two.workers
    writer.call(bounded_programs.put, LONG, 1)
    assert reader.call(bounded_programs.get, LONG) == 1
    writer.call(bounded_programs.put, LONG, 2)
    assert reader.call(bounded_programs.get, LONG) == 1
    assert writer.call(bounded_programs.get, LONG) == 2


def test_readers_do_not_delay_the_writer():
    with Cluster(nodes=3, workers=1) as cluster:
        writer, *readers = cluster.workers
        writer.call(bounded_programs.write, BOUND, 0.1)
        before = writer.call(bounded_programs.counters)
        writing = writer.start(bounded_programs.write, BOUND, 1.0, 4, 0.0005)
        looking = [reader.start(bounded_programs.read, BOUND, 1.0, 4, 1, 0.0005) for reader in readers]
        for each in looking:
            assert len(set(each.result()[1].tolist())) > 1, "the reader saw writes"
        writing.result()
        assert writer.call(bounded_programs.counters) == before


# ---- one writer node ---------------------------------------------------------------------------------------


def test_nodes_write_a_page_in_turn_and_no_write_is_lost():
    with Cluster(nodes=3, workers=2) as cluster:
        assert cluster.all(bounded_programs.own_words, BOUND, 150) == [[150] * 6] * 6


def test_a_read_pin_holds_the_page_and_not_a_copy(two):
    writer, reader = two.workers
    writer.call(bounded_programs.put, BOUND, 7)
    writing = writer.start(bounded_programs.write_when_pinned, BOUND, 8)
    *found, ended = reader.call(bounded_programs.pinned_look, BOUND, 5 * BOUND)
    assert found == [7, 7]
    assert writing.result() > ended


def test_prefetched_copies_are_read_without_a_fault(two):
    writer, reader = two.workers
    writer.call(bounded_programs.fill, LONG, 600)
    assert reader.call(bounded_programs.prefetched_faults, LONG, 600) == (0, 600 * 599 // 2)


# ---- dead and stopped processes
# -------------------------------------------------------------------------------------


def test_pages_are_lost_with_their_writer_and_copies_expire():
    with Cluster(nodes=3, workers=1) as cluster:
        _, writer, reader = cluster.workers
        writer.call(bounded_programs.put, 1.0, 5)
        assert reader.call(bounded_programs.get_or_error, 1.0)[0] == 5
        cluster.managers[1].process.kill()
        # The copy may be read until it expires.
        assert reader.call(bounded_programs.get_or_error, 1.0)[0] in (5, "PageLostError")
        wait_until(
            lambda: reader.call(bounded_programs.get_or_error, 1.0)[0] == "PageLostError",
            what="the copy expires",
        )


def test_the_death_of_a_reader_affects_no_other_node(two):
    writer, reader = two.workers
    writer.call(bounded_programs.put, BOUND, 1)
    assert reader.call(bounded_programs.get, BOUND) == 1
    two.managers[1].process.kill()
    reader.kill()
    for value in range(2, 20):
        writer.call(bounded_programs.put, BOUND, value)
    assert writer.call(bounded_programs.get, BOUND) == 19


def test_a_page_of_a_stopped_node_times_out_after_its_copy_has_expired(impatient):
    reader, writer = impatient.workers
    writer.call(bounded_programs.put, BOUND, 1)
    assert reader.call(bounded_programs.get, BOUND) == 1
    with stopped(impatient.managers[1]):
        time.sleep(2 * BOUND)
        found, took = reader.call(bounded_programs.get_or_error, BOUND)
        assert found == "PageTimeoutError"
        assert 0.9 < took < 3
    assert reader.call(bounded_programs.get_or_error, BOUND)[0] == 1


# ---- options -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "options, words",
    [
        ({"consistency": "bounded"}, ["max_staleness is missing", "0.005 to 3600"]),
        ({"consistency": "bounded", "max_staleness": 0.001}, ["max_staleness is 0.001", "0.005 to 3600"]),
        ({"consistency": "bounded", "max_staleness": 1e9}, ["1000000000.0", "0.005 to 3600"]),
        ({"consistency": "bounded", "max_staleness": float("nan")}, ["nan", "0.005 to 3600"]),
        ({"consistency": "bounded", "max_staleness": "2h"}, ["max_staleness is '2h'", "0.005 to 3600"]),
        ({"consistency": "bounded", "max_staleness": True}, ["max_staleness is True"]),
        ({"max_staleness": 1.0}, ["max_staleness=1.0", "'sequential'", "Omit max_staleness"]),
    ],
)
def test_invalid_bounds_are_refused(one, options, words):
    said = one.workers[0].call(bounded_programs.refused, options)
    assert all(word in said for word in words), said


@pytest.fixture(scope="module")
def one():
    with Cluster() as cluster:
        yield cluster
