"""A failed access is reported even if no statement follows it, or if its operation runs for minutes."""

from __future__ import annotations

import os
import select
import subprocess
import sys

import pytest

LIMITED = {"DSM_MEMORY": "16M"}


def run(folder, program, *arguments):
    (folder / "program.py").write_text(program)
    command, env = [sys.executable, *arguments], os.environ | LIMITED
    return subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, timeout=60)


OVERFLOW = """
import atexit, sys, threading, dsm
node = dsm.attach()
atexit.register(print, "atexit")
threading.Thread(target=lambda: (threading.main_thread().join(), print("joined"))).start()
node.array("a", 2_200_000)[:] = 1
"""


@pytest.mark.parametrize("start, end", [("program.py", ""), ("-mprogram", "sys.exit(0)")])
def test_the_program_fails_and_shuts_down_normally(tmp_path, start, end):
    done = run(tmp_path, OVERFLOW + end, start)
    assert (done.returncode, done.stdout.split()) == (1, ["joined", "atexit"]), done.stderr
    assert done.stderr.splitlines()[-1].startswith("dsm.errors.LimitError")
    assert "ignored" not in done.stderr


RAW_STORE = """
import ctypes, dsm
node = dsm.attach()
a = node.array("a", 10, writer=0)
node.barrier()
if node.rank == 1:
    ctypes.c_double.from_address(a.ctypes.data).value = 1
"""


def test_a_refused_store_fails_the_job(tmp_path):
    done = run(tmp_path, RAW_STORE, "-m", "dsm", "run", "-n", "2", "program.py")
    assert done.returncode == 1 and "NotPermittedError" in done.stderr


CHILDREN = """
import multiprocessing, sys, dsm
node = dsm.attach()
def task():
    node = dsm.attach()
    a = node.array(None, 10)
    node.close()
    a[0] = 1
def leave():
    task()
    sys.exit(0)
context = multiprocessing.get_context("fork")
for target in task, leave:
    child = context.Process(target=target)
    child.start()
    child.join()
    print(child.exitcode)
with context.Pool(1) as pool:
    pool.apply_async(task, error_callback=lambda error: print(type(error).__name__)).wait()
"""


def test_children_and_pool_tasks_fail(tmp_path):
    done = run(tmp_path, CHILDREN, "program.py")
    assert done.stdout.split() == ["1", "1", "ClosedError"], done.stderr


@pytest.mark.parametrize(
    "operation, words",
    [
        ("a[:] = 1", "dsm: LimitError: page"),
        ("ctypes.PyDLL(None).memset(a.ctypes, 1, ctypes.c_size_t(a.nbytes))", "shared memory failed"),
    ],
    ids=["without the lock", "with the lock"],
)
def test_the_error_of_a_long_operation_is_printed_while_it_runs(operation, words):
    program = f"import ctypes, dsm; a = dsm.attach().array('a', (200_000, 100_000), 'f4'); {operation}"
    command = [sys.executable, "-c", program]
    with subprocess.Popen(command, env=os.environ | LIMITED, stderr=subprocess.PIPE, text=True) as process:
        try:
            assert select.select([process.stderr], [], [], 40)[0]
            assert words in process.stderr.readline() and process.poll() is None
        finally:
            process.kill()
            process.communicate(timeout=30)
