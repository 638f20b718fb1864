"""Jobs in a real cgroup that is too small for them.  `make large` runs all combinations, at full size."""

import itertools
import os
import sys
from pathlib import Path

import pytest

from dsm.errors import UsageError
from dsm.inspection import ask_status
from dsm.system.capacity import Capacity
from dsm.system.files.spill import check_directory
from dsm.testing.cluster import ManagerProcess
from helpers.cgroups import MemoryCgroup
from helpers.matrix import IS_LARGE
from helpers.waiting import wait_until

MIB = 1 << 20
LIMIT_MIB, TIMEOUT_S = (128, 600) if IS_LARGE else (16, 100)
#: Room for the interpreters of a manager and its worker, and for that of the launcher.
NODE_MIB, LAUNCHER_MIB = 64, 16
WORKLOADS = Path(__file__).with_name("workloads.py")
CONSISTENCIES = ["sequential", "release"] if IS_LARGE else ["sequential"]
CASES = [("sort", 1, "sequential"), ("update", 2, "release")]
if IS_LARGE:
    CASES = list(itertools.product(["scan", "update", "sort"], [1, 2], CONSISTENCIES))
full_only = pytest.mark.skipif(not IS_LARGE, reason="`make large` runs this test")


@pytest.fixture(autouse=True)
def _default_settings(monkeypatch):
    monkeypatch.delenv("DSM_MEMORY", raising=False)
    monkeypatch.delenv("DSM_SPILL", raising=False)


@pytest.fixture
def disk(tmp_path):
    try:
        check_directory(str(tmp_path))
    except UsageError as error:
        pytest.skip(f"set TMPDIR to a directory on a disk: {error}")
    yield tmp_path
    assert list(tmp_path.iterdir()) == []


def run(cgroup_mib, nodes, consistency, *words):
    launcher = [sys.executable, "-m", "dsm", "run", "-n", nodes, "--nodes", nodes, "--timeout", TIMEOUT_S]
    with MemoryCgroup(cgroup_mib * MIB) as cgroup:
        done = cgroup.run(["env", f"DSM_CONSISTENCY={consistency}", *launcher, *words])
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(("workload", "nodes", "consistency"), CASES)
def test_an_array_of_four_times_the_limit_of_all_nodes(workload, nodes, consistency, disk):
    words = ["--memory", f"{LIMIT_MIB}M", "--spill", disk, WORKLOADS, workload, 4 * nodes * LIMIT_MIB]
    run(nodes * (LIMIT_MIB + NODE_MIB) + LAUNCHER_MIB, nodes, consistency, *words)


@pytest.mark.parametrize("consistency", CONSISTENCIES)
@pytest.mark.parametrize("workload", ["scan", "update", "sort"] if IS_LARGE else ["scan"])
def test_two_nodes_need_no_options_for_an_array_that_fits_only_once(workload, consistency):
    cgroup_mib, array_mib = (1525, 1024) if IS_LARGE else (330, 128)
    run(cgroup_mib, 2, consistency, WORKLOADS, workload, array_mib)


@full_only
def test_the_default_limit_admits_an_array_of_four_fifths_of_the_cgroup():
    run(1024, 1, "sequential", WORKLOADS, "scan", 820)


def test_a_private_node_raises_an_error_for_an_array_that_cannot_fit():
    with MemoryCgroup(128 * MIB) as cgroup:
        done = cgroup.run(["env", "DSM_PRIVATE=1", sys.executable, WORKLOADS, "scan", 256])
    assert done.returncode == 1
    assert "LimitError" in done.stderr and "--spill" in done.stderr


@full_only
def test_nodes_in_separate_cgroups_do_not_divide_their_memory():
    secret, listen = os.urandom(16).hex(), ["--listen", "127.0.0.1:0"]
    share, managers = Capacity(512 * MIB).share, []
    with MemoryCgroup(512 * MIB) as one, MemoryCgroup(512 * MIB) as other:
        try:
            for cgroup in (one, other, other):
                join = ["--join", managers[0].listen] if managers else []
                managers.append(ManagerProcess(secret, listen + join, None, cgroup.prefix))
            expected = [share(1, 1), share(2, 1), share(2, 1)]
            wait_until(lambda: [it.memory.limit for it in ask_status(managers[0].socket).nodes] == expected)
        finally:
            for manager in reversed(managers):
                manager.end()
