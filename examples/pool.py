"""Give shared arrays to process pools; tasks contain small references instead of the data.

    python examples/pool.py --check
    python examples/pool.py --check --method spawn
    dsm run -n 2 --nodes 2 examples/pool.py --check

`multiprocessing.Pool` paints the Mandelbrot set in blocks of rows, then `concurrent.futures` counts the
colours.  An array from dsm, or a view of it, arrives in the other process as the same memory.  So `paint` and
`count` are plain numpy functions, and what `paint` writes is visible here.  An ordinary array would be copied
into every task, and the changes would be lost.
"""

import argparse
import multiprocessing
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from multiprocessing.reduction import ForkingPickler

import numpy as np

import dsm

LIMIT = 200  # steps after which a point belongs to the set


def paint(block, first, size):
    """Write into a block, which begins at row `first`, after how many steps each point diverges."""
    y, x = np.mgrid[first : first + len(block), :size]
    c = (3 * x / size - 2.25) + 1j * (3 * y / size - 1.5)
    z, steps = np.zeros_like(c), np.zeros(c.shape, "u1")
    for _ in range(LIMIT):
        inside = np.abs(z) <= 2
        steps += inside
        z[inside] = z[inside] ** 2 + c[inside]
    block[:] = steps


def count(block):
    """Return the number of points of each colour."""
    return np.bincount(block.ravel(), minlength=LIMIT + 1)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--size", type=int, default=600, help="points in each direction (600)")
    parser.add_argument("--rows", type=int, default=20, help="rows of a block (20)")
    parser.add_argument("--workers", type=int, default=4, help="processes of a pool (4)")
    parser.add_argument("--method", choices=multiprocessing.get_all_start_methods(), help="how they start")
    parser.add_argument("--consistency", choices=("sequential", "release"), default="release")
    parser.add_argument("--check", action="store_true", help="compare the result with plain numpy")
    options = parser.parse_args()
    size, rows = options.size, options.rows
    if min(size, rows, options.workers) < 1:
        parser.error("--size, --rows and --workers must be at least 1")
    context = multiprocessing.get_context(options.method)

    # Attach before the pools start, so that their processes join this node.
    node = dsm.attach(consistency=options.consistency)
    picture = node.array("picture", (size, size), "u1")
    blocks = [(picture[first : first + rows], first, size) for first in range(0, size, rows)]
    mine = blocks[node.rank :: node.size]

    started = time.perf_counter()
    with context.Pool(options.workers) as pool:
        pool.starmap(paint, mine, chunksize=1)
    with ProcessPoolExecutor(options.workers, mp_context=context) as executor:
        counted = sum(executor.map(count, [block for block, _, _ in mine]), np.zeros(LIMIT + 1, "i8"))
    colours = node.allreduce(counted)  # the processes of the pools do not take part
    moved = dict(node.allgather((node.node_id, node.statistics().pages_in)))
    seconds = time.perf_counter() - started

    if node.rank == 0:
        task = len(ForkingPickler.dumps(blocks[0]))
        print(f"a task has {task} bytes and refers to {blocks[0][0].nbytes} bytes of the picture")
        print(f"{seconds:.3f} s, {len(blocks)} blocks, {sum(moved.values())} pages moved between nodes")
        if options.check:
            expected = np.empty((size, size), "u1")
            paint(expected, 0, size)
            if not (np.array_equal(picture, expected) and np.array_equal(colours, count(expected))):
                sys.exit("wrong: the result differs from plain numpy")
            print("checked: the result equals that of plain numpy, bit for bit")


if __name__ == "__main__":
    main()
