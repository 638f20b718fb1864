"""`dsm run` prints the verdict of `dsm status` if no rank can continue, and only then."""

import asyncio
import contextlib
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from dsm.launch import stuck
from dsm.worker.runtime import blocked
from helpers.commands import CommandProcess
from helpers.waiting import wait_until

STUCK = "the job is stuck"


@pytest.fixture
def start(tmp_path):
    with contextlib.ExitStack() as stack:

        def start(program, *arguments):
            (tmp_path / "program.py").write_text(f"import os, dsm\nnode = dsm.attach()\n{program}")
            command = [sys.executable, "-m", "dsm", "run", "--timeout=45", *arguments, "program.py"]
            job = CommandProcess(command, tmp_path, {})
            stack.callback(job.stop)
            return job

        yield start


@pytest.mark.parametrize("place", ["-n3 --nodes=2", "--hosts=localhost:3"])
def test_ranks_that_wait_for_a_dead_releaser_are_reported(start, place):
    program = """
units = node.semaphore("units", 0)
node.barrier()
if node.rank == 0:
    os.kill(os.getpid(), 9)
units.acquire()
"""
    job = start(program, "--on-failure=continue", *place.split())
    job.wait_stderr(f"{STUCK}: rank 0 ended, and every other rank is waiting")
    job.wait_stderr("has been waiting for semaphore 'units'", 2)


def test_a_deadlock_is_reported_when_the_last_child_stops_working(start):
    program = """
import time, warnings
warnings.filterwarnings("ignore", "This process.*fork")
mine, other = node.lock(f"lock {node.rank}"), node.lock(f"lock {1 - node.rank}")
if node.rank == 0 and not os.fork():
    time.sleep(9)  # longer than the launcher needs for a verdict
    os.write(2, b"the child is done\\n")
    os._exit(0)
mine.acquire()
node.barrier()
other.acquire()
"""
    job = start(program, "-n2")
    job.wait_stderr("* deadlock: rank")
    assert job.stderr.startswith(f"the child is done\ndsm run: {STUCK}: every rank")


def test_a_wait_with_a_timeout_is_not_reported(start):
    program = """
if node.rank == 0:
    node.event("never").wait(9)  # longer than the launcher needs for a verdict
node.barrier()
"""
    job = start(program, "-n2")
    assert (job.status(), job.stderr) == (0, "")


# -- the launcher's decision ---------------------------------------------------------------------------------


class Job:
    """A watch over two ranks, with a simulated clock."""

    def __init__(self, monkeypatch):
        self.now, self.printed = 0.0, []
        monkeypatch.setattr(stuck, "time", SimpleNamespace(monotonic=lambda: self.now))
        self.watch = stuck.StuckWatch(2, lambda _rank, _pids, then: then(["why"]), self.printed.append)

    def report(self, *stamps, is_main=1, rounds=10):
        """Report each rank's stamp unless it is None; return the number of verdicts so far."""
        for _ in range(rounds):
            self.now += 2
            for rank, stamp in enumerate(stamps):
                if stamp is not None:
                    self.watch.blocked(SimpleNamespace(host=None, pid=rank), rank, is_main, stamp)
        return len(self.printed)


def test_each_situation_is_reported_once(monkeypatch):
    job = Job(monkeypatch)
    assert [job.report(1, 1), job.report(1, 1), job.report(1, None), job.report(1, 1)] == [1, 1, 1, 1]
    assert job.report(1, 2) == 2
    job.watch.rank_ended(1)
    assert [job.report(1, rounds=1), job.report(1)] == [2, 3]


def test_a_rank_that_works_or_makes_progress_prevents_the_report(monkeypatch):
    job = Job(monkeypatch)
    assert job.report(1, None) == job.report(1, 1, is_main=0) == 0
    for stamp in range(2, 10):
        assert job.report(1, stamp, rounds=2) == 0
    for _ in range(10):
        assert job.report(1, None, rounds=1) == job.report(1, 1, rounds=1) == 0


# -- the worker's decision -----------------------------------------------------------------------------------


def compute(done):
    while not done.is_set():
        pass


def join(done):
    thread = threading.Thread(target=done.wait)
    thread.start()
    thread.join()


def await_future(done):
    with ThreadPoolExecutor(1) as idle, ThreadPoolExecutor(1) as pool:
        idle.submit(int).result()
        pool.submit(done.wait).result()


def await_thread(done, timeout=None):
    asyncio.run(asyncio.wait_for(asyncio.to_thread(done.wait), timeout))


@pytest.mark.parametrize(
    ("work", "is_blocked"),
    [
        (compute, False),
        (lambda done: done.wait(1000), False),
        (lambda done: await_thread(done, 1000), False),
        (join, True),
        (await_future, True),
        (await_thread, True),
    ],
)
def test_a_process_is_blocked_only_if_its_other_threads_are(monkeypatch, work, is_blocked):
    now, done = time.monotonic(), threading.Event()
    monkeypatch.setattr(blocked, "_waits", dict.fromkeys(sys._current_frames(), (now, now)))
    monkeypatch.setattr(signal, "getitimer", lambda _: (0, 0))  # pytest has set an alarm
    thread = threading.Thread(target=work, args=(done,))
    thread.start()
    try:
        if is_blocked:
            wait_until(lambda: blocked._blocked_stamp(now) is not None)
            monkeypatch.setattr(signal, "getitimer", lambda _: (5, 0))
        elif work is not compute:  # on its way to the timeout, it may wait for a thread to start
            wait_until(lambda: (sys._current_frames()[thread.ident].f_locals.get("timeout") or 0) > 1)
        assert blocked._blocked_stamp(now) is None
    finally:
        done.set()
        thread.join()
