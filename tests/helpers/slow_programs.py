"""Slow programs, each with the versions that follow the profile's advice: ``slow_programs.py NAME CURE...``.

The job runs one version for each CURE, and profiles only the one named "none".  Rank 0 prints a line of JSON
with the traffic, the faults and a checksum of each.  The lines with the cause end in ``# slow``.  A program
returns the rank's part of its result, unless it checks that itself or has none.
"""

import contextlib
import json
import os
import socket
import struct
import sys
import time

import numpy as np

import dsm


def _consistency(cure):
    return "release" if cure == "release" else "sequential"


# -- ranks divide an inner axis --------------------------------------------------------------------------


def lattice(node, cure):
    """The streaming step of a lattice Boltzmann method."""
    if cure == "transpose":
        f = node.array("f", (200, 9, 100)).transpose(1, 0, 2)
    else:
        f = node.array("f", (9, 200, 100), consistency=_consistency(cure))
    mine = node.part(200)
    for _ in range(250):
        old = f[:, max(0, mine.start - 1) : mine.stop + 1].copy()  # slow
        node.barrier()
        f[:, mine] = old[:, : mine.stop - mine.start] + 1  # slow
        node.barrier()
    return f[:, mine]


def task_columns(node, cure):
    """Each task computes one column of the result."""

    def column(c):
        return np.fft.fft(np.arange(4000) % (c + 1))

    order = "F" if cure == "order" else "C"
    y = node.array("y", (4000, 300), complex, order=order, consistency=_consistency(cure))
    node.barrier()
    before = node.statistics().bytes_in
    for c in node.tasks(y.shape[1]):
        time.sleep(2e-3)  # otherwise, one rank may finish before a busy machine runs the other
        y[:, c] = column(c)  # slow
    moved = sum(dict(node.allgather((node.node_id, node.statistics().bytes_in - before))).values())
    assert all(np.array_equal(y[:, c], column(c)) for c in range(node.rank, 300, 7))
    assert cure == "none" or moved < 6 * y.nbytes


def column_blocks(node, cure):
    """Each rank updates the last axis of a box in blocks."""
    order = "F" if cure == "order" else "C"
    box = node.array("box", (20, 30, 400), order=order, consistency=_consistency(cure))
    for _ in range(250):
        box[..., node.part(400)] += 1  # slow
        node.barrier()
    return box[..., node.part(400)]


def grid_blocks(node, cure):
    """Four ranks update a grid in 2 x 2 blocks."""
    grid = node.array("grid", (400, 400), consistency=_consistency(cure))
    top, left = (200 * it for it in divmod(node.rank, 2))
    mine = node.part(400) if cure == "rows" else np.s_[top : top + 200, left : left + 200]
    for _ in range(30):
        grid[mine] += 1  # slow
        node.barrier()
    return grid[node.part(400)]


def reshaped(node, cure):
    """Each rank updates columns in a view of a flat array.  dsm does not know the view's shape."""
    flat = node.array("flat", 200_000, consistency=_consistency(cure))
    a = flat.reshape(500, 400).T if cure == "first" else flat.reshape(400, 500)
    for _ in range(400):
        a[:, node.part(500)] += 1  # slow
        node.barrier()
    return a[:, node.part(500)]


def fft(node, cure):
    """A two-dimensional transform in place: first the rows, then the columns."""
    mine = node.part(512)
    u = np.zeros((512, 512), complex) if cure == "alltoall" else node.array("u", (512, 512), complex)
    u[mine] = np.random.default_rng(node.rank).random(u[mine].shape)
    parts = [node.part(512, rank=rank) for rank in range(node.size)]
    for _ in range(40):
        u[mine] = np.fft.fft(u[mine], axis=1, norm="ortho")  # slow
        node.barrier()
        if cure == "alltoall":
            columns = np.concatenate(node.alltoall([u[mine, part] for part in parts]))
            columns = np.fft.fft(columns, axis=0, norm="ortho")
            u[mine] = np.concatenate(node.alltoall([columns[part] for part in parts]), axis=1)
        else:
            u[:, mine] = np.fft.fft(u[:, mine], axis=0, norm="ortho")  # slow
        node.barrier()
    return u[mine]


def transpose(node, cure):
    """Each rank writes rows, and reads columns."""
    mine = node.part(400)
    a = np.zeros((400, 400)) if cure == "alltoall" else node.array("a", (400, 400))
    parts = [node.part(400, rank=rank) for rank in range(node.size)]
    for step in range(1, 600):
        a[mine] = step  # slow
        node.barrier()
        if cure == "alltoall":
            columns = np.concatenate(node.alltoall([a[mine, part] for part in parts]))
        else:
            columns = a[:, mine].copy()  # slow
        assert (columns == step).all()
        node.barrier()


# -- ranks divide the first axis -------------------------------------------------------------------------


def counters(node, cure):
    """Each rank counts in its own short row."""
    counts = node.array("counts", (node.size, 4), "i4", align="rows" if cure == "align" else None)
    for _ in range(3000):
        counts[node.rank] += 1  # slow
        time.sleep(1e-5)
    return counts[node.rank]


def alternate_rows(node, cure):
    """Ranks take rows of less than a page in turn."""
    align = "rows" if cure == "align" else None
    a = node.array("a", (900, 300), align=align, consistency=_consistency(cure))
    for _ in range(200):
        a[node.rank :: node.size] += 1  # slow
        node.barrier()
    return a[node.part(a)]


def elimination(node, cure):
    """Gaussian elimination.  Ranks take rows of more than two pages in turn."""
    n, rank, size = 1200, node.rank, node.size
    a = node.array("a", (n, n), align="rows" if cure == "align" else None, consistency=_consistency(cure))
    a[node.part(n)] = 1 + n * np.eye(n)[node.part(n)]
    node.barrier()
    for k in range(200):
        pivot = a[k].copy()  # slow
        mine = slice(k + 1 + (rank - k - 1) % size, None, size)
        a[mine, k:] -= np.outer(a[mine, k] / pivot[k], pivot[k:])  # slow
        node.barrier()
    return a[rank::size]


def alternate_elements(node, cure):
    """Ranks take single elements in turn."""
    a = node.array("a", 200_000, consistency=_consistency(cure))
    mine = node.part(a) if cure == "part" else slice(node.rank, None, node.size)
    for _ in range(400):
        a[mine] += 1  # slow
        node.barrier()
    return a[node.part(a)]


def heap_blocks(node, cure):
    """Each rank counts in its own small block."""
    heap, options = node.heap(f"blocks {cure}"), {"align": 4096} if cure == "align" else {}
    blocks = [heap.alloc(64, **options) for _ in range(node.size)] if node.rank == 0 else []
    address = node.broadcast([it.address for it in blocks])[node.rank]
    counts = heap.block(address, 64).array(dtype="i8")
    for _ in range(3000):
        counts += 1  # slow
        time.sleep(1e-5)
    node.barrier()
    return counts


def solver(node, cure):
    """Jacobi sweeps with contiguous blocks of rows."""
    old, new = (node.array(name, (202, 300), consistency=_consistency(cure)) for name in ("old", "new"))
    rows = node.part(200)
    for _ in range(1000):
        u, v = old[rows.start : rows.stop + 2], new[rows.start : rows.stop + 2]
        v[1:-1, 1:-1] = (u[:-2, 1:-1] + u[2:, 1:-1] + u[1:-1, :-2] + u[1:-1, 2:]) / 4 + 1  # slow
        node.barrier()
        old, new = new, old
    return old[node.part(old)]


def multigrid(node, cure):
    """Smoothing on four grids.  The first call of each function takes long, as if numba compiled it."""
    sizes = 256, 128, 64, 32
    grids = [node.array(f"u{n}", (n + 2, n + 2), consistency=_consistency(cure)) for n in sizes]
    compiling_s = dict.fromkeys(sizes, 1.5) if cure == "none" else {}

    def smooth(u, n):
        time.sleep(compiling_s.pop(n, 0))
        rows = node.part(n)
        mean = (u[rows.start : rows.stop] + u[rows.start + 2 : rows.stop + 2]) / 2  # slow
        node.barrier()
        u[rows.start + 1 : rows.stop + 1] = mean + 1  # slow
        node.barrier()

    for _ in range(800):
        for u, n in zip(grids, sizes, strict=True):
            smooth(u, n)
    return np.concatenate([u[node.part(u)].ravel() for u in grids])


# -- ranks update the same elements ----------------------------------------------------------------------


def running_total(node, cure):
    """The ranks add to one array in turn."""
    total = np.zeros(1 << 19) if cure == "private" else node.array("total", 1 << 19)
    for step in range(300):
        if step % node.size == node.rank:
            total += 1  # slow
        node.barrier()
    assert (node.allreduce(total) if cure == "private" else total)[0] == 300


def _library():
    """Return an optimizer's `step`, which works below many frames in long paths of installed files."""
    step = eval(compile("lambda ps: [p.__isub__(0.01) for p in ps]", "/lib/site-packages/sgd.py", "eval"))
    for depth in range(30):
        file = f"/{'environment/' * 6}site-packages/optim/wrapper{depth}.py"
        step = eval(compile("lambda inner: lambda ps: inner(ps)", file, "eval"))(step)
    return step


def optimizer(node, cure):
    """All ranks train the layers of one shared model, without locks."""
    weights, step = node.array("weights", 100_000), _library()
    target = np.zeros_like(weights) if cure == "private" else weights
    layers = np.split(target, [100, 30_000, 30_100, 90_000])[::-1]
    for number in range(1000):
        time.sleep(1e-4)
        step(layers)  # slow
        if cure == "private" and number % 500 == 499:
            weights[node.part(weights)] += node.allreduce(target)[node.part(weights)]
            target[:] = 0


# -- scattered rows --------------------------------------------------------------------------------------


def _table(node):
    table = node.array("table", (1 << 20, 16), page_size=4096)
    table[node.part(table)] = 1
    node.barrier()
    return table, np.random.default_rng(node.rank)


def _own_rows(node, random, array, count):
    """Return random rows that no other rank gets, so that writing them is no race."""
    return random.integers(len(array) // node.size, size=count) * node.size + node.rank


def lookups(node, cure):
    """A loop reads random rows."""
    table, random = _table(node)
    for _ in range(16):
        rows = random.integers(len(table), size=800)
        found = node.take(table, rows)[:, 0] if cure == "take" else [table[row, 0] for row in rows]  # slow
        assert sum(found) == len(rows)


def increments(node, cure):
    """A loop adds to random rows."""
    table, random = _table(node)
    for _ in range(16):
        rows = _own_rows(node, random, table, 200)
        if cure == "add_at":
            node.add_at(table, rows, 1.0)
        else:
            for row in rows:
                table[row] += 1  # slow
        node.barrier()
    return table[node.part(table)]


def stores(node, cure):
    """A loop replaces random rows."""
    table, random = _table(node)
    for step in range(16):
        rows = _own_rows(node, random, table, 400)
        if cure == "index":
            table[rows] = step
        else:
            for row in rows:
                table[row] = step  # slow
        node.barrier()
    return table[node.part(table)]


def marks(node, cure):
    """Each rank marks its own elements all over a small array, as in a search of a graph."""
    seen = node.array("seen", 500_000, "i4", consistency=_consistency(cure))
    random = np.random.default_rng(node.rank)
    for step in range(1, 200):
        seen[_own_rows(node, random, seen, 20_000)] = step  # slow
        node.barrier()
    return seen[node.part(seen)]


def replicas(node, cure):
    """A fancy index needs one page after another."""
    table = node.array("table", 2_000_000, replicas=int(cure == "none"))
    table[node.part(table)] = 1
    node.barrier()
    table[_own_rows(node, np.random.default_rng(node.rank), table, 2000)] += 1  # slow
    return table[node.part(table)]


# -- memory ----------------------------------------------------------------------------------------------


def one_holder(node, cure):
    """One rank fills the array."""
    data = node.array("data", 48 << 20)
    if cure == "part":
        data[node.part(data)] = 1
    elif node.rank == 0:
        data[:] = 1
    node.barrier()
    for _ in range(10):
        assert data[node.part(data)].min() == 1  # slow


def eviction(node, _cure):
    """The remedy is a larger --memory."""
    data = node.array("data", 6 << 20)
    data[node.part(data)] = 1
    node.barrier()
    for _ in range(12):
        assert data.min() == 1  # slow


# -- waits without traffic -------------------------------------------------------------------------------


def late_rank(node, cure):
    for _ in range(4):
        tasks = node.tasks(40) if cure == "tasks" else range(40 * (node.rank == node.size - 1))
        for _ in tasks:
            time.sleep(0.01)  # work
        node.barrier()  # slow


def contended_lock(node, cure):
    lock = node.lock("results")
    for _ in range(30):
        time.sleep(0.02 * (cure == "outside"))
        with lock:  # slow
            time.sleep(0.02 * (cure == "none"))


def _channel_bytes():
    """Return the bytes that this process has received over TCP, as large collective operations do."""
    total = 0
    for fd in map(int, os.listdir("/proc/self/fd")):
        with contextlib.suppress(OSError), socket.fromfd(fd, socket.AF_INET, socket.SOCK_STREAM) as sock:
            total += struct.unpack_from("Q", sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 136), 128)[
                0
            ]
    return total


def _costs(node):
    """Return the job's bytes and faults so far.  Each node has one rank."""
    node.barrier()
    it = node.statistics()
    return node.allreduce(
        np.array([it.message_bytes_in + _channel_bytes(), it.faults_read + it.faults_write])
    )


def _checksum(node, part):
    values = np.abs(np.ravel(0 if part is None else part))
    return node.allreduce(float(np.sum(values * (1 + np.arange(len(values)) % 7))))


def main(name, *cures):
    node, costs = dsm.attach(), {}
    for cure in cures:
        before = _costs(node)
        with node.profile() if cure == "none" else contextlib.nullcontext():
            part = globals()[name](node, cure)
        nbytes, faults = (_costs(node) - before).tolist()
        costs[cure] = {"bytes": nbytes, "faults": faults, "checksum": _checksum(node, part)}
        for array in node.arrays() if node.rank == 0 else ():
            node.destroy(array, force=True)
    if node.rank == 0:
        print(json.dumps(costs))


if __name__ == "__main__":
    main(*sys.argv[1:])
