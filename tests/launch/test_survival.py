"""`dsm run` with real managers, while parts of the job are stopped or killed."""

import contextlib
import os
import re
import signal
import sys
import time

import pytest

from dsm.system.processes.children import become_subreaper
from helpers import processes
from helpers.commands import CommandProcess
from helpers.waiting import wait_until

DEADLINE_S = 1.0

#: Two pages move between the nodes until a file appears.  Then the sum of all turns must be right.
EXCHANGE = """
import os, dsm
node = dsm.attach()
cells = node.array("cells", (2, 512), "i8", home="cyclic")
lock = node.lock("cells")
turns = 0
print("here", flush=True)
while not os.path.exists("enough"):
    with lock:
        cells[0, 0] += 1
        cells[1, 0] += 1
    turns += 1
total = node.atomic("turns")
total.fetch_add(turns)
node.barrier()
assert cells[0, 0] == cells[1, 0] == total.load()
print("counted", flush=True)
"""


@pytest.fixture
def run(tmp_path):
    started = []

    def start(*arguments, program, page_timeout_s=None, **options):
        (tmp_path / "program.py").write_text(program)
        words = [sys.executable, "-m", "dsm", "run", *map(str, arguments), "program.py"]
        environment = {} if page_timeout_s is None else {"DSM_PAGE_TIMEOUT": str(page_timeout_s)}
        started.append(CommandProcess(words, tmp_path, environment, **options))
        return started[-1]

    yield start
    for launched in started:
        launched.stop()


def _pass_the_deadline():
    """Wait for longer than a page may take."""
    time.sleep(1.5 * DEADLINE_S)


def _ends_well(job, directory, ranks):
    (directory / "enough").touch()
    assert job.status() == 0, job.stderr
    assert job.stdout.count("counted") == ranks
    assert job.stderr == ""


def test_a_job_continues_after_a_long_ctrl_z(run, tmp_path):
    job = run("-n", 4, "--nodes", 2, program=EXCHANGE, page_timeout_s=DEADLINE_S, process_group=0)
    job.wait_stdout("here", 4)
    family = processes.started_processes()
    job.process.send_signal(signal.SIGTSTP)
    wait_until(lambda: all(processes.process_state(pid) == "T" for pid in family), what="all are stopped")
    _pass_the_deadline()
    job.process.send_signal(signal.SIGCONT)
    _ends_well(job, tmp_path, 4)


def test_a_job_continues_while_its_launcher_is_stopped(run, tmp_path):
    job = run("-n", 4, "--nodes", 2, program=EXCHANGE, page_timeout_s=DEADLINE_S)
    job.wait_stdout("here", 4)
    job.process.send_signal(signal.SIGSTOP)
    wait_until(lambda: processes.process_state(job.pid) == "T")
    _pass_the_deadline()
    assert len(processes.started_processes()) == 7
    job.process.send_signal(signal.SIGCONT)
    _ends_well(job, tmp_path, 4)


def _is_worker(pid):
    return "program.py" in processes.describe(pid) and " run " not in processes.describe(pid)


def _stop(pids):
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
        wait_until(lambda pid=pid: processes.process_state(pid) == "T")


@pytest.fixture
def adopting():
    """Make this process adopt orphans, as a supervisor in the session of the launcher does.

    Then the kernel considers no process group orphaned, and when a launcher dies, it does not send SIGHUP and
    SIGCONT to the processes that are stopped.
    """
    adopted = set()
    become_subreaper(True)
    yield adopted.update
    become_subreaper(False)
    for pid in adopted:
        with contextlib.suppress(ChildProcessError):
            if os.waitpid(pid, os.WNOHANG) == (0, 0):
                os.kill(pid, signal.SIGKILL)  # it should be gone
                os.waitpid(pid, 0)


def _kill_launcher(job, adopt):
    adopt(set(processes.started_processes()) - {job.pid})
    job.process.kill()
    job.status()
    wait_until(lambda: not processes.started_processes(), what="all processes are gone")


@pytest.mark.parametrize("what", ["worker", "manager", "everything"])
def test_stopped_processes_end_with_their_launcher(run, what, adopting):
    job = run("-n", 4, "--nodes", 2, program=EXCHANGE)
    job.wait_stdout("here", 4)
    _stop(
        {
            "worker": [pid for pid in processes.started_processes() if _is_worker(pid)][:1],
            "manager": processes.started_managers()[:1],
            "everything": [pid for pid in processes.started_processes() if pid != job.pid],
        }[what]
    )
    _kill_launcher(job, adopting)


#: Workers with children of their own, which nothing ties to anybody.
PARENTS = """
import subprocess, time, dsm
node = dsm.attach()
subprocess.Popen(["sleep", "1000"])
print("here", flush=True)
time.sleep(1000)
"""


def test_stopped_managers_end_the_children_of_workers(run, adopting):
    job = run("-n", 2, program=PARENTS)
    job.wait_stdout("here", 2)
    _stop(pid for pid in processes.started_processes() if pid != job.pid)
    _kill_launcher(job, adopting)


GO_ON = """
import os, sys, time, dsm
node = dsm.attach()
own = node.array("own", (2, 512), "i8", home="block")
other = node.array("other", (2, 512), "i8", home=1)
if node.node_id == 1:
    other[:] = 1
if node.rank == 0:
    own[0] = 5
node.barrier()
print("here", flush=True)
while 1 in node.nodes:
    time.sleep(0.01)
lost = False
try:
    other[1].sum()
except dsm.PageLostError as error:
    lost = "node 1" in str(error) and "'other'" in str(error)
with node.lock("of those who live"):
    fresh = node.array("made later", 512, "i8")
    fresh[0] += 1
print("went on", lost, flush=True)
"""


def test_continue_keeps_the_remaining_pages_usable(run):
    job = run("-n", 4, "--nodes", 2, "--on-failure", "continue", program=GO_ON)
    job.wait_stdout("here", 4)
    # Ranks 2 and 3 are of node 1, whose manager listens last.
    managers = {pid for pid in processes.started_managers() if "--join" in processes.describe(pid)}
    os.kill(*managers, signal.SIGKILL)
    assert job.status() == 128 + signal.SIGKILL
    assert job.stdout.count("went on True") == 2
    # If both ranks notice the loss at the same line, dsm run prints their equal tracebacks once.
    is_merged = "ranks 2-3 failed with the traceback above" in job.stderr
    assert job.stderr.count("NodeLostError") >= (1 if is_merged else 2)


#: A program that tries again, as the documentation says.
PATIENT = """
import os, dsm
node = dsm.attach()
cell = node.array("cells", 512, "i8")
lock = node.lock("cells")
turns = 0

def insist(access):
    while True:
        try:
            result = access()
            node.check()
            return result
        except dsm.PageTimeoutError:
            pass

print("here", flush=True)
while not os.path.exists("enough"):
    with lock:
        value = insist(lambda: int(cell[0])) + 1
        insist(lambda: cell.__setitem__(0, value))
    turns += 1
total = node.atomic("turns")
total.fetch_add(turns)
node.barrier()
assert insist(lambda: int(cell[0])) == total.load()
print("counted", flush=True)
"""


def test_a_program_can_retry_until_a_stopped_worker_continues(run, tmp_path):
    job = run("-n", 4, "--nodes", 2, program=PATIENT, page_timeout_s=DEADLINE_S)
    job.wait_stdout("here", 4)
    worker = next(pid for pid in processes.started_processes() if _is_worker(pid))
    os.kill(worker, signal.SIGSTOP)
    wait_until(lambda: processes.process_state(worker) == "T")
    _pass_the_deadline()
    os.kill(worker, signal.SIGCONT)
    _ends_well(job, tmp_path, 4)


def test_the_page_timeout_can_be_an_option(run, tmp_path):
    program = """
import os, time, dsm
node = dsm.attach()
words = node.array("words", 512, "i8", home=1)
if node.rank == 1:
    words[0] = 1
node.barrier()
print(f"here {os.getpid()} of rank {node.rank}", flush=True)  # in one piece
if node.rank == 0:
    while not os.path.exists("stopped"):
        time.sleep(0.01)
    started = time.monotonic()
    try:
        words.sum()
    except dsm.PageTimeoutError:
        print(f"after {time.monotonic() - started} s", flush=True)
else:
    time.sleep(1000)
"""
    job = run("--page-timeout", 0.5, "-n", 2, "--nodes", 2, program=program, page_timeout_s=1000)
    job.wait_stdout(" of rank ", 2)
    worker = int(re.search(r"here (\d+) of rank 1", job.stdout)[1])
    os.kill(worker, signal.SIGSTOP)
    wait_until(lambda: processes.process_state(worker) == "T")
    (tmp_path / "stopped").touch()
    job.wait_stdout("after")
    assert float(job.stdout.split("after ")[1].split()[0]) >= 0.5
    job.process.send_signal(signal.SIGTERM)
    assert job.status() == 128 + signal.SIGTERM
