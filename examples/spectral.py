"""Solve Poisson's equation in a periodic box with a distributed FFT.

    dsm run -n 4 --nodes 2 examples/spectral.py --check
    python examples/spectral.py --size 32

Each worker has a slab of the box, and transforms it along the two axes that it has whole.  `node.alltoall`
then transposes the slabs, so that each worker can transform the third axis.  In Fourier space, the equation
is a division.  Every block goes straight to its receiver, as with MPI's `Alltoallv`.
"""

import argparse
import sys
import time

import numpy as np

import dsm


def transpose(node, slab, split, join):
    """Divide axis `split` among the ranks, and make axis `join` whole."""
    parts = [node.part(slab.shape[split], rank=rank) for rank in range(node.size)]
    blocks = [slab[part] if split == 0 else slab[:, part] for part in parts]
    return np.concatenate(node.alltoall(blocks), axis=join)


def solve(node, source, size):
    """Return this rank's slab of the field whose Laplacian is `source`, and whose mean is zero."""
    modes = np.fft.fft(transpose(node, np.fft.rfftn(source, axes=(1, 2)), split=1, join=0), axis=0)
    k = np.fft.fftfreq(size, 1 / size)
    squares = k[:, None, None] ** 2 + k[node.part(size), None] ** 2 + k[: size // 2 + 1] ** 2
    modes /= np.where(squares, -squares, np.inf)
    modes = transpose(node, np.fft.ifft(modes, axis=0), split=0, join=1)
    return np.fft.irfftn(modes, (size, size), axes=(1, 2))


def known_solution(size, planes):
    """Return some planes of a smooth field, and of its Laplacian."""
    angles = np.arange(size) * 2 * np.pi / size
    x, y, z = angles[planes, None, None], angles[:, None], angles
    first, second = np.sin(x) * np.cos(2 * y) * np.sin(3 * z), np.cos(3 * x + y - 2 * z + 1)
    third = np.sin(2 * x - z) + 0 * y
    return first + second + third, -14 * (first + second) - 5 * third


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--size", type=int, default=128, help="points along each axis (128)")
    parser.add_argument("--check", action="store_true", help="compare the result with the exact solution")
    options = parser.parse_args()
    size = options.size
    if size < 8:
        parser.error("--size must be at least 8")

    node = dsm.attach()
    exact, source = known_solution(size, node.part(size))
    node.barrier()
    started = time.perf_counter()
    field = solve(node, source, size)
    error = node.allreduce(np.abs(field - exact).max(initial=0), "max")
    seconds = time.perf_counter() - started

    if node.rank == 0:
        print(f"{size} × {size} × {size}, workers: {node.size}")
        print(f"{seconds:.3f} s, largest error: {error:.1e}")
        if options.check:
            if not error < 1e-12:
                sys.exit("wrong: the result differs from the exact solution")
            print("checked: the result equals the exact solution, up to rounding")


if __name__ == "__main__":
    main()
