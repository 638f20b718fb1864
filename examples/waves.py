"""Send a wave through a double slit, and draw it.  Only the import of numpy mentions dsm.

    python examples/waves.py
    dsm run -n 4 --nodes 2 examples/waves.py --check

Each rank computes its rows of every whole-array expression, and pages bring the rows at the borders.  With
`import numpy as np`, the script draws the same picture in one process.
"""

import argparse
import sys

import matplotlib.image

import dsm.numpy as np

SPEED = 0.7  # points per step; the scheme is stable below the square root of 1/2
WAVELENGTH = 0.025  # the side of the basin is 1


def basin(size):
    """Return where the water is, and its height in the two steps before the start."""
    y, x = np.meshgrid(np.linspace(-0.5, 0.5, size), np.linspace(0, 1, size), indexing="ij")
    is_water = (np.abs(x - 0.35) > 0.004) | (np.abs(np.abs(y) - 0.05) < 0.012)
    is_water[0] = is_water[-1] = is_water[:, 0] = is_water[:, -1] = False

    def packet(centre):
        return is_water * np.exp(-(((x - centre) / 0.1) ** 4)) * np.cos(2 * np.pi * (x - centre) / WAVELENGTH)

    return is_water, packet(0.18 - SPEED / (size - 1)), packet(0.18)


def force(u):
    """Return the acceleration of the inner points."""
    return SPEED**2 * (u[:-2, 1:-1] + u[2:, 1:-1] + u[1:-1, :-2] + u[1:-1, 2:] - 4 * u[1:-1, 1:-1])


def step(is_water, old, now):
    """Overwrite the older heights with the next ones."""
    old[1:-1, 1:-1] = is_water[1:-1, 1:-1] * (2 * now[1:-1, 1:-1] - old[1:-1, 1:-1] + force(now))
    return now, old


def energy(old, now):
    """Return the quantity that the scheme conserves."""
    return np.sum((now - old) ** 2) - np.sum(now[1:-1, 1:-1] * force(old))


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--size", type=int, default=1200, help="points in each direction (1200)")
    parser.add_argument("--steps", type=int, help="number of steps (0.9 times the size)")
    parser.add_argument("--output", default="waves.png", help="file of the picture (waves.png)")
    parser.add_argument("--check", action="store_true", help="check that the energy is conserved")
    options = parser.parse_args()
    size = options.size
    steps = int(0.9 * size) if options.steps is None else options.steps
    if size < 8 or steps < 0:
        parser.error("--size must be at least 8, and --steps at least 0")

    is_water, old, now = basin(size)
    before = energy(old, now)
    for _ in range(steps):
        old, now = step(is_water, old, now)
    after = energy(old, now)
    print(f"{size} × {size} points, {steps} steps, energy: {after:.6g}")

    picture = np.where(is_water, np.tanh(6 * now), np.nan)
    colours = matplotlib.colormaps["RdBu"].with_extremes(bad="black")
    try:
        matplotlib.image.imsave(options.output, picture, vmin=-1, vmax=1, cmap=colours)
    except OSError as error:
        sys.exit(f"cannot write the picture to {options.output}: {error.strerror or error}")
    if options.check:
        if not np.isclose(after, before, rtol=1e-9, atol=0):
            sys.exit(f"wrong: the energy has changed from {before} to {after}")
        print("checked: the energy is conserved, up to rounding")


if __name__ == "__main__":
    main()
