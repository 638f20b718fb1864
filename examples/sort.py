"""Sort ten million integers with a parallel sample sort.

    dsm run -n 4 --nodes 2 examples/sort.py --check
    python examples/sort.py --keys 1000000

1. Each worker sorts its block of the keys and contributes evenly spaced keys of it to a sample.
2. The sorted sample gives the splitters: worker 0 gets all keys up to the first one, and so on.
3. Each worker collects its keys from all blocks, sorts them and writes them to their place in the result.

Every key moves between nodes at most once, in large pieces.  An in-place sort, such as quicksort, would move
a page for almost every swap across nodes.
"""

import argparse
import sys
import time

import numpy as np

import dsm

#: Keys in the sample from each worker: more of them make the workers' parts more equal.
SAMPLE = 64


def random_keys(first, last, seed=2026):
    """Return keys `first` to `last` of an endless random sequence.

    Each key is the sum of four random numbers, so most of them are near the middle of their range.
    """
    raw = np.random.PCG64(seed).advance(4 * first).random_raw(4 * (last - first))
    return (raw.reshape(-1, 4) >> np.uint64(35)).sum(axis=1).astype("i4")


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--keys", type=int, default=10_000_000, help="number of keys (10000000)")
    parser.add_argument("--page-size", type=int, default=65536, help="bytes: 4096 times a power of 2 (65536)")
    parser.add_argument("--consistency", choices=("sequential", "release"), default="release")
    parser.add_argument("--check", action="store_true", help="compare the result with numpy.sort")
    options = parser.parse_args()
    if options.keys < 0:
        parser.error("--keys must be at least 0")

    node = dsm.attach(consistency=options.consistency)
    rank, size = node.rank, node.size
    keys, result = (
        node.array(name, options.keys, "i4", page_size=options.page_size) for name in ("keys", "result")
    )

    span = node.part(keys)
    block = keys[span]
    block[:] = random_keys(span.start, span.stop)
    node.barrier()
    started = time.perf_counter()

    # Sort a copy: two blocks may share a page, and sorting in place would move it between their nodes often.
    block[:] = np.sort(block)
    chosen = np.arange(SAMPLE) * len(block) // SAMPLE
    sample = node.allgather(block[chosen] if len(block) else np.full(SAMPLE, np.iinfo("i4").max))

    splitters = np.sort(sample, axis=None)[SAMPLE::SAMPLE]
    cuts = np.r_[0, np.searchsorted(block, splitters, side="right"), len(block)]
    begins = np.array(node.allgather(span.start + cuts))  # [i, j]: where worker j's keys begin in block i

    parts = [keys[low:high] for low, high in begins[:, rank : rank + 2]]
    for part in parts:
        node.prefetch(part)  # fetch all of its pages at the same time
    mine = np.concatenate(parts)
    mine.sort()
    smaller = int((begins[:, rank] - begins[:, 0]).sum())  # number of keys in front of mine
    target = result[smaller : smaller + len(mine)]
    node.prefetch(target, write=True)
    target[:] = mine
    node.barrier()
    seconds = time.perf_counter() - started

    moved = dict(node.allgather((node.node_id, node.statistics().bytes_in)))
    if rank == 0:
        print(f"{options.keys} keys, workers: {size}, nodes: {len(moved)}")
        print(f"{seconds:.3f} s, {1e-6 * options.keys / seconds:.1f} million keys a second")
        megabytes = sum(moved.values()) / 2**20
        print(f"{megabytes:.1f} MiB moved between nodes; the keys have {keys.nbytes / 2**20:.1f} MiB")
        if options.check:
            if not np.array_equal(result, np.sort(random_keys(0, options.keys))):
                sys.exit("wrong: the result differs from numpy.sort")
            print("checked: the result equals that of numpy.sort")


if __name__ == "__main__":
    main()
