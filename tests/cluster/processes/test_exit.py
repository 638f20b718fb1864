"""Shared memory works until the process ends, and other workers learn whether it ended normally."""

from __future__ import annotations

import subprocess
import sys

import pytest


@pytest.fixture
def run(tmp_path):
    """Return a function that runs a program, with warnings enabled."""

    def run(program, *arguments, launcher=()):
        (tmp_path / "program.py").write_text(program)
        command = [sys.executable, "-W", "default::ResourceWarning", *launcher, "program.py", *arguments]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60)

    return run


FINALIZERS = """
import atexit, sys, weakref
def show(when):
    print(when, arrays.pop().sum())
class Results:
    def __del__(self):
        show("del")
atexit.register(show, "atexit")
weakref.finalize(sys, show, "finalize")
import dsm
node = dsm.attach()
arrays = [node.array(None, 3000, fill=1) for _ in range(3)]
lease = node.lease(100, "1h")
lease.on_expiry(show)  # refers to the globals, which must be finalized nevertheless
results = Results()
"""


@pytest.mark.parametrize("end, complaint", [("", []), ("raise KeyError", ["KeyError"])])
def test_exit_functions_and_finalizers_read_arrays(run, end, complaint):
    done = run(FINALIZERS + end)
    assert sorted(done.stdout.splitlines()) == ["atexit 3000.0", "del 3000.0", "finalize 3000.0"], done.stderr
    assert done.stderr.splitlines()[-1:] == complaint


REMOTE = """
import dsm
node = dsm.attach()
arrays = [node.array(model, 50_000, consistency=model, home=0) for model in ("sequential", "release")]
lock = node.lock("results")
class Results:
    def __del__(self):
        with lock:
            for a in arrays:
                a += 1
        for a in arrays:
            a += 1  # only the end of the process publishes this
if node.rank == 1:
    results = Results()
    node.lock("alive").acquire()
    node.barrier()
else:
    for a in arrays:
        a[:] = 1
    node.barrier()
    try:
        node.lock("alive").acquire()
    except dsm.OwnerDiedError:
        assert all((a == 3).all() for a in arrays)
        print("all written")
"""


def test_a_finalizer_takes_locks_and_writes_to_pages_of_another_node(run):
    done = run(REMOTE, launcher=("-m", "dsm", "run", "-n", "2", "--nodes", "2"))
    assert (done.returncode, done.stderr) == (0, "")
    assert "all written" in done.stdout


DAEMONS = """
import atexit, threading
rounds = threading.Semaphore(0)
@atexit.register
def wait_for_more_rounds():
    while rounds.acquire(blocking=False):
        pass
    print(all(rounds.acquire(timeout=20) for _ in range(3)))
import dsm
node = dsm.attach()
def write(a):
    while True:
        with node.lock("frames"):
            a += 1
        rounds.release()
threading.Thread(target=write, args=(node.array(None, 500_000),), daemon=True).start()
threading.Thread(target=node.event("never").wait, daemon=True).start()
"""


def test_daemon_threads_work_until_the_end_and_stop_quietly(run):
    done = run(DAEMONS)
    assert (done.returncode, done.stdout, done.stderr) == (0, "True\n", "")


CHILDREN = """
import dsm, multiprocessing, sys
def child(end):
    dsm.attach().lock(end).acquire()
    exec(end)
if __name__ == "__main__":
    node = dsm.attach()
    multiprocessing.set_start_method(sys.argv[1])
    multiprocessing.set_forkserver_preload(["dsm.worker.attach"])
    for end in ("pass", "sys.exit(1)", "raise KeyError"):
        process = multiprocessing.Process(target=child, args=(end,))
        process.start()
        process.join()
        try:
            node.lock(end).acquire()
        except dsm.OwnerDiedError as error:
            print(error, flush=True)
"""


@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_a_child_of_multiprocessing_counts_as_dead_only_after_an_exception(run, method):
    done = run(CHILDREN, method)
    assert [" died" in line for line in done.stdout.splitlines()] == [False, False, True], done


FAILED_PARENT = """
import dsm, multiprocessing
node = dsm.attach()
def child():
    try:
        while True:
            node.barrier("both", parties=2)
    except dsm.BrokenBarrierError:
        print("broken")
multiprocessing.get_context("fork").Process(target=child).start()
node.barrier("both", parties=2)
raise KeyError
"""


def test_a_failed_parent_breaks_its_barriers_before_it_joins_its_children(run):
    done = run(FAILED_PARENT)
    assert (done.returncode, done.stdout) == (1, "broken\n"), done.stderr


WAITING_PARENT = """
import atexit, multiprocessing
atexit.register(lambda: print(a.sum()))
import dsm
node = dsm.attach()
a = node.array("a", 4, fill=1)
def child():
    try:
        node.lock("held").acquire(20)
    except dsm.OwnerDiedError as error:
        print(" died" in str(error))
node.lock("held").acquire()
multiprocessing.get_context("fork").Process(target=child).start()
"""


@pytest.mark.parametrize("end, died", [("", "False"), ("raise KeyError", "True")])
def test_a_parent_that_joins_its_children_releases_its_locks_and_keeps_its_arrays(run, end, died):
    done = run(WAITING_PARENT + end)
    assert done.stdout.split() == [died, "4.0"], done.stderr


WAITING_RANK = """
import atexit, sys, threading
atexit.register(lambda: node.event("finalize").wait(30))  # stands in for MPI_Finalize
sys.modules["mpi4py.MPI"] = None
import dsm
node = dsm.attach()
def hold():
    with node.lock("daemon"):
        node.event("held").set()
        threading.Event().wait()
if node.rank == 1:
    threading.Thread(target=hold, daemon=True).start()
node.event("held").wait()
if node.rank == 0:
    try:
        node.barrier(timeout=20)
    except dsm.BrokenBarrierError:
        print("acquired:", node.lock("daemon").acquire(0.05))
    node.event("finalize").set()
"""


def test_a_rank_that_waits_for_mpi_breaks_the_barrier_but_its_daemon_thread_keeps_a_lock(run):
    done = run(WAITING_RANK, launcher=("-m", "dsm", "run", "-n", "2", "--nodes", "2"))
    assert "acquired: False" in done.stdout, done.stderr


KILLED_LATE = """
import dsm, multiprocessing, os, threading
node = dsm.attach()
def work():
    threading.main_thread().join()
    node.lock("held").acquire()
    os.kill(os.getpid(), 9)
child = multiprocessing.get_context("fork").Process(target=lambda: threading.Thread(target=work).start())
child.start()
child.join()
node.lock("held").acquire()
"""


def test_a_child_that_is_killed_after_its_target_has_returned_counts_as_dead(run):
    assert "died while holding it" in run(KILLED_LATE).stderr


ATTACH_AGAIN = """
import dsm
node = dsm.attach()
class Results:
    def __del__(self):
        node.close()
        try:
            dsm.attach()
        except dsm.UsageError as error:
            print(error)
results = Results()
"""


def test_a_finalizer_can_close_the_node_but_not_attach_again(run):
    done = run(ATTACH_AGAIN)
    assert done.stdout.startswith("cannot attach: Python is shutting down") and not done.stderr


REQUESTS = """
import dsm
node = dsm.attach()
class Results:
    def __del__(self):
        with node.lock("new"):
            a = node.array("new", 3000, fill=1)
        print(sum(a.tolist()), node.event("never").wait(timeout=0.01))
        node.destroy(a)
        node.heap("heap").alloc(100).free()
        node.lease(100, "1h").release()
        node.barrier()
results = Results()
"""


def test_a_finalizer_creates_waits_and_destroys(run):
    done = run(REQUESTS)
    assert (done.stdout, done.stderr) == ("3000.0 False\n", "")
