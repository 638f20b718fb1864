"""Multiply two matrices; BLAS works directly on shared memory.

    dsm run -n 4 --nodes 2 examples/matmul.py --check
    dsm run -n 4 --nodes 2 examples/matmul.py --size 1000 --no-prefetch --page-size 4096
    python examples/matmul.py --size 1000

For C = A B, each worker computes a block of rows of C from the same rows of A and all of B.  numpy passes
pointers into shared memory to BLAS, so nothing is copied or sent by this program.

Each worker has also written its rows of A and B, so only the other rows of B have to be fetched.
`node.prefetch` requests all of their pages and waits once.  With `--no-prefetch`, BLAS waits at each page
fault.  Large pages (`--page-size`) mean fewer faults and suit data that is only read.
"""

import argparse
import sys
import time

import numpy as np

import dsm


def entries(rows, columns, seed):
    """Return a matrix of small integers that depend only on their row and column.

    Their products and sums are exact in floating point, so the order of the additions does not matter.
    """
    return ((rows[:, None] * 7919 + columns * 104729 + seed) % 17 - 8).astype("f8")


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--size", type=int, default=2048, help="rows and columns of the matrices (2048)")
    parser.add_argument("--page-size", type=int, default=65536, help="bytes: 4096 times a power of 2 (65536)")
    parser.add_argument("--no-prefetch", action="store_true", help="fetch pages by page faults")
    parser.add_argument("--consistency", choices=("sequential", "release"), default="release")
    parser.add_argument("--check", action="store_true", help="compare the result with plain numpy")
    options = parser.parse_args()
    size = options.size
    if size < 1:
        parser.error("--size must be at least 1")

    node = dsm.attach(consistency=options.consistency)
    a, b, c = (node.array(name, (size, size), page_size=options.page_size) for name in "abc")
    mine = node.part(c)

    rows = columns = np.arange(size)
    a[mine] = entries(rows[mine], columns, 1)
    b[mine] = entries(rows[mine], columns, 2)
    node.barrier()

    started = time.perf_counter()
    if not options.no_prefetch:
        node.prefetch(b)
        node.prefetch(c[mine], write=True)
    fetched = time.perf_counter()
    np.matmul(a[mine], b, out=c[mine])
    multiplied = time.perf_counter()
    node.barrier()
    seconds = time.perf_counter() - started

    moved = dict(node.allgather((node.node_id, node.statistics().pages_in)))
    if node.rank == 0:
        print(f"{size} × {size}, workers: {node.size}, nodes: {len(moved)}")
        print(f"{seconds:.3f} s, {2e-9 * size**3 / seconds:.1f} Gflop/s")
        print(f"rank 0 spent {fetched - started:.3f} s in prefetch, {multiplied - fetched:.3f} s in BLAS")
        print(f"{sum(moved.values())} pages moved between nodes")
        if options.check:
            if not np.array_equal(c, entries(rows, columns, 1) @ entries(rows, columns, 2)):
                sys.exit("wrong: the result differs from plain numpy")
            print("checked: the result equals that of plain numpy, bit for bit")


if __name__ == "__main__":
    main()
