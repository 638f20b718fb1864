"""A short form of the chaos tests with replicas.  The workers check what they read."""

import re
import shutil
import subprocess
import sys

import pytest

from dsm.system.processes.interpreter import search_path
from survival.job import KILLS, SurvivalJob


@pytest.mark.parametrize("etcd", [False, True], ids=["embedded", "etcd"])
def test_a_job_loses_nothing_when_its_nodes_die_one_after_another(etcd):
    if etcd and not shutil.which("etcd"):
        pytest.skip("etcd is not installed")
    assert len(list(SurvivalJob(1, 4, KILLS, etcd).run())) >= 2


def test_recovery_does_not_wait_for_numpy_to_import_masked_arrays(monkeypatch):
    monkeypatch.setenv("PYTHONPROFILEIMPORTTIME", "1")
    monkeypatch.setenv("PYTHONPATH", search_path())
    program = "from survival.job import *; list(SurvivalJob(1, 3, KILLS, False).run())"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stderr[-2000:]
    imported = set(re.findall(r"\| +([\w.]+)$", done.stderr, re.MULTILINE))
    assert "dsm.manager.manager" in imported
    assert "numpy.ma" not in imported
