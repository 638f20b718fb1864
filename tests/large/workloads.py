"""Programs that check their own results and need little private memory: ``workloads.py NAME MIB``."""

import sys

import numpy as np

import dsm

#: Elements in a row, which is 1 MiB.
ROW = 1 << 17


def own_rows(node, array):
    return range(len(array) * node.rank // node.size, len(array) * (node.rank + 1) // node.size)


def number_rows(node, array):
    for row in own_rows(node, array):
        array[row] = row + 1
    node.barrier()


def scan(node, array):
    """Every rank reads the whole array twice."""
    number_rows(node, array)
    for _ in range(2):
        assert array.sum(axis=1).tolist() == [ROW * (row + 1) for row in range(len(array))]


def update(node, array):
    """Every rank increments its own random elements, all over the array."""
    number_rows(node, array)
    places = np.random.default_rng(1).choice(array.size, 16 * len(array), replace=False)
    array.reshape(-1)[places[node.rank :: node.size]] += 1
    node.barrier()
    for row in own_rows(node, array):
        expected = np.full(ROW, row + 1)
        expected[places[places // ROW == row] % ROW] += 1
        assert np.array_equal(array[row], expected), row


def sort(node, array):
    """Rank 0 partitions a permutation in place, and then every rank sorts one part."""
    rows, flat = own_rows(node, array), array.reshape(-1)
    for row in rows:
        array[row] = np.arange(row * ROW, (row + 1) * ROW) * 2654435761 % array.size
    node.barrier()
    if node.rank == 0 and node.size > 1:
        flat.partition([len(array) * rank // node.size * ROW for rank in range(1, node.size)])
    node.barrier()
    flat[rows.start * ROW : rows.stop * ROW].sort()
    node.barrier()
    for row in range(len(array)):
        assert np.array_equal(array[row], np.arange(row * ROW, (row + 1) * ROW)), row


if __name__ == "__main__":
    with dsm.attach() as node:
        workload = {"scan": scan, "update": update, "sort": sort}[sys.argv[1]]
        workload(node, node.array("data", (int(sys.argv[2]), ROW), "i8"))
        node.barrier()
