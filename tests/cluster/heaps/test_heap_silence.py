"""Statistics and checks of a heap while a node does not answer: they name the node and include the others."""

from __future__ import annotations

import os
import signal

import pytest

from dsm.services.worker.heaps import debug as heap_debug
from dsm.system.processes.proc import process_state
from dsm.testing import Cluster
from helpers import heap_programs as programs
from helpers.waiting import wait_until, wait_value


def _if_whole(figures):
    return None if figures.silent else figures


def test_a_stopped_node_is_named():
    with Cluster(nodes=2) as cluster:
        first, second = cluster.workers
        refs = first.call(programs.allocate, "stopped", [100], 1, {"manager": "pooled"})
        second.call(programs.allocate, "stopped", [100])
        cluster.managers[1].process.send_signal(signal.SIGSTOP)
        figures = first.call(programs.figures, "stopped")
        assert (figures.silent, figures.in_use) == ((1,), 1)
        name, said = first.call(programs.check, "stopped")
        assert name == "PageTimeoutError" and "on node 1, which did not answer" in said
        first.call(programs.free, refs)
        cluster.managers[1].process.send_signal(signal.SIGCONT)
        whole = wait_value(lambda: _if_whole(first.call(programs.figures, "stopped")))
        assert whole.in_use == 1
        wait_until(lambda: first.call(programs.check, "stopped") is None)


@pytest.mark.parametrize("damaged", [False, True])
def test_guards_are_checked_on_the_nodes_that_answer(damaged):
    with Cluster(nodes=2) as cluster:
        first, second = cluster.workers
        for worker in (first, second):
            worker.call(programs.allocate, "half", [100], 1, {"debug": True})
        if damaged:
            first.call(_overrun, "half")
        cluster.managers[1].process.send_signal(signal.SIGSTOP)
        name, _ = first.call(programs.check, "half")
        assert name == ("HeapCorruptionError" if damaged else "PageTimeoutError")
        cluster.managers[1].process.send_signal(signal.SIGCONT)


def _overrun(node, name):
    block = node.heap(name).alloc(100)
    region, offset = block._region()
    region.buffer[offset + 100] = 1


def _check_while_it_stops(node, name, pid):
    """Stop a node after it has checked its pool, but before it lists its blocks."""
    with pytest.MonkeyPatch.context() as patched:
        check = heap_debug.check

        def stop_first(*arguments):
            os.kill(pid, signal.SIGSTOP)
            wait_until(lambda: process_state(pid)[0] == "T")
            return check(*arguments)

        patched.setattr(heap_debug, "check", stop_first)
        return programs.check(node, name)


def test_a_node_that_stops_after_its_pool_was_verified_is_named():
    with Cluster(nodes=2) as cluster:
        first = cluster.workers[0]
        for worker in cluster.workers:
            worker.call(programs.allocate, "stops", [100], 1, {"debug": True})
        process = cluster.managers[1].process
        kind, said = first.call(_check_while_it_stops, "stops", process.pid)
        process.send_signal(signal.SIGCONT)
        assert kind == "PageTimeoutError" and "on node 1, which did not answer" in said
