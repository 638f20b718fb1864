"""dsm on an imitation of Linux 4.18.  `make old-kernel` runs many more tests that way."""

import errno
import os
import select
import signal
import subprocess
import sys
from unittest.mock import Mock

import pytest

from dsm.system.processes import proc
from dsm.system.processes.pidfd import open_pidfd
from helpers import old_kernel
from helpers.waiting import wait_until

JOB = """
import os, signal, dsm
node = dsm.attach()
array = node.array("a", 5_000_000)
array[node.rank :: node.size] = 1
node.barrier()
print(array.sum())
node.barrier()
if node.size == 1:
    os.kill(node._attachment.attached.manager_pid, signal.SIGKILL)
    try:
        while array.item(0) == 1:
            pass
    except dsm.NodeLostError:
        print("lost")
"""
#: The first thread exits immediately, and the second at the end of the input.
TWO_THREADS = """
import ctypes, os, threading
threading.Thread(target=lambda: os._exit(len(os.read(0, 1)))).start()
print(os.getpid(), flush=True)
ctypes.CDLL(None).pthread_exit(None)
"""


def run_job(directory, *command):
    (program := directory / "job.py").write_text(JOB)
    words = [sys.executable, "-P", old_kernel.__file__, *command, program]
    done = subprocess.run(words, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_a_job_runs(tmp_path):
    output = run_job(tmp_path, sys.executable, "-m", "dsm", "run", "-n", "2", "--nodes", "2")
    assert output.count("5000000.0") == 2


def test_a_worker_in_an_old_container_notices_the_death_of_its_manager(tmp_path):
    assert run_job(tmp_path, "--eperm", "env", "DSM_PRIVATE=1", sys.executable) == "5000000.0\nlost\n"


@pytest.fixture
def watch(monkeypatch):
    monkeypatch.setattr(os, "pidfd_open", Mock(side_effect=OSError(errno.ENOSYS, "")))
    return lambda pid: os.fdopen(open_pidfd(pid))


def is_readable(file, timeout_s):
    poll = select.poll()
    poll.register(file, select.POLLIN)
    return bool(poll.poll(timeout_s * 1000))


def test_a_watched_child_keeps_its_status(watch):
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child, watch(child.pid) as exited:
        assert not is_readable(exited, 0)
        child.kill()
        assert is_readable(exited, 30)
    assert child.returncode == -signal.SIGKILL
    for pid in (child.pid, 0):
        with pytest.raises(ProcessLookupError):
            watch(pid)


def test_another_process_exits_with_its_last_thread_even_if_it_is_not_reaped(watch):
    command = ["sh", "-c", '"$@"; true', "sh", sys.executable, "-c", TWO_THREADS]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as shell:
        pid = int(shell.stdout.readline())
        wait_until(lambda: proc.process_state(pid).letter == "Z")
        shell.send_signal(signal.SIGSTOP)
        try:
            with watch(pid) as exited:
                assert not is_readable(exited, 0.1)
                shell.stdin.close()
                assert is_readable(exited, 30)
        finally:
            shell.send_signal(signal.SIGCONT)


def test_closing_the_descriptor_ends_the_watch(watch):
    threads, descriptors = set(os.listdir("/proc/self/task")), proc.descriptors("self")
    watch(os.getppid()).close()
    wait_until(lambda: set(os.listdir("/proc/self/task")) <= threads)
    assert proc.descriptors("self") <= descriptors
