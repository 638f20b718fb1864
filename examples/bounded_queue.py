"""Pass items from producers to consumers through a bounded queue in shared memory.

    dsm run -n 4 --nodes 2 examples/bounded_queue.py
    dsm run -n 4 --nodes 2 examples/bounded_queue.py --items 2000 --slots 16

Item k goes into slot k mod `slots`.  Two atomic counters give out the item numbers, one to producers and one
to consumers, so two workers never get the same item.

Each slot also has an atomic turn, as in Dmitry Vyukov's bounded queue: 2r means that the slot is free for
round r, and 2r + 1 that it contains the item of round r.  A worker that loads a turn also sees everything
that was written before the turn was stored, so the queue needs no lock.

At the end, rank 0 checks that every item was consumed exactly once.
"""

import argparse
import sys
import time

import numpy as np

import dsm

#: One item and its producer.  Each slot fills a page of 4096 bytes, because nodes exchange whole pages.
SLOT = np.dtype({"names": ["item", "producer"], "formats": ["i8", "i8"], "itemsize": 4096})


def wait_for(turn, value):
    """Wait until an atomic has this value."""
    pause = 0.0
    while turn.load() != value:
        time.sleep(pause)
        pause = min(0.001, pause + 0.00005)


def produce(ring, turns, numbers, items, rank):
    """Put items into the ring until all are given out; return how many this worker has produced."""
    produced = 0
    while (item := numbers.fetch_add(1)) < items:
        cycle, slot = divmod(item, len(ring))
        wait_for(turns[slot], 2 * cycle)
        ring["item"][slot] = item * item
        ring["producer"][slot] = rank
        turns[slot].store(2 * cycle + 1)
        produced += 1
    return produced


def consume(ring, turns, numbers, items, seen):
    """Take items out of the ring until all are given out; count each one in `seen`."""
    while (item := numbers.fetch_add(1)) < items:
        cycle, slot = divmod(item, len(ring))
        wait_for(turns[slot], 2 * cycle + 1)
        if ring["item"][slot] != item * item:
            sys.exit(f"wrong: slot {slot} contains {ring['item'][slot]}, not {item * item}")
        seen[item] += 1
        turns[slot].store(2 * cycle + 2)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--items", type=int, default=1000, help="number of items (1000)")
    parser.add_argument("--slots", type=int, default=32, help="slots of the queue (32)")
    parser.add_argument("--consistency", choices=("sequential", "release"), default="sequential")
    options = parser.parse_args()
    if options.items < 0 or options.slots < 1:
        parser.error("--items must be at least 0, and --slots at least 1")

    node = dsm.attach()
    if node.size < 2:
        sys.exit("the queue needs a producer and a consumer: dsm run -n 2 examples/bounded_queue.py")
    ring = node.array("ring", options.slots, SLOT, consistency=options.consistency)
    turns = [node.atomic(f"turn {slot}") for slot in range(options.slots)]
    produced, seen = 0, np.zeros(options.items, "i8")  # how often this worker has consumed each item
    # The numbers need no ordering (relaxed): the turns order the accesses to the ring.
    to_produce, to_consume = (node.atomic(name, relaxed=True) for name in ("to produce", "to consume"))

    started = time.perf_counter()
    if node.rank % 2 == 0:
        produced = produce(ring, turns, to_produce, options.items, node.rank)
    else:
        consume(ring, turns, to_consume, options.items, seen)
    node.barrier()
    seconds = time.perf_counter() - started

    produced, consumed = node.allgather(produced), node.allgather(int(seen.sum()))
    times = node.allreduce(seen)
    if node.rank == 0:
        print(f"produced by each worker: {produced}, consumed: {consumed}")
        if not np.all(times == 1):
            sys.exit(
                f"wrong: {np.sum(times == 0)} items are missing, {np.sum(times > 1)} were consumed twice"
            )
        print(f"{options.items} items, each exactly once, {options.items / seconds:.0f} a second")


if __name__ == "__main__":
    main()
