"""Solve Laplace's equation with Jacobi's method; each worker owns a block of rows.

    dsm run -n 4 --nodes 2 examples/jacobi.py --check
    dsm run -n 2 --nodes 2 examples/jacobi.py --size 2048 --sweeps 100
    python examples/jacobi.py --size 512

The upper edge of a plate is hot and the others are cold.  In each sweep, every point becomes the mean of its
four neighbours.  The workers read one array, write the other and swap the two at a barrier.

A worker reads one row from each neighbouring block, its halo.  Only these rows move between nodes, and no
code sends them.  Compare the times with `--consistency sequential`, where each node has to take its halo rows
back before it can write them again.
"""

import argparse
import sys
import time

import numpy as np

import dsm

HOT = 100.0


def sweep(old, new, first, last, rows=64):
    """Set rows `first` to `last` to the means of their neighbours, a few rows at a time for the caches."""
    for low in range(first, last, rows):
        high = min(low + rows, last)
        mean = new[low:high, 1:-1]
        np.add(old[low - 1 : high - 1, 1:-1], old[low + 1 : high + 1, 1:-1], out=mean)
        mean += old[low:high, :-2]
        mean += old[low:high, 2:]
        mean *= 0.25


def reference(size, sweeps):
    """Compute the same in one process with plain numpy."""
    old, new = np.zeros((size, size)), np.zeros((size, size))
    old[0] = new[0] = HOT
    for _ in range(sweeps):
        sweep(old, new, 1, size - 1)
        old, new = new, old
    return old


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--size", type=int, default=1024, help="points in each direction (1024)")
    parser.add_argument("--sweeps", type=int, default=50, help="number of sweeps (50)")
    parser.add_argument("--consistency", choices=("sequential", "release"), default="release")
    parser.add_argument("--check", action="store_true", help="compare the result with plain numpy")
    options = parser.parse_args()
    size, sweeps = options.size, options.sweeps
    if size < 3 or sweeps < 0:
        parser.error("--size must be at least 3, and --sweeps at least 0")

    node = dsm.attach(consistency=options.consistency)
    old, new = (node.array(name, (size, size)) for name in ("old", "new"))

    mine = node.part(old[1:-1])  # the edges do not change
    first, last = 1 + mine.start, 1 + mine.stop
    for plate in (old, new):
        plate[first:last] = 0  # the first node to write a page becomes its home
        if node.rank == 0:
            plate[0] = HOT
    node.barrier()

    started = time.perf_counter()
    for _ in range(sweeps):
        sweep(old, new, first, last)
        node.barrier()
        old, new = new, old
    seconds = time.perf_counter() - started

    moved = dict(node.allgather((node.node_id, node.statistics().pages_in)))
    if node.rank == 0:
        print(f"{size} × {size} points, {sweeps} sweeps, workers: {node.size}, nodes: {len(moved)}")
        print(f"{seconds:.3f} s, {sum(moved.values())} pages moved between nodes")
        print(f"temperatures from the hot edge down: {old[:6, size // 2].round(1).tolist()}")
        if options.check:
            if not np.array_equal(old, reference(size, sweeps)):
                sys.exit("wrong: the result differs from plain numpy")
            print("checked: the result equals that of plain numpy, bit for bit")


if __name__ == "__main__":
    main()
