"""Programs whose accesses repeat between synchronizations, so that the managers learn prefetch plans.

Each program has its own barrier, because a planner remembers what earlier programs did.
"""

from __future__ import annotations

import os
import random
import time
from concurrent.futures import ThreadPoolExecutor

import numpy as np

from helpers.sequential_programs import ITEMS

#: Pages between two variables, so that read-ahead does not combine them.
_APART = 16


def pages_planned(node):
    """Return how many pages the plans of this node have fetched."""
    return node.statistics().pages_planned


def draw_pattern(random, ranks, pages):
    """Draw the phases of a period.  Each is a list of (rows, writer or None, readers)."""
    phases = []
    for _ in range(random.choice((1, 2, 2, 3, 4))):
        cuts = sorted(random.sample(range(pages + 1), 7))
        writers = [random.choice((None, *range(ranks))) for _ in cuts[1:]]
        readers = [random.sample(range(ranks), random.randint(1, ranks)) for _ in writers]
        phases.append(list(zip(map(slice, cuts, cuts[1:]), writers, readers, strict=False)))
    return phases


def periodic(node, seed, steps, page_size=4096, pages=64, threads=1):
    """Run two random patterns, one after the other, and check every value that is read.

    Ranks write runs of rows, and after a barrier other ranks read them.  A row is shorter than a page, so
    neighbouring runs share a page.
    """
    common = random.Random(seed)
    name = f"periodic {seed} {page_size} {threads}"
    home = common.choice(("first-touch", "block", "cyclic", 0))
    array = node.array(name, (pages, page_size // 8 - 3), "i8", page_size=page_size, home=home)
    expected = np.zeros((pages, 1), "i8")

    def write(rows, value):
        array[rows] = value

    def check(rows):
        assert (array[rows] == expected[rows]).all(), f"seed {seed}: wrong values in {rows}"

    with ThreadPoolExecutor(threads) as pool:
        each = pool.map if threads > 1 else map
        for half in range(2):
            phases = draw_pattern(common, node.size, pages)
            for step in range(half * steps + 1, (half + 1) * steps + 1):
                runs = phases[step % len(phases)]
                mine = [rows for rows, writer, _ in runs if writer == node.rank]
                list(each(write, mine, [step] * len(mine)))
                for rows, writer, _ in runs:
                    if writer is not None:
                        expected[rows] = step
                node.barrier(f"{name} barrier")
                list(each(check, [rows for rows, _, readers in runs if node.rank in readers]))
                node.barrier(f"{name} barrier")
    check(slice(None))
    node.barrier(f"{name} barrier")


def exchange(node, name, steps, is_reading=True, pages=32):
    """Each rank rewrites its block and, after a barrier, reads the next rank's block."""
    blocks = node.array(name, (node.size, pages, ITEMS), "i8")
    for step in range(1, steps + 1):
        blocks[node.rank] = step
        node.barrier(f"{name} barrier")
        assert not is_reading or (blocks[(node.rank + 1) % node.size] == step).all()
        node.barrier(f"{name} barrier")


def increment(node, name, steps, pages=32):
    """Increment a block of pages under a lock.  Return its final value."""
    block, lock = node.array(name, (pages, ITEMS), "i8"), node.lock(f"{name} lock")
    for _ in range(steps):
        with lock:
            assert (block == block[0, 0]).all()
            block += 1
        node.barrier(f"{name} barrier")
    return int(block[0, 0])


def litmus(node, name, threads, rounds):
    """Run a litmus test on the same two variables in each round; return what this rank read in each.

    `threads` maps ranks to strings, in which ``X`` and ``Y`` are writes and ``x`` and ``y`` are reads.
    A read gives 1 if it sees the write of its own round, and 0 if it sees that of the round before.
    """
    cells = node.array(name, (2 * _APART, ITEMS), "i8")[::_APART, 0]
    delays, seen = random.Random(node.rank), []
    for turn in range(rounds):
        node.barrier(f"{name} barrier")
        start_at = time.monotonic() + delays.choice((0, 0, 50e-6, 500e-6))
        while time.monotonic() < start_at:  # not a count: on a busy machine, each yield takes a time slice
            os.sched_yield()
        values = []
        for access in threads.get(node.rank, ""):
            if access.isupper():
                cells["XY".index(access)] = turn + 1
            else:
                values.append(int(cells["xy".index(access)]) - turn)
        seen.append(tuple(values))
        node.barrier(f"{name} barrier")
        if turn % 2:  # leaves copies that the next writes must invalidate
            assert cells.tolist() == [turn + 1] * 2
        node.barrier(f"{name} barrier")
    return seen


def peterson(node, name, rounds):
    """Let the first and the last rank count under Peterson's lock, on the same pages in each round."""
    cells = node.array(name, (5 * _APART, ITEMS), "i8", home="block")[::_APART, 0]
    turn, count, total = 2, 3, 4
    me = int(node.rank > 0)
    for _ in range(rounds):
        node.barrier(f"{name} barrier")
        for _ in range(2 if node.rank in (0, node.size - 1) else 0):
            cells[me] = 1
            cells[turn] = 1 - me
            while cells[1 - me] and cells[turn] == 1 - me:
                os.sched_yield()
            before = int(cells[count])
            os.sched_yield()
            cells[count] = before + 1
            cells[me] = 0
        node.barrier(f"{name} barrier")
        if node.rank == 0:
            cells[total] = cells[count]
        node.barrier(f"{name} barrier")
        assert cells[total] == cells[count]
    return int(cells[total])


def sum_in_turn(node, name, steps, has_flag):
    """Add up one value from each rank through a shared page.  With a flag, rank 0 must write first."""
    parts = node.array(name, node.size + 1, "i8")
    for step in range(1, steps + 1):
        if has_flag and step > steps // 2:  # by now, rank 0 has learned to wait for the others
            if node.rank == 0:
                parts[-1] = step
            while parts[-1] != step:
                os.sched_yield()
        parts[node.rank] = step * (node.rank + 1)
        node.barrier(name)
        assert parts[:-1].sum() == step * node.size * (node.size + 1) // 2
        node.barrier(name)


def update_in_place(node, name, steps):
    """Replace each item with the sum of itself and its neighbours.  The parts meet inside pages."""
    size = 20_000
    shared, expected = node.array(name, node.size * size + 2, "i8"), np.zeros(node.size * size + 2, "i8")
    near = shared[node.rank * size : (node.rank + 1) * size + 2]
    for _ in range(steps):
        sides = near[:-2] + near[2:]
        node.barrier(f"{name} barrier")
        near[1:-1] = near[1:-1] + sides + 1
        node.barrier(f"{name} barrier")
    for _ in range(steps):
        expected[1:-1] += expected[:-2] + expected[2:] + 1
    return bool((shared == expected).all())


def take_tasks(node, name, tasks):
    """Write one short row for each task from a counter, and return whether all rows are right."""
    rows, counter = node.array(name, (tasks, 50), "i8"), node.atomic(name)
    node.barrier(f"{name} barrier")
    while (task := counter.fetch_add(1)) < tasks:
        rows[task] += np.full(50_000, task + 1)[:50]
    node.barrier(f"{name} barrier")
    return bool((np.arange(1, tasks + 1) == rows.T).all())
