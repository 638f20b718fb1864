"""Jobs with vm.overcommit_memory=2.  That setting affects the whole machine, so `make cgroup2` runs these."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from dsm.system.processes import proc

pytestmark = pytest.mark.skipif("IN_TEST_MACHINE" not in os.environ, reason="`make cgroup2` runs this test")

WORKLOADS = Path(__file__).parents[1] / "large" / "workloads.py"
SETTINGS = Path("/proc/sys/vm")
SPARE_MIB = 1200


@pytest.fixture(autouse=True)
def _strict_overcommit():
    (SETTINGS / "overcommit_kbytes").write_text(
        str((proc.memory()["Committed_AS"] >> 10) + (SPARE_MIB << 10))
    )
    (SETTINGS / "overcommit_memory").write_text("2")
    yield
    (SETTINGS / "overcommit_memory").write_text("0")


def run(nodes, *words):
    command = [sys.executable, "-m", "dsm", "run", "-n", nodes, "--nodes", nodes, *words]
    return subprocess.run(list(map(str, command)), capture_output=True, text=True)


def test_nodes_evict_copies_to_stay_below_the_commit_limit():
    done = run(2, WORKLOADS, "scan", 512)
    assert done.returncode == 0, done.stderr


def test_an_array_above_the_commit_limit_raises_an_error():
    done = run(1, WORKLOADS, "scan", SPARE_MIB)
    assert done.returncode == 1
    assert "LimitError" in done.stderr and "--spill" in done.stderr


@pytest.mark.parametrize("consistency", ["sequential", "release"])
def test_a_sparse_array_may_exceed_the_commit_limit(consistency, tmp_path):
    (tmp_path / "job.py").write_text(f"""if True:
        import dsm
        node = dsm.attach()
        a = node.array("a", 4 << 30, "u1", consistency={consistency!r})
        a[node.rank] = 1
        node.barrier()
        assert a[:2].all()
        node.barrier()
    """)
    done = run(2, tmp_path / "job.py")
    assert done.returncode == 0, done.stderr
