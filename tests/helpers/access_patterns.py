"""Programs that share a matrix in common patterns, and the pages that they need.

In each step, every worker writes its part under one pattern, and after a barrier reads a part under another.
"""

from __future__ import annotations

from random import Random
from typing import NamedTuple

import numpy as np

PAGE = 4096
COUNTED_STEPS = 5


def _share(length, rank, size):
    return slice(length * rank // size, length * (rank + 1) // size)


def _blocks(shape, rank, size, step):
    return [np.s_[_share(shape[0], rank, size), :]]


def _backwards(shape, rank, size, step):
    rows = range(shape[0])[_share(shape[0], rank, size)]
    return [np.s_[row, :] for row in reversed(rows)]


def _cyclic_rows(shape, rank, size, step):
    return [np.s_[rank::size, :]]


def _columns(shape, rank, size, step):
    return [np.s_[:, _share(shape[1], rank, size)]]


def _tiles(shape, rank, size, step):
    places = [(i, j) for i in range(8) for j in range(4) if (i + j) % size == rank]
    return [np.s_[_share(shape[0], i, 8), _share(shape[1], j, 4)] for i, j in places]


def _random_rows(shape, rank, size, step):
    rows = np.random.default_rng(step).choice(shape[0], (size, shape[0] // 16), replace=False)
    return [np.s_[rows[rank], :]]


#: Name -> the function that returns the indices of one rank in one step.  The ranks' items are disjoint.
PATTERNS = {
    function.__name__[1:]: function
    for function in (_blocks, _backwards, _cyclic_rows, _columns, _tiles, _random_rows)
}


class Program(NamedTuple):
    shape: tuple[int, int]
    writes: str
    reads: str
    consistency: str
    #: A rank reads the part of the rank that is this much higher.
    shift: int
    #: The bytes of the first steps do not count, because read-ahead must guess to learn where that is wrong.
    first_steps: int = 4

    @property
    def steps(self):
        return self.first_steps + COUNTED_STEPS

    def indices(self, rank, size, step, write):
        if write:
            return PATTERNS[self.writes](self.shape, rank, size, step)
        return PATTERNS[self.reads](self.shape, (rank + self.shift) % size, size, step)


def draw_program(seed, writes, consistency):
    random = Random(seed)
    width = random.choice((100, 512, 900, 2048, 5000))  # rows from a fifth of a page to ten pages
    return Program(
        (600_000 // width, width), writes, random.choice(list(PATTERNS)), consistency, random.randrange(2)
    )


def run(node, program):
    """Return the sums that this rank has read, and the bytes that its node got in each counted step."""
    matrix, sums = node.array("matrix", program.shape, "i8", consistency=program.consistency), []
    totals = []
    for step in range(program.steps):
        for index in program.indices(node.rank, node.size, step, True):
            matrix[index] = step * node.size + node.rank + 1
        node.barrier()
        sums.append(sum(matrix[index].sum() for index in program.indices(node.rank, node.size, step, False)))
        totals.append(node.statistics().message_bytes_in)  # after a barrier, planned pages are in flight
        node.barrier()
    if node.rank == 0:
        node.destroy("matrix")
    return sums, np.diff(totals)[-COUNTED_STEPS:]


def expect(program, size):
    """Return the sums of each rank, and the bytes that all ranks need in each counted step.

    A rank needs a page if it touches the page between two barriers, and another rank has changed the page
    since the rank's previous interval with it.
    """
    matrix, sums = np.zeros(program.shape, "i8"), [[] for _ in range(size)]
    page_of = np.arange(matrix.size).reshape(program.shape) * matrix.itemsize // PAGE
    is_stale, needed = np.zeros((size, page_of[-1, -1] + 1), bool), np.zeros(program.steps, int)
    for step in range(program.steps):
        for write in True, False:
            touched = np.zeros_like(is_stale)
            for rank in range(size):
                indices = program.indices(rank, size, step, write)
                for index in indices:
                    touched[rank, page_of[index]] = True
                    if write:
                        matrix[index] = step * size + rank + 1
                if not write:
                    sums[rank].append(sum(matrix[index].sum() for index in indices))
            changed_by_others = write & (touched.sum(axis=0) > touched)
            needed[step] += (touched & (is_stale | changed_by_others)).sum()
            is_stale = is_stale & ~touched | changed_by_others
    return sums, needed[-COUNTED_STEPS:] * PAGE
