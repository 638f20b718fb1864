"""Factorize a matrix that is larger than the memory limit, and continue after being killed.

    dsm run -n 2 --nodes 2 --memory 32M --spill . examples/factorize.py --check
    python examples/factorize.py --window 8

Add `--checkpoint saved --every 2s --resume` to the options of `dsm run`.  You can then kill the job at any
time and repeat the command, also with another number of workers or nodes.

Each row of the matrix X holds the heights in one small window of a real landscape: the elevation model of the
Jacksboro Fault in Tennessee, from matplotlib's sample data.  Non-negative matrix factorization finds a few
landforms H and weights W so that W H is close to X.  `--input` factorizes your own matrix instead.

A step makes one pass over X, and then updates H.  H is shared so that checkpoints include it.  The program
advances `node.step` after the barrier, where the state is complete.
"""

import argparse
import sys

import numpy as np

import dsm

BLOCK_BYTES = 1 << 20
TINY = 1e-12


def terrain_windows(width):
    """Return a view of all overlapping windows of the landscape, by row and column."""
    try:
        from matplotlib.cbook import get_sample_data
    except ImportError as error:
        sys.exit(f"{error}. This example needs matplotlib: pip install matplotlib")
    with get_sample_data("jacksboro_fault_dem.npz") as model:
        return np.lib.stride_tricks.sliding_window_view(model["elevation"], (width, width))


def relief(windows, rows):
    """Return rows of X: the heights above each window's lowest point, in metres."""
    heights = windows[np.divmod(np.arange(rows.start, rows.stop), windows.shape[1])]
    heights = heights.reshape(len(heights), -1)
    return heights - heights.min(axis=1, keepdims=True)


def blocks(x, part=slice(None)):
    """Return slices that divide a part of the rows into small blocks."""
    first, end, _ = part.indices(len(x))
    rows = max(1, BLOCK_BYTES // x[0].nbytes)
    return [slice(start, min(start + rows, end)) for start in range(first, end, rows)]


def first_guess(shape):
    return np.random.default_rng(0).uniform(0.1, 1, shape)


def update_weights(x, w, h, mine):
    """Improve some rows of W; return their contributions to WᵀX and WᵀW."""
    wx, ww, hh = np.zeros(h.shape), np.zeros((len(h), len(h))), h @ h.T
    for rows in mine:
        block = x[rows].astype("f8")
        if not (np.isfinite(block).all() and block.min() >= 0):
            sys.exit("cannot factorize the matrix: its values must be finite and not negative")
        w[rows] *= block @ h.T / (w[rows] @ hh + TINY)
        wx, ww = wx + w[rows].T @ block, ww + w[rows].T @ w[rows]
    return wx, ww


def reference(x, factors, steps):
    """Return H as computed by one process in private memory."""
    w, h = np.ones((len(x), factors)), first_guess((factors, x.shape[1]))
    for _ in range(steps):
        wx, ww = update_weights(x, w, h, blocks(x))
        h *= wx / (ww @ h + TINY)
    return h


def open_matrix(node, options):
    """Return X.  A resumed job already has its values."""
    if options.input:
        x = node.load(options.input, "x", page_size=65536)
        if x.ndim != 2 or not x.size or x.dtype.kind not in "iuf":
            sys.exit(f"cannot factorize {options.input}: it must contain a matrix of real numbers")
        return x
    windows = terrain_windows(options.window)
    x = node.array("x", (windows.shape[0] * windows.shape[1], options.window**2), "f4", page_size=65536)
    if node.step == 0:
        for rows in blocks(x, node.part(x)):
            x[rows] = relief(windows, rows)
    return x


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--input", help="a .npy file with a non-negative matrix")
    parser.add_argument("--window", type=int, default=16, help="width of a window of the landscape (16)")
    parser.add_argument("--factors", type=int, default=4, help="rows of H (4)")
    parser.add_argument("--steps", type=int, default=40, help="passes over the matrix (40)")
    parser.add_argument("--consistency", choices=("sequential", "release"), default="release")
    parser.add_argument("--check", action="store_true", help="compare the result with plain numpy")
    options = parser.parse_args()
    if not 2 <= options.window <= 300 or min(options.factors, options.steps) < 1:
        parser.error("--window must be from 2 to 300, and --factors and --steps at least 1")

    node = dsm.attach(consistency=options.consistency)
    x = open_matrix(node, options)
    w = node.array("w", (len(x), options.factors), fill=1, page_size=65536)
    h = node.array("h", (options.factors, x.shape[1]))
    mine = blocks(x, node.part(x))
    if node.step == 0 and node.rank == 0:
        h[:] = first_guess(h.shape)
    node.barrier()

    while node.step < options.steps:
        wx, ww = map(node.allreduce, update_weights(x, w, h, mine))
        if node.rank == 0:
            h *= wx / (ww @ h + TINY)
        node.barrier()
        node.step += 1
        if node.rank == 0:
            print(f"step {node.step} of {options.steps}")

    squares = node.allreduce(sum(np.square(x[rows] - w[rows] @ h).sum() for rows in mine))
    if node.rank == 0:
        error = np.sqrt(squares / x.size)
        print(
            f"{len(x)} × {x.shape[1]} ({x.nbytes / 2**20:.0f} MiB), {len(h)} factors, RMS error {error:.3f}"
        )
        if options.check:
            if not np.allclose(h, reference(x, len(h), node.step), rtol=1e-8):
                sys.exit("wrong: the result differs from plain numpy")
            print("checked: plain numpy finds the same factors")


if __name__ == "__main__":
    main()
