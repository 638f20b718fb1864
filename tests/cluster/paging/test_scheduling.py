"""A manager raises its priority while its workers compute."""

import os
import time

import pytest

from dsm.testing import Cluster
from helpers.waiting import wait_until


def _steps(node, count, seconds):
    for _ in range(count):
        end = time.perf_counter() + seconds
        while time.perf_counter() < end:
            pass
        node.barrier()


def _nice(manager):
    return os.getpriority(os.PRIO_PROCESS, manager.pid)


def test_a_manager_is_preferred_to_computing_workers_unless_the_user_has_set_its_priority():
    with Cluster(nodes=2) as cluster:
        first, second = cluster.managers
        try:
            os.setpriority(os.PRIO_PROCESS, second.pid, -1)
        except PermissionError:
            pytest.skip("needs the right to lower a nice value")
        wait_until(lambda: cluster.all(_steps, 10, 0.002) and _nice(first) < -1)
        assert _nice(second) == -1
