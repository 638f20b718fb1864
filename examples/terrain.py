"""Smooth a real elevation model in shared memory, shade it and write a picture.

    dsm run -n 4 --nodes 2 examples/terrain.py --check
    python examples/terrain.py --size 1024

Each worker owns a block of rows.  In each sweep, every point becomes the mean of itself and its four
neighbours.  The workers read one array, write the other and swap the two at a barrier.  At the edge of its
block, a worker simply reads the neighbour's row: if the row is on another node, a page fault fetches it.
"""

import argparse
import sys
import time
from pathlib import Path

import matplotlib
import matplotlib.cbook
import matplotlib.image
import numpy as np

import dsm

STEP_X, STEP_Y = 74.4, 92.7  # metres between two points: 3 arc seconds at 36.6° north
LOWEST, HIGHEST = 236.0, 1076.0  # metres
EXAGGERATION = 5.0  # of the heights, for clearer shades
LIGHT = np.array([-1.0, -1.0, 2**0.5]) / 2.0  # from the north-west, 45° high; x east, y south, z up


def mirrored(points, size):
    """Return `size` indices that run forwards and backwards over `points`, so that tiles have no seams."""
    index = np.arange(size) % (2 * points)
    return np.minimum(index, 2 * points - 1 - index)


def heights(size, part):
    """Return a slice of the rows of the elevation model, tiled to size × size points."""
    with matplotlib.cbook.get_sample_data("jacksboro_fault_dem.npz") as model:
        elevation = model["elevation"].astype("f8")
    rows, columns = (mirrored(points, size) for points in elevation.shape)
    return elevation[np.ix_(rows[part], columns)]


def smooth(old, new, part):
    """Do one sweep over a slice of the rows; the border of the terrain does not change."""
    first, last = max(part.start, 1), min(part.stop, len(old) - 1)
    if first >= last:
        return  # more workers than rows
    total = old[first - 1 : last - 1, 1:-1] + old[first + 1 : last + 1, 1:-1]
    total += old[first:last, :-2]
    total += old[first:last, 2:]
    total += old[first:last, 1:-1]
    new[first:last, 1:-1] = total * 0.2


def shade(terrain, picture, part):
    """Paint a slice of the rows: the height gives the colour, the slope its brightness."""
    near = terrain[max(part.start - 1, 0) : part.stop + 1]  # with the rows above and below, if they exist
    near = np.pad(near, [(int(part.start == 0), int(part.stop >= len(terrain))), (1, 1)], mode="edge")
    east = EXAGGERATION * (near[1:-1, 2:] - near[1:-1, :-2]) / (2 * STEP_X)
    south = EXAGGERATION * (near[2:, 1:-1] - near[:-2, 1:-1]) / (2 * STEP_Y)
    light = (LIGHT[2] - LIGHT[0] * east - LIGHT[1] * south) / np.sqrt(1 + east**2 + south**2)
    light = np.clip(light, 0, 1)[..., np.newaxis]
    colours = matplotlib.colormaps["gist_earth"](np.linspace(0.25, 1, 256))[:, :3]
    height = np.clip((near[1:-1, 1:-1] - LOWEST) / (HIGHEST - LOWEST), 0, 1)
    colour = colours[(255 * height).astype("i4")]
    picture[part] = 255 * (2 * colour * light + colour**2 * (1 - 2 * light))  # "soft light"


def reference(size, sweeps):
    """Compute the same in one process with plain numpy."""
    whole = slice(0, size)
    old = heights(size, whole)
    new = old.copy()
    for _ in range(sweeps):
        smooth(old, new, whole)
        old, new = new, old
    picture = np.empty((size, size, 3), "u1")
    shade(old, picture, whole)
    return old, picture


def save(picture, path):
    """Write the picture to a file, or end with a message."""
    try:
        matplotlib.image.imsave(path, picture, format=path.suffix[1:] or "png")
    except OSError as error:
        sys.exit(f"cannot write the picture to {path}: {error.strerror or error}")


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--size", type=int, default=2048, help="points in each direction (2048)")
    parser.add_argument("--sweeps", type=int, default=20, help="number of sweeps (20)")
    parser.add_argument(
        "--output", type=Path, default="terrain.png", help="file of the picture (terrain.png)"
    )
    parser.add_argument("--consistency", choices=("sequential", "release"), default="release")
    parser.add_argument("--check", action="store_true", help="compare the result with plain numpy")
    options = parser.parse_args()
    size, sweeps = options.size, options.sweeps
    if size < 3 or sweeps < 0:
        parser.error("--size must be at least 3, and --sweeps at least 0")

    node = dsm.attach(consistency=options.consistency)
    old, new = node.array("old", (size, size)), node.array("new", (size, size))
    picture = node.array("picture", (size, size, 3), "u1")

    mine = node.part(old)
    old[mine] = new[mine] = heights(size, mine)
    node.barrier()

    started = time.perf_counter()
    for _ in range(sweeps):
        smooth(old, new, mine)
        node.barrier()
        old, new = new, old
    seconds = time.perf_counter() - started

    shade(old, picture, mine)
    moved = dict(node.allgather((node.node_id, node.statistics().pages_in)))  # also a barrier
    if node.rank == 0:
        save(picture, options.output)
        print(f"{size} × {size} points, {sweeps} sweeps, workers: {node.size}, nodes: {len(moved)}")
        print(f"{seconds:.3f} s, {sum(moved.values())} pages moved between nodes")
        print(f"the picture is in {options.output}")
        if options.check:
            terrain, painted = reference(size, sweeps)
            if not (np.array_equal(terrain, old) and np.array_equal(painted, picture)):
                sys.exit("wrong: the result differs from plain numpy")
            print("checked: the result equals that of plain numpy, bit for bit")


if __name__ == "__main__":
    main()
