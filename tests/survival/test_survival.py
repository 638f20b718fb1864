"""A short form of the chaos tests with replicas.  The workers check what they read."""

import shutil

import pytest

from survival.job import KILLS, SurvivalJob


@pytest.mark.parametrize("etcd", [False, True], ids=["embedded", "etcd"])
def test_a_job_loses_nothing_when_its_nodes_die_one_after_another(etcd):
    if etcd and not shutil.which("etcd"):
        pytest.skip("etcd is not installed")
    assert len(list(SurvivalJob(1, 4, KILLS, etcd).run())) >= 2
