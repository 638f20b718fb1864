"""Faults and system calls on an imitation of gVisor, which does not report whether a fault was a write."""

import errno
import os
import platform
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from dsm.system.files import spill
from dsm.system.processes.interpreter import search_path
from helpers.matrix import EVERYTHING

pytestmark = pytest.mark.skipif(platform.machine() != "x86_64", reason="sandbox.c is for x86-64")

JOB = """
import ctypes, os, dsm
from helpers.old_kernel import refuse_seccomp_flags
refuse_seccomp_flags()
node = dsm.attach()
array = node.array("a", 8192, "u1", fill=7, writer=0)
if node.rank == 1:
    print("copied", os.write(os.memfd_create("copy"), array))
    try:
        ctypes.memset(array.ctypes.data, 1, 1)
    except dsm.NotPermittedError:
        print("refused")
node.barrier()
assert array[0] == 7
"""
#: It runs long enough for the managers' periodic check of their links.
REPLICATED_JOB = """
import os, tempfile, time
from dsm.system.processes import proc
from dsm.testing import Cluster
from survival.program import open_journal, work
with tempfile.NamedTemporaryFile() as file, Cluster(2, replicas=1) as cluster:
    assert not proc.in_other_network(cluster.managers[0].pid)
    open_journal(file.name, 2, "w+")
    print(cluster.all(work, file.name, time.monotonic() + 6))
"""


@pytest.fixture
def sandbox(tmp_path, monkeypatch):
    def enter(trap=0):
        source, library = Path(__file__).with_name("sandbox.c"), tmp_path / "sandbox.so"
        subprocess.run(
            ["gcc", "-shared", "-fPIC", f"-DTRAP={trap}", source, "-ldl", "-o", library], check=True
        )
        monkeypatch.setenv("LD_PRELOAD", str(library))

    return enter


def dsm_command(*words):
    return subprocess.run([sys.executable, "-m", "dsm", *words], capture_output=True, text=True, timeout=60)


def test_a_write_faults_twice_and_a_jump_into_a_region_crashes(run, sandbox):
    sandbox()
    script = """
        node = Node(); r = node.region(pages=4)
        with running(node) as manager:
            r.bytes[PAGE] = 8
            assert [event[2] for event in manager.log()] == [_native.OP_FAULT_READ, _native.OP_FAULT_WRITE]
            print(r.frames[PAGE], flush=True)
            ctypes.CFUNCTYPE(None)(r.bytes.ctypes.data)()
    """
    assert run(script, status=-signal.SIGSEGV).stdout == "8\n"


def test_system_calls_fetch_pages_and_forbidden_writes_are_refused(sandbox, tmp_path, monkeypatch):
    sandbox()
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[1]), prepend=":")
    (program := tmp_path / "job.py").write_text(JOB)
    done = dsm_command("run", "-n", "2", program)
    assert done.returncode == 0, done.stderr
    assert "copied 8192" in done.stdout and "refused" in done.stdout


@pytest.mark.parametrize(("trap", "status", "text"), [(0, 0, "faults twice"), (14, 1, "would loop forever")])
def test_the_doctor_checks_how_writes_are_reported(sandbox, trap, status, text):
    sandbox(trap)
    done = dsm_command("doctor")
    assert (done.returncode, text in done.stdout) == (status, True), done.stdout


def test_a_range_that_cannot_be_freed_is_cleared(monkeypatch):
    monkeypatch.setattr(spill, "_fallocate", Mock(side_effect=OSError(errno.EOPNOTSUPP, "")))
    with open(os.memfd_create("frames"), "rb") as file:
        os.pwrite(file.fileno(), b"x" * 100_002, 0)
        spill.punch(file.fileno(), 1, 100_001)
        assert file.read() == b"x" + bytes(100_000) + b"x"


@pytest.mark.skipif(
    not EVERYTHING or not shutil.which("runsc") or os.geteuid() != 0,
    reason="needs `make matrix`, runsc and root",
)
def test_a_job_with_replicas_runs_under_the_real_gvisor(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", search_path())
    monkeypatch.delenv("DSM_FAILURE_TIMEOUT")
    runsc = ["runsc", "--root", tmp_path, "--network=none", "--ignore-cgroups", "do"]
    done = subprocess.run(
        [*runsc, sys.executable, "-c", REPLICATED_JOB], capture_output=True, text=True, timeout=100
    )
    assert done.stdout == "[[0, 1], [0, 1]]\n", done.stderr
