"""Let every worker write its own columns of one matrix.

    dsm run -n 4 --nodes 2 examples/columns.py --check
    dsm run -n 4 --nodes 2 examples/columns.py --rows 100000 --columns 16
    python examples/columns.py

The matrix is in C order, so every page holds parts of all columns, and all workers write to all pages.  With
`consistency="release"`, each node writes to its own copies, and the barrier merges the changed bytes.

The program computes almost nothing, so its time shows what the sharing costs.  With `order="F"`, or with
blocks of rows, the workers would write to different pages, and almost no data would move.
"""

import argparse
import sys
import time

import numpy as np

import dsm


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rows", type=int, default=4000, help="number of rows (4000)")
    parser.add_argument("--columns", type=int, default=400, help="number of columns (400)")
    parser.add_argument("--passes", type=int, default=10, help="how many times to write the matrix (10)")
    parser.add_argument("--check", action="store_true", help="compare the result with plain numpy")
    options = parser.parse_args()
    rows, columns, passes = options.rows, options.columns, options.passes
    if min(rows, columns, passes) < 1:
        parser.error("--rows, --columns and --passes must be at least 1")

    node = dsm.attach()
    matrix = node.array("matrix", (rows, columns), consistency="release")
    mine = range(columns)[node.part(columns)]
    signal = np.sin(np.arange(rows))
    node.barrier()

    started = time.perf_counter()
    for step in range(1, passes + 1):
        for column in mine:
            matrix[:, column] = signal * (column + step)
        node.barrier()
    seconds = time.perf_counter() - started

    if node.rank == 0:
        print(f"{rows} × {columns} numbers, {passes} passes, workers: {node.size}, nodes: {len(node.nodes)}")
        print(f"{seconds:.3f} s, {node.statistics().messages_out} messages sent by node {node.node_id}")
        if options.check:
            if not np.array_equal(matrix, np.outer(signal, np.arange(columns) + passes)):
                sys.exit("wrong: the result differs from plain numpy")
            print("checked: the result equals that of plain numpy, bit for bit")


if __name__ == "__main__":
    main()
