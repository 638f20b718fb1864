"""Only threads that get an exception see poison, and the others are not harmed."""

from pathlib import Path

import pytest

START = """
import ctypes, os, select, socket
from concurrent.futures import ThreadPoolExecutor
import dsm, numpy as np
node, pool = dsm.attach(), ThreadPoolExecutor(4)
def lost(size):
    return node.array(f"status-3-others-{os.getpid()}-{size}", size)
"""
NEEDS_KEYS = pytest.mark.skipif("ospke" not in Path("/proc/cpuinfo").read_text(), reason="no protection keys")
USE_UP_KEYS = "while getattr(ctypes.CDLL(None), 'pkey_alloc', min)(0, 1) > 0: pass\n"


@pytest.fixture(
    params=[pytest.param("", marks=NEEDS_KEYS), USE_UP_KEYS], ids=["protection key", "suspension"]
)
def run(request, run_worker, needs_fake):
    def run(program):
        result = run_worker(START + request.param + program)
        assert result.returncode == 0, result.stderr

    return run


@pytest.mark.parametrize("error", ["PageLostError", "ClosedError"])
def test_every_thread_that_uses_a_failed_page_gets_an_error(run, error):
    run(f"""
for a in lost(1), lost(5000):  # with and without the interpreter's lock
    if dsm.{error} is dsm.ClosedError:
        node.destroy(a)
    futures = [pool.submit(use, a) for use in [np.sum, lambda a: a.fill(1)] * 50]
    assert all(type(future.exception()) is dsm.{error} for future in futures)
""")


def test_a_thread_that_uses_other_pages_continues(run):
    run("""
good, additions = node.array(None, 5000), 0
failing = pool.submit(lost(2000 * 512).sum)
while not failing.done():
    good += 1
    additions += 1
assert isinstance(failing.exception(), dsm.PageLostError) and (good == additions).all()
""")


def test_a_blocked_transfer_is_not_truncated(run):
    run("""
(near, far), data = socket.socketpair(), bytes(2_000_000)
def fail():
    assert pool.submit(lost(1).sum).exception()
for transfer in near.send, lambda data: os.write(near.fileno(), data):
    sending = pool.submit(transfer, data)
    select.select([far], [], [])
    fail()
    receiving = pool.submit(far.recv, len(data) + 1, socket.MSG_WAITALL)
    sent = sending.result()
    fail()
    near.send(b"!")
    assert sent == len(data) and receiving.result() == data + b"!"
""")


@NEEDS_KEYS
def test_a_thread_that_a_failed_operation_starts_inherits_no_key(run_worker, needs_fake):
    program = """
import _thread, functools, operator, queue
rights = queue.Queue()
def report():
    rights.put([ctypes.CDLL(None).pkey_get(key) for key in range(1, 16)])
try:  # no Python code runs between the two calls
    list(map(operator.call, [lost(1).item, functools.partial(_thread.start_new_thread, report, ())]))
except dsm.PageLostError:
    print(set(rights.get()))
"""
    assert run_worker(START + program).stdout == "{1}\n"  # PKEY_DISABLE_ACCESS


@NEEDS_KEYS
def test_threads_are_suspended_if_a_sandbox_forbids_the_use_of_keys(run_worker, needs_fake):
    program = """
import struct
# Load the call's number.  If it is pkey_mprotect, return EPERM.  Otherwise allow the call.
rules = np.array([(0x20, 0, 0, 0), (0x15, 0, 1, 329), (6, 0, 0, 0x50001), (6, 0, 0, 0x7FFF0000)], "H,B,B,I")
PR_SET_SECCOMP, FILTER = 22, 2
assert ctypes.CDLL(None).prctl(PR_SET_SECCOMP, FILTER, struct.pack("HP", len(rules), rules.ctypes.data)) == 0
print(type(pool.submit(lost(1).sum).exception()).__name__)
"""
    assert run_worker(START + program).stdout == "PageLostError\n"
