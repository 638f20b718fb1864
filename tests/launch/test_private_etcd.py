"""`--metadata` on the command line, and the life of a private etcd."""

import contextlib
import sys
import tempfile
from pathlib import Path

import pytest

from dsm.base.parsers import etcd_endpoints
from dsm.errors import NodeLostError, UsageError
from dsm.system.etcd.server import PrivateEtcd
from dsm.testing import Cluster
from helpers.commands import CommandProcess
from helpers.etcd import needs_etcd, stored
from helpers.processes import processes_marked
from helpers.waiting import wait_until

PROGRAM = """
import os, time, dsm
dsm.attach().array("a", 1, "i8")
print("ready")
while not os.path.exists("end"):
    time.sleep(0.02)
"""


@needs_etcd
@pytest.mark.parametrize("killed", [False, True])
def test_a_private_etcd_is_closed_to_other_users_and_ends_with_the_job(tmp_path, killed):
    (tmp_path / "program.py").write_text(PROGRAM)
    command = [sys.executable, "-m", "dsm", "run", "--metadata", "etcd", "program.py"]
    with tempfile.TemporaryDirectory() as scratch:
        job = CommandProcess(command, tmp_path, {"TMPDIR": scratch})
        try:
            job.wait_stdout("ready")
            (directory,) = Path(scratch).iterdir()
            assert directory.stat().st_mode & 0o777 == 0o700
            assert any("/regions/" in key for key in stored(f"etcd://{directory}/client:0"))
            if not killed:
                (tmp_path / "end").touch()
                assert (job.status(), job.stderr, directory.exists()) == (0, "", False)
        finally:
            job.stop()
        wait_until(lambda: not directory.exists() and not processes_marked("TMPDIR", scratch), 60)


@needs_etcd
def test_a_private_etcd_outlives_its_starter_while_a_node_uses_it():
    with Cluster(1, 0, metadata="etcd") as cluster:
        cluster.etcd.close()
        assert cluster.add_node().node == 1


@needs_etcd
def test_a_private_etcd_starts_although_python_prints_a_warning_first(monkeypatch):
    monkeypatch.setenv("PYTHONWARNINGS", "misspelt")
    with contextlib.closing(PrivateEtcd()) as etcd:
        assert not stored(etcd.url)


def test_a_missing_or_broken_etcd_is_explained(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(UsageError, match="apt-get install etcd-server"):
        PrivateEtcd()
    (tmp_path / "etcd").write_text("#!/bin/sh\necho disk full")
    (tmp_path / "etcd").chmod(0o700)
    with pytest.raises(NodeLostError, match="disk full"):
        PrivateEtcd()


def test_a_url_lists_endpoints():
    assert etcd_endpoints("etcd://a,b:1,etcd://[::1]:2") == [("a", 2379), ("b", 1), ("::1", 2)]


@pytest.mark.parametrize("url", ["a:1", "http://a", "etcd://", "etcd://a:0", "etcd://a,", "etcd://u:pw@a"])
def test_a_malformed_url_is_refused_without_showing_a_password(url):
    with pytest.raises(UsageError, match="DSM_METADATA") as caught:
        etcd_endpoints(url)
    assert "pw" not in str(caught.value)
