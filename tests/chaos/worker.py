"""The worker of a chaos job: ``python -m chaos.worker JOURNAL OPTIONS PARENT``.

It makes random steps until it reads ``stop`` from standard input: it updates cells under their lock, reads
cells without it, prefetches and pins.  The command ``barrier`` sends it to a barrier.  It handles errors as
the documentation advises:

* `PageTimeoutError`: repeat the access.
* `PageLostError`: do not use the cell or lock again.
* `OwnerDiedError`: repair the cells of the lock.
* `BrokenBarrierError`: use no more barriers.
* `NodeLostError`: exit with `NODE_LOST_STATUS`.
"""

from __future__ import annotations

import faulthandler
import json
import os
import random
import signal
import sys
import time
from collections.abc import Callable
from typing import Any, TypedDict

import numpy as np

import dsm
from chaos import cells
from chaos.cells import Value
from chaos.journal import NODE_LOST_STATUS, Journal, StepKind, StepOutcome, outcome_of
from dsm.system.processes.parent_death import kill_on_parent_death

#: Seconds of the timed waits for a lock.
LOCK_TIMEOUT_S = 0.5
#: Seconds after which the worker stops to repeat an access that times out.  No stop in any plan lasts that
#: long.
_GIVE_UP_S = 90.0
_TURN_S = 0.004


class Options(TypedDict):
    """The options of a worker, passed as JSON."""

    seed: str
    home: str | int
    page_size: int


class ChaosWorker:
    """The steps of one worker."""

    def __init__(self, node: dsm.Node, journal: Journal, options: Options) -> None:
        self._node = node
        self._journal = journal
        self._random = random.Random(f"{options['seed']}/{node.rank}")
        page_size = options["page_size"]
        self._array: np.ndarray[Any, Any] = node.array(
            "cells", cells.words(page_size), "i8", page_size=page_size, home=options["home"]
        )
        self._words = [cells.first_word(cell, page_size) for cell in range(cells.CELLS)]
        self._locks = [node.lock(f"group {group}") for group in range(cells.GROUPS)]
        #: Locks and cells that this worker has found to be lost.
        self._lost_locks: set[int] = set()
        self._lost_cells: set[int] = set()
        self._barrier_broken = False
        self._rounds = 0
        self._writer = node.rank + 1

    # -- steps -------------------------------------------------------------------------------------------

    def _step(
        self, kind: StepKind, which: int, function: Callable[[], Any], words: Value = (0, 0, 0)
    ) -> tuple[StepOutcome, Any]:
        """Make one step, and record its begin and end.  `NodeLostError` is raised again."""
        self._journal.write(kind, StepOutcome.BEGIN, which, *words)
        try:
            result = function()
            self._node.check()
        except dsm.DSMError as error:
            outcome = outcome_of(error)
            self._journal.write(kind, outcome, which)
            if outcome in (StepOutcome.NODE_LOST, StepOutcome.OTHER):
                raise
            return outcome, None
        if kind in (StepKind.READ, StepKind.LOOK):
            words = result
        self._journal.write(kind, StepOutcome.OK, which, *words)
        return StepOutcome.OK, result

    def _insist(
        self, kind: StepKind, cell: int, function: Callable[[], Any], words: Value = (0, 0, 0)
    ) -> tuple[StepOutcome, Any]:
        """Repeat an access until it succeeds, or the page is lost."""
        deadline = time.monotonic() + _GIVE_UP_S
        while True:
            outcome, result = self._step(kind, cell, function, words)
            if outcome != StepOutcome.PAGE_TIMEOUT or time.monotonic() > deadline:
                return outcome, result

    def _value(self, cell: int) -> Value:
        array, word = self._array, self._words[cell]
        return int(array[word]), int(array[word + 1]), int(array[word + 2])

    def _put(self, cell: int, value: Value) -> None:
        array, word = self._array, self._words[cell]
        array[word] = value[0]
        array[word + 1] = value[1]
        array[word + 2] = value[2]

    # -- turns -------------------------------------------------------------------------------------------

    def turn(self) -> None:
        """Make a random step."""
        kind = self._random.random()
        if kind < 0.6:
            group = self._random.randrange(cells.GROUPS)
            few = self._random.sample(
                cells.MEMBERS[group], self._random.randint(1, len(cells.MEMBERS[group]))
            )
            self.update(group, few)
        elif kind < 0.92:
            self._look(self._random.randrange(cells.CELLS))
        else:
            self._bulk(StepKind.PREFETCH if kind < 0.96 else StepKind.PIN)

    def update(self, group: int, few: list[int] | tuple[int, ...], write: bool = True) -> None:
        """Update some cells under their lock, or only read them."""
        if group in self._lost_locks:
            return
        timeout = self._random.choice((None, LOCK_TIMEOUT_S))
        outcome = self._acquire(group, timeout)
        if outcome not in (StepOutcome.OK, StepOutcome.OWNER_DIED):
            return
        if outcome == StepOutcome.OWNER_DIED:
            self._repair(group)
        for cell in few:
            self._update_cell(cell, write)
        self._step(StepKind.RELEASE, group, self._locks[group].release)

    def _acquire(self, group: int, timeout: float | None) -> StepOutcome:
        milliseconds = -1 if timeout is None else int(timeout * 1000)

        def acquire() -> None:
            if not self._locks[group].acquire(timeout):
                raise dsm.WaitTimeoutError("not in time")

        outcome, _ = self._step(StepKind.ACQUIRE, group, acquire, (milliseconds, 0, 0))
        if outcome == StepOutcome.PAGE_LOST:
            self._lost_locks.add(group)
        return outcome

    def _repair(self, group: int) -> None:
        """Repair the cells of a dead holder, and mark the lock as consistent."""
        for cell in cells.MEMBERS[group]:
            self._update_cell(cell, False, repairing=True)
        self._locks[group].consistent()

    def _update_cell(self, cell: int, write: bool, repairing: bool = False) -> None:
        if cell in self._lost_cells:
            return
        outcome, value = self._insist(StepKind.READ, cell, lambda: self._value(cell))
        if outcome != StepOutcome.OK:
            self._lose(cell, outcome, repairing)
            return
        if not write and cells.is_whole(cell, value):
            return
        counter = value[1] + 1
        new = (self._writer, counter, cells.checksum(cell, self._writer, counter))
        outcome, _ = self._insist(StepKind.WRITE, cell, lambda: self._put(cell, new), new)
        if outcome != StepOutcome.OK:
            self._lose(cell, outcome, True)

    def _lose(self, cell: int, outcome: StepOutcome, may_be_half: bool) -> None:
        """Give up on a cell that this worker cannot read or write."""
        if may_be_half:
            self._journal.write(StepKind.ABANDON, outcome, cell)
        if outcome == StepOutcome.PAGE_LOST:
            self._lost_cells.add(cell)

    def _look(self, cell: int) -> None:
        # This includes cells that the worker has lost, because a copy on this node stays readable.
        self._step(StepKind.LOOK, cell, lambda: self._value(cell))

    def _bulk(self, kind: StepKind) -> None:
        cell = self._random.randrange(cells.CELLS)
        part = self._array[self._words[cell] : self._words[cell] + 3]
        write = self._random.random() < 0.5

        def pin() -> None:
            with self._node.pin(part, write=write):
                pass

        if kind == StepKind.PIN:
            self._step(kind, cell, pin)
        else:
            self._step(kind, cell, lambda: self._node.prefetch(part, write=write))

    def barrier(self) -> None:
        """Wait at the barrier, unless it has broken before."""
        self._rounds += 1
        if not self._barrier_broken:
            outcome, _ = self._step(StepKind.BARRIER, self._rounds, self._node.barrier)
            self._barrier_broken = outcome != StepOutcome.OK

    def finish(self) -> None:
        """Read all cells once more, and leave."""
        for group in range(cells.GROUPS):
            self.update(group, cells.MEMBERS[group], write=False)
        self._step(StepKind.LEAVE, 0, self._node.close)


class Commands:
    """The commands on standard input.  Its end means ``stop``."""

    def __init__(self) -> None:
        os.set_blocking(0, False)
        self._text = b""

    def take(self) -> list[str]:
        """Return the lines that have arrived since the last call."""
        try:
            data = os.read(0, 4096)
        except BlockingIOError:
            return []
        *lines, self._text = (self._text + (data or b"stop\n")).split(b"\n")
        return [line.decode() for line in lines]


def main(journal_path: str, options: Options) -> int:
    """Run until the command to stop, or until the node is lost; return the exit status."""
    journal = Journal(journal_path)
    commands = Commands()
    pause = random.Random()
    journal.write(StepKind.ATTACH, StepOutcome.BEGIN)
    try:
        node = dsm.attach()
        worker = ChaosWorker(node, journal, options)
        journal.write(StepKind.ATTACH, StepOutcome.OK)
        while True:
            for command in commands.take():
                if command == "barrier":
                    worker.barrier()
                else:
                    worker.finish()
                    return 0
            worker.turn()
            time.sleep(pause.random() * _TURN_S)
    except dsm.NodeLostError as error:
        print(f"worker ends: {error}", file=sys.stderr)
        return NODE_LOST_STATUS


if __name__ == "__main__":
    kill_on_parent_death(int(sys.argv[3]))
    faulthandler.register(signal.SIGUSR1, all_threads=True)
    sys.exit(main(sys.argv[1], json.loads(sys.argv[2])))
