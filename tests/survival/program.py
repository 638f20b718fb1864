"""The workers' program.  In each round, it uses every kind of shared state and checks what it reads.

Workers note what dsm has confirmed to them in a journal outside dsm.  Every worker, also after the death of
the others, must then read at least these values.
"""

from __future__ import annotations

import math
import time
from contextlib import contextmanager

import numpy as np

import dsm

ENTRY = np.dtype([("round", "i8"), ("counter", "i8"), ("last_round", "i8"), ("longest_s", "f8")])
MODELS = ("sequential", "release")
#: Rows of each array, one page each.  Every worker writes its own column.
PAGES = 6


def open_journal(path, ranks, mode="r+"):
    return np.memmap(path, ENTRY, mode, shape=ranks)


class SurvivingProgram:
    def __init__(self, node, path):
        self.node, self.rank = node, node.rank
        self.journal = open_journal(path, node.size)
        self.grids = [node.array(each, (PAGES, 512), "i8", consistency=each, home="block") for each in MODELS]
        # Pages that no other node reads while their writer lives, so only a backup can save them.
        self.diaries = [
            node.array(f"{each} diary", (node.size, 512), "i8", consistency=each) for each in MODELS
        ]
        self.counter = node.array("counter", 1, "i8", consistency="release")
        self.rounds = [node.atomic(f"rounds {rank}") for rank in range(node.size)]
        self.lock = node.lock("counter")
        self.table = node.pages("rounds", count=node.size, page_length=8)
        self.heap = node.heap("scratch")
        self.round = 0

    def run(self, deadline=math.inf):
        self.node.barrier()
        while not 0 < self.journal["last_round"][0] <= self.round:
            self.round += 1
            if self.rank == 0 and time.monotonic() > deadline:
                self.journal["last_round"][0] = self.round
            for step in (self._write, self._read, self._count, self._edit, self._allocate, self.node.barrier):
                began = time.monotonic()
                step()
                longest = self.journal["longest_s"]
                longest[self.rank] = max(longest[self.rank], time.monotonic() - began)
        return list(self.node.alive)

    def _write(self):
        for grid, diary in zip(self.grids, self.diaries, strict=True):
            grid[:, self.rank] = diary[self.rank] = self.round
        before = self.rounds[self.rank].fetch_add(1)
        assert before == self.round - 1, f"the atomic was {before} in round {self.round}"
        self.journal["round"][self.rank] = self.round

    def _read(self):
        alive = self.node.alive
        for rank, confirmed in enumerate(self.journal["round"].tolist()):
            seen = [self.rounds[rank].load(), *(grid[:, rank].min() for grid in self.grids)]
            if rank not in alive:
                seen += [diary[rank].min() for diary in self.diaries]
            assert min(seen) >= confirmed, (
                f"rank {rank} released round {confirmed}, but this rank read {seen}"
            )

    @contextmanager
    def _locked(self):
        try:
            self.lock.acquire()
        except dsm.OwnerDiedError:
            self.lock.consistent()
        yield
        self.lock.release()

    def _count(self):
        with self._locked():
            confirmed, value = self.journal["counter"].max(), int(self.counter[0])
            self.counter[0] = value + 1
        # Checked after the release, which fails on a node that was declared dead while it held the lock.
        assert value >= confirmed, f"the counter went back from {confirmed} to {value}"
        self.journal["counter"][self.rank] = value + 1

    def _edit(self):
        with self.table.edit(self.rank) as page:
            page[:] = (int.from_bytes(page) + 1).to_bytes(8)
        assert self.table.read(self.rank) == (self.round.to_bytes(8), self.round)

    def _allocate(self):
        block = self.heap.alloc(64, manager="pooled" if self.round % 4 else "direct")
        assert not any(block.buffer)
        block.buffer[0] = 1
        block.free()


def work(node, path, deadline=math.inf):
    """Run rounds until the journal names the last one, or the deadline passes; return the living ranks."""
    return SurvivingProgram(node, path).run(deadline)
