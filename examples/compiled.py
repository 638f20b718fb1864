"""Relax a heated plate in a loop that numba compiles, with its barriers and its test for convergence.

    dsm run -n 4 --nodes 2 examples/compiled.py --check
    python examples/compiled.py --size 100

The method is successive over-relaxation.  It updates the grid in place, first the red points of a
checkerboard and then the black ones.  Each worker reads its neighbours' border rows straight from the shared
array, so the whole solver is one compiled function.
"""

import argparse
import sys
import time

import numpy as np

import dsm

try:
    import numba
except ImportError:
    sys.exit("this example needs numba: pip install numba")


@numba.njit
def sweep(grid, start, stop, color, factor):
    """Update the points of one color in some rows, and return the largest change."""
    largest = 0.0
    for i in range(start, stop):
        for j in range(1 + (i + color) % 2, grid.shape[1] - 1, 2):
            mean = (grid[i - 1, j] + grid[i + 1, j] + grid[i, j - 1] + grid[i, j + 1]) / 4
            change = factor * (mean - grid[i, j])
            grid[i, j] += change
            largest = max(largest, abs(change))
    return largest


@numba.njit
def relax(node, grid, factor, tolerance):
    """Iterate until no point changes by more than `tolerance`, and return the number of steps."""
    inner = len(grid) - 2
    start, stop = 1 + inner * node.rank // node.size, 1 + inner * (node.rank + 1) // node.size
    steps = 0
    while True:
        red = sweep(grid, start, stop, 0, factor)
        node.barrier()
        black = sweep(grid, start, stop, 1, factor)
        steps += 1
        if node.allreduce(max(red, black), "max") <= tolerance:
            return steps


def reference(size, factor, steps):
    """Return the grid after the same steps in one process."""
    grid = np.zeros((size, size))
    grid[0] = 100
    for color in [0, 1] * steps:
        sweep(grid, 1, size - 1, color, factor)
    return grid


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--size", type=int, default=500, help="rows and columns of the grid (500)")
    parser.add_argument("--consistency", choices=("sequential", "release"), default="release")
    parser.add_argument("--check", action="store_true", help="compare the result with that of one process")
    options = parser.parse_args()
    size = options.size
    if size < 3:
        parser.error("--size must be at least 3")

    node = dsm.attach(consistency=options.consistency)
    grid, factor = node.array("plate", (size, size)), 2 / (1 + np.sin(np.pi / (size - 1)))
    relax(node, np.zeros((3, 3)), factor, 1.0)  # compiles it
    if node.rank == 0:
        grid[0] = 100
    node.barrier()

    started = time.perf_counter()
    steps = relax(node, grid, factor, 1e-6)
    seconds = time.perf_counter() - started

    if node.rank == 0:
        print(f"{size} × {size}, workers: {node.size}")
        print(f"{steps} steps in {seconds:.3f} s; the centre has {grid[size // 2, size // 2]:.3f} degrees")
        if options.check:
            if not np.array_equal(grid, reference(size, factor, steps)):
                sys.exit("wrong: the result differs from that of one process")
            print("checked: the result equals that of one process, bit for bit")


if __name__ == "__main__":
    main()
