"""Watch a simulation from other processes without slowing it down.

    dsm run -n 2 --nodes 2 examples/dashboard.py --check
    dsm run -n 4 --nodes 4 examples/dashboard.py
    python examples/dashboard.py --size 64 --steps 50

Rank 0 simulates how heat spreads over a plate and copies the plate to shared memory after each step.  The
other ranks read it a few times a second, and rank 1 draws the row through the middle of the hot spot.

With `consistency="bounded"`, what they read may be up to `--staleness` seconds old.  In return, the
simulation never waits for a reader.  Try `--consistency sequential` to see the difference.
"""

import argparse
import contextlib
import statistics
import sys
import time

import numpy as np

import dsm

BLOCKS = " ▁▂▃▄▅▆▇█"


def start(size):
    """Return a cold plate with a hot edge and a hot spot."""
    plate = np.zeros((size, size))
    plate[0] = 100.0
    plate[size // 3 : size // 2, size // 3 : size // 2] = 100.0
    return plate


def spread(plate):
    """Do one step: heat flows between neighbouring points."""
    around = plate[:-2, 1:-1] + plate[2:, 1:-1] + plate[1:-1, :-2] + plate[1:-1, 2:]
    plate[1:-1, 1:-1] += 0.2 * (around - 4 * plate[1:-1, 1:-1])


def simulate(plate, field, clock, steps, lock):
    """Do some steps and publish each one; return the seconds of every step."""
    seconds = []
    for _ in range(steps):
        began = time.perf_counter()
        spread(plate)
        with lock:
            field[...] = plate
            clock[:] = clock[0] + 1, time.monotonic()
        seconds.append(time.perf_counter() - began)
    return seconds


def watch(field, clock, last, rate, lock, draw):
    """Read the field until the last step is visible; return the step and the age in seconds of each read."""
    reads = []
    while not reads or reads[-1][0] < last:
        with lock:
            step, written = clock.tolist()
            reads.append((int(step), time.monotonic() - written))
            row = field[5 * len(field) // 12, :: max(1, len(field) // 50)].copy()
        if draw:
            heat = np.clip(row / 100 * len(BLOCKS), 0, len(BLOCKS) - 1).astype("i4")
            print(f"step {int(step):6} {''.join(BLOCKS[each] for each in heat)}", flush=True)
        time.sleep(1 / rate)
    return reads


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--size", type=int, default=512, help="points in each direction (512)")
    parser.add_argument("--steps", type=int, default=1000, help="steps without and with readers (1000)")
    parser.add_argument("--rate", type=float, default=10.0, help="reads per second (10)")
    parser.add_argument(
        "--staleness", type=float, default=0.1, help="largest age of a value in seconds (0.1)"
    )
    parser.add_argument("--consistency", choices=("bounded", "sequential", "release"), default="bounded")
    parser.add_argument("--check", action="store_true", help="compare the result with plain numpy")
    options = parser.parse_args()
    size, steps = options.size, options.steps
    if size < 3 or steps < 1 or options.rate <= 0:
        parser.error("--size must be at least 3, --steps at least 1, and --rate positive")

    node = dsm.attach()
    model = {"consistency": options.consistency}
    if options.consistency == "bounded":
        model["max_staleness"] = options.staleness
    field = node.array("field", (size, size), **model)
    clock = node.array("clock", 2, **model)  # number and time of the last step
    # Release consistency shows other workers' writes only after a synchronization, such as this lock.
    lock = node.lock("field") if options.consistency == "release" else contextlib.nullcontext()

    if node.rank == 0:
        plate, reads = start(size), []
        alone = simulate(plate, field, clock, steps, lock)
        node.barrier()
        watched = simulate(plate, field, clock, steps, lock)
    else:
        node.barrier()
        reads = watch(field, clock, 2 * steps, options.rate, lock, draw=node.rank == 1)
        if reads != sorted(reads, key=lambda read: read[0]):
            sys.exit("wrong: a read returned an older step than the one before it")
    oldest = node.allreduce(max((age for _, age in reads), default=0), "max")

    if node.rank == 0:
        print(f"median time of a step without readers: {1e3 * statistics.median(alone):.3f} ms")
        if node.size > 1:
            print(f"with {node.size - 1} reading: {1e3 * statistics.median(watched):.3f} ms")
            print(f"the oldest value that was read had been written {1e3 * oldest:.1f} ms before")
        if options.check:
            expected = start(size)
            for _ in range(2 * steps):
                spread(expected)
            if not np.array_equal(field, expected):
                sys.exit("wrong: the result differs from plain numpy")
            print("checked: the result equals that of plain numpy, bit for bit")


if __name__ == "__main__":
    main()
