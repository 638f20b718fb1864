"""Pins of workers that die."""

from __future__ import annotations

import pytest

from dsm.testing import Cluster
from helpers.threads import interrupt_next_wait
from helpers.waiting import wait_until


def _hold(node):
    array = node.array("pinned", 8192, "i8")
    array[:] = 1
    node.pinned = node.pin(array, write=True)
    node.pinned.__enter__()


def _let_go(node):
    node.pinned.__exit__(None, None, None)


def _pin(node):
    with node.pin(node.array("pinned", 8192, "i8"), write=True):
        return True


def _pin_interrupted(node):
    array = node.array("pinned", 8192, "i8")
    interrupter = interrupt_next_wait()
    with pytest.raises(KeyboardInterrupt), node.pin(array, write=True):
        pass
    interrupter.join()


def test_a_worker_killed_while_it_waits_for_a_pin_leaves_its_node_alive():
    with Cluster(nodes=2, workers=2) as cluster:
        holder, _, killed, other = cluster.workers
        holder.call(_hold)
        waiting = killed.start(_pin)
        other.call(_pin_interrupted, timeout=10)
        killed.kill()
        wait_until(lambda: killed.process.poll() is not None)
        del waiting
        holder.call(_let_go)
        assert other.call(_pin, timeout=10)
        other.kill()
        assert holder.call(_pin, timeout=10)
        assert [manager.process.poll() for manager in cluster.managers] == [None, None]


def test_a_pin_ends_with_its_worker():
    with Cluster(nodes=2) as cluster:
        holder, other = cluster.workers
        holder.call(_hold)
        waiting = other.start(_pin)
        holder.kill()
        assert waiting.result(10)
