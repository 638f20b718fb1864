"""The three programs that every engine runs.  Each checks its own result and returns the name of its host.

With a launcher, run ``python engine_programs.py NAME...``; a rank prints ``NAME RANK/SIZE HOST``.  With
Dask or Ray, call ``PROGRAM(rank, size)`` in `size` concurrent tasks, each in its own process.
"""

import os
import signal
import socket
import sys

import numpy as np

import dsm

TIMEOUT_S = 100

#: Follows a call of `dsm.start`.  It prints "serial", the number of ranks, and the host of each.
SERIAL_SCRIPT = """
import socket
import numpy as np

old, new = node.array("old", (42, 600)), node.array("new", (42, 600))
old[0] = new[0] = 1

def sweep(rows):
    a = old[rows.start : rows.stop + 2]
    new[rows.start + 1 : rows.stop + 1] = (a[:-2] + a[2:]) / 2

for step in range(40):
    node.parallel_for(len(old) - 2, sweep)
    old, new = new, old
assert (old[40] == 0.5**40).all()
assert len(set(node.parallel(hash, "text")[1:])) == 1
try:
    node.parallel(lambda: 1 / (node.size - 1 - node.rank) + node.barrier())
except ZeroDivisionError:
    assert node.map(np.negative, range(50)) == list(range(0, -50, -1))
    print("serial", node.size, *node.parallel(socket.gethostname))
"""


def _sweep(old, new, first, end):
    rows = old[first - 1 : end + 1]
    new[first:end, 1:-1] = (rows[:-2, 1:-1] + rows[2:, 1:-1] + rows[1:-1, :-2] + rows[1:-1, 2:]) / 4


def jacobi(rank, size):
    node = dsm.attach()
    expected = np.sin(np.arange(2 * 66 * 128)).reshape(2, 66, 128)
    grids = node.array("grids", expected.shape)
    if rank == 0:
        grids[:] = expected
    node.barrier("jacobi", size, timeout=TIMEOUT_S)
    for old, new in [(0, 1), (1, 0)] * 5:
        _sweep(grids[old], grids[new], 1 + 64 * rank // size, 1 + 64 * (rank + 1) // size)
        _sweep(expected[old], expected[new], 1, 65)
        node.barrier("jacobi", size, timeout=TIMEOUT_S)
    assert np.array_equal(grids, expected)
    return socket.gethostname()


def columns(rank, size):
    """Every worker writes to every page."""
    node = dsm.attach()
    values = np.arange(500.0 * 64).reshape(500, 64)
    matrix = node.array("matrix", values.shape, consistency="release")
    for step in (1, 2, 3):
        matrix[:, rank::size] = step * values[:, rank::size]
        node.barrier("columns", size, timeout=TIMEOUT_S)
    assert np.array_equal(matrix, 3 * values)
    return socket.gethostname()


def lose_worker(rank, size):
    """The last rank is killed halfway through a transfer, and the next owner of the lock completes it.

    If the engine repeats the task, the second attempt succeeds.
    """
    node = dsm.attach()
    accounts, lock = node.array("accounts", 3, "i8"), node.lock("transfer", timeout=TIMEOUT_S)
    if rank != size - 1:
        node.barrier("halfway", size, timeout=TIMEOUT_S)
    elif accounts[0] == 0:
        lock.acquire()
        accounts[0] -= 1
        node.barrier("halfway", size, timeout=TIMEOUT_S)
        os.kill(os.getpid(), signal.SIGKILL)
    try:
        lock.acquire()
    except dsm.OwnerDiedError:
        accounts[1] = -accounts[0]
        accounts[2] += 1  # counts the repairs
        lock.consistent()
    seen = accounts.tolist()
    lock.release()
    assert seen == [-1, 1, 1]
    return socket.gethostname()


if __name__ == "__main__":
    node = dsm.attach()
    for name in sys.argv[1:]:
        host = globals()[name](node.rank, node.size)
        os.write(1, f"{name} {node.rank}/{node.size} {host}\n".encode())
