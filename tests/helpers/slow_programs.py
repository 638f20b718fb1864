"""Programs with one planted cause each: ``slow_programs.py NAME slow|cured``.

The cured version follows the remedy that the profile prints.  The line with the cause ends in ``# slow``.
"""

import sys
import time

import numpy as np

import dsm


def false_sharing(node, is_cured):
    counts = node.array("counts", (node.size, 4), "i4", align="rows" if is_cured else None)
    for _ in range(3000):
        counts[node.rank] += 1  # slow
        time.sleep(1e-5)


def true_sharing(node, is_cured):
    total = np.zeros(1 << 20) if is_cured else node.array("total", 1 << 20)
    for step in range(60):
        if step % node.size == node.rank:
            total += 1  # slow
        node.barrier()
    assert (node.allreduce(total) if is_cured else total)[0] == 60


def _table(node):
    table = node.array("table", (1 << 20, 16), page_size=4096)
    table[node.part(table)] = 1
    node.barrier()
    return table, np.random.default_rng(node.rank)


def scattered_reads(node, is_cured):
    table, random = _table(node)
    for _ in range(16):
        rows = random.integers(len(table), size=800)
        found = node.take(table, rows)[:, 0] if is_cured else [table[row, 0] for row in rows]  # slow
        assert sum(found) == len(rows)


def scattered_writes(node, is_cured):
    table, random = _table(node)
    for _ in range(16):
        rows = random.integers(len(table), size=200)
        if is_cured:
            node.add_at(table, rows, 1.0)
        else:
            for row in rows:
                table[row] += 1  # slow
        node.barrier()


def one_holder(node, is_cured):
    data = node.array("data", 48 << 20)
    if is_cured:
        data[node.part(data)] = 1
    elif node.rank == 0:
        data[:] = 1
    node.barrier()
    assert data[node.part(data)].min() == 1  # slow


def eviction(node, _is_cured):
    """The remedy is a larger --memory."""
    data = node.array("data", 6 << 20)
    data[node.part(data)] = 1
    node.barrier()
    for _ in range(12):
        assert data.min() == 1  # slow


def late_rank(node, is_cured):
    for _ in range(4):
        tasks = node.tasks(40) if is_cured else range(40 * (node.rank == node.size - 1))
        for _ in tasks:
            time.sleep(0.01)  # work
        node.barrier()  # slow


def contended_lock(node, is_cured):
    lock = node.lock("results")
    for _ in range(30):
        time.sleep(0.02 * is_cured)
        with lock:  # slow
            time.sleep(0.02 * (not is_cured))


if __name__ == "__main__":
    node = dsm.attach()
    node.barrier()
    globals()[sys.argv[1]](node, sys.argv[2] == "cured")
