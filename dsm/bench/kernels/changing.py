"""The kernels whose sharing changes: data moves, is overwritten, or passes from node to node under locks.

They have the same three versions as the kernels in `steady`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

from dsm.bench.kernels.steady import dominant_matrix, final_grid, gather, grid_rows, noise, solver, sweep
from dsm.bench.kernels.trial import Kernel, Shared, Trial

# -- drift: each step smooths a band of `size` rows that moves down, so a row's rank keeps changing --------

_DRIFT = 4


def _plate(trial: Trial) -> Any:
    return noise(40, trial.size + _DRIFT * trial.steps + 2, trial.size)


def _band(trial: Trial, step: int, rank: int) -> range:
    """Return the rows that a rank computes in a step."""
    top = 1 + _DRIFT * step
    return range(top + trial.size * rank // trial.ranks, top + trial.size * (rank + 1) // trial.ranks)


def _smoothed(field: Any, rows: range) -> Any:
    around = field[rows.start - 1 : rows.stop + 1]
    return 0.5 * around[1:-1] + 0.25 * (around[:-2] + around[2:])


def drift(trial: Trial, shared: Shared) -> Any:
    start = _plate(trial)
    field, own = shared.array("field", start.shape), trial.part(len(start))
    field[own] = start[own]
    with trial.timed():
        for step in trial.each_step():
            rows = _band(trial, step, trial.rank)
            new = _smoothed(field, rows)
            trial.barrier()
            field[rows.start : rows.stop] = new
            trial.barrier()
    return field[1 + _DRIFT * (trial.steps - 1) :][: trial.size]


def _drift_mpi(trial: Trial, world: Any) -> Any:
    """Every rank has all initial values, so only computed rows travel."""
    field, ranks = _plate(trial), range(trial.ranks)

    def overlap(step: int, writer: int, reader: int) -> tuple[int, int]:
        written, read = _band(trial, step, writer), _band(trial, step + 1, reader)
        first, last = max(written.start, read.start - 1), min(written.stop, read.stop + 1)
        return max(last - first, 0) * trial.size, first * trial.size

    with trial.timed():
        for step in trial.each_step():
            rows = _band(trial, step, trial.rank)
            new = _smoothed(field, rows)
            counts, starts = np.transpose([overlap(step, trial.rank, it) for it in ranks])
            sent = counts, np.where(counts, starts - rows.start * trial.size, 0)
            received = tuple(np.transpose([overlap(step, it, trial.rank) for it in ranks]))
            world.Alltoallv((new, sent), (field, received))
    return gather(world, new)


def _drift_numpy(trial: Trial) -> Any:
    field = _plate(trial)
    for step in trial.each_step():
        rows = range(1 + _DRIFT * step, 1 + _DRIFT * step + trial.size)
        new = field[rows.start : rows.stop] = _smoothed(field, rows)
    return new


# -- radix: each step sorts `size` keys from each rank by one byte, and stores them in their new places ----

_DIGITS = 256


def draw_keys(size: int, rank: int) -> Any:
    return np.random.default_rng(50 + rank).integers(2**32, size=size, dtype="u4")


def by_digit(keys: Any, step: int) -> tuple[Any, Any]:
    """Return the keys in the stable order of a step's digit, and how often each digit occurs."""
    digits = (keys >> 8 * step).astype("u1")
    return keys[digits.argsort(kind="stable")], np.bincount(digits, minlength=_DIGITS)


def _first_places(counts: Any, rank: int) -> Any:
    """Return where a rank's keys of each digit belong.  `counts` is by digit, then by rank."""
    return (counts.cumsum().reshape(counts.shape) - counts)[:, rank]


def cuts_between_ranks(trial: Trial, counts: Any) -> Any:
    """Return the positions in this rank's sorted keys at which each rank's part of the result begins."""
    borders = trial.size * np.arange(trial.ranks + 1)[:, None]
    return np.clip(borders - _first_places(counts, trial.rank), 0, counts[:, trial.rank]).sum(axis=1)


def _radix(trial: Trial, shared: Shared) -> Any:
    old, new = (shared.array(name, trial.size * trial.ranks, "u4") for name in ("even", "odd"))
    counts, own = shared.array("counts", (_DIGITS, trial.ranks), "i8"), trial.part(len(old))
    old[own] = new[own] = draw_keys(trial.size, trial.rank)
    with trial.timed():
        for step in trial.each_step():
            keys, counts[:, trial.rank] = by_digit(old[own], step)
            trial.barrier()
            pieces = np.split(keys, counts[:-1, trial.rank].cumsum())
            for place, piece in zip(_first_places(counts, trial.rank), pieces, strict=True):
                new[place : place + len(piece)] = piece
            trial.barrier()
            old, new = new, old
    return old


def _radix_mpi(trial: Trial, world: Any) -> Any:
    keys, counts = draw_keys(trial.size, trial.rank), np.empty((trial.ranks, _DIGITS), "i8")
    received = np.empty(trial.ranks, "i8")
    with trial.timed():
        for step in trial.each_step():
            ordered, own = by_digit(keys, step)
            world.Allgather(own, counts)
            sent = np.diff(cuts_between_ranks(trial, counts.T))
            world.Alltoall(sent, received)
            world.Alltoallv((ordered, sent), (keys, received))
            keys = by_digit(keys, step)[0]
    return gather(world, keys)


def _radix_numpy(trial: Trial) -> Any:
    keys = np.concatenate([draw_keys(trial.size, rank) for rank in range(trial.ranks)])
    for step in trial.each_step():
        keys = by_digit(keys, step)[0]
    return keys


# -- quicksort: each step sorts `size` keys of rank 0; the unsorted ranges wait on a locked stack ----------

_LEAVES = 256


def _halve(keys: Any, leaf: int, then: Callable[[int, int], object]) -> None:
    """Sort at most the lowest `leaf` keys.  Call `then` with the start and length of each other range."""
    while len(keys) > leaf:
        middle = len(keys) // 2
        keys.partition(middle)
        then(middle, len(keys) - middle)
        keys = keys[:middle]
    keys.sort()


def sort_alone(keys: Any, size: int) -> None:
    _halve(keys, size // _LEAVES + 1, lambda start, length: sort_alone(keys[start:][:length], size))


def _quicksort(trial: Trial, shared: Shared) -> Any:
    table = shared.array("keys", (trial.steps, trial.size))
    stacks = [_Stack(shared, f"stack {step}") for step in range(trial.steps)]
    if trial.rank == 0:
        table[:] = noise(60, *table.shape)
        for stack in stacks:
            stack.push(0, trial.size)
    with trial.timed():
        for step in trial.each_step():
            stacks[step].drain(table[step])
    return table


class _Stack:
    """The unsorted ranges of an array."""

    def __init__(self, shared: Shared, name: str) -> None:
        self._ranges = shared.array(f"{name} ranges", (2 * _LEAVES, 2), "i8")
        #: The ranges on the stack, and those that are not sorted yet.
        self._counts = shared.array(f"{name} counts", 2, "i8")
        self._changed = shared.open("condition", name)

    def push(self, start: int, length: int) -> None:
        with self._changed:
            self._ranges[self._counts[0]] = start, length
            self._counts += 1
            self._changed.notify()

    def drain(self, keys: Any) -> None:
        """Sort ranges until all are sorted."""
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._counts[0] or not self._counts[1])
                if not self._counts[1]:
                    return
                self._counts[0] -= 1
                start, length = self._ranges[self._counts[0]].tolist()
            self._sort(keys, start, length)

    def _sort(self, keys: Any, start: int, length: int) -> None:
        _halve(keys[start:][:length], len(keys) // _LEAVES + 1, lambda at, rest: self.push(start + at, rest))
        with self._changed:
            self._counts[1] -= 1
            if not self._counts[1]:
                self._changed.notify_all()


def _tree_of_ranks(trial: Trial) -> list[tuple[int, int, int]]:
    """Return the (first, middle, end) ranks of each halving that narrows all ranks down to this one."""
    first, end, levels = 0, trial.ranks, []
    while end - first > 1:
        middle = (first + end) // 2
        levels.append((first, middle, end))
        first, end = (first, middle) if trial.rank < middle else (middle, end)
    return levels


def _quicksort_mpi(trial: Trial, world: Any) -> Any:
    """The first ranges go down a fixed tree of ranks, and then stay."""
    table, borders = (
        noise(60, trial.steps, trial.size),
        np.arange(trial.ranks + 1) * trial.size // trial.ranks,
    )
    with trial.timed():
        for step in trial.each_step():
            for first, middle, end in _tree_of_ranks(trial):
                keys, cut = table[step, borders[first] : borders[end]], borders[middle] - borders[first]
                if trial.rank == first:
                    keys.partition(cut)
                    world.Send(keys[cut:], middle)
                elif trial.rank == middle:
                    world.Recv(keys[cut:], first)
            sort_alone(table[step, trial.part(trial.size)], trial.size)
    parts = world.gather(table[:, trial.part(trial.size)])
    return parts and np.hstack(parts)


def _quicksort_numpy(trial: Trial) -> Any:
    return np.sort(noise(60, trial.steps, trial.size))


# -- search: ranks take short steps from a locked queue, and keep the best value under another lock --------


def _search(trial: Trial, shared: Shared) -> Any:
    taken, best, solve = shared.array("taken", 1, "i8"), shared.array("best", 1), solver(trial.size)
    queue_lock, best_lock = shared.open("lock", "queue"), shared.open("lock", "best")
    with trial.timed():
        while True:
            with queue_lock:
                if (task := int(taken[0])) == trial.steps:
                    break
                taken[0] = task + 1
            if trial.on_step is not None:
                trial.on_step(task)
            value = solve(task).sum()
            with best_lock:
                best[0] = max(best[0], value)
    return [taken[0], best[0]]


def _search_mpi(trial: Trial, world: Any) -> Any:
    """The steps have a fixed schedule, and the ranks compare their values only at the end."""
    solve = solver(trial.size)
    with trial.timed():
        values = [solve(task).sum() for task in range(trial.rank, trial.steps, trial.ranks)]
        counts, bests = zip(*world.allgather((len(values), max(values, default=0))), strict=True)
    return [sum(counts), max(bests)]


def _search_numpy(trial: Trial) -> Any:
    return [trial.steps, max(row.sum() for row in map(solver(trial.size), trial.each_step()))]


# -- cholesky: a matrix of tiles with `size` rows is factored without barriers; events mark finished rows --


def tile_rows(trial: Trial) -> Any:
    """Return a positive definite matrix, as one row of tiles for each step."""
    matrix = dominant_matrix(trial.size * trial.steps)
    return (matrix + matrix.T).reshape(trial.steps, trial.size, -1)


def factor_diagonal(row: Any, step: int) -> None:
    done, tile, rest = np.hsplit(row, [step * len(row), (step + 1) * len(row)])
    tile[:], rest[:] = np.linalg.cholesky(tile - done @ done.T), 0


def factor_column(trial: Trial, own: Any, finished: Any, step: int) -> None:
    """Compute a step's tile in each of a rank's rows below the diagonal."""
    left, right = step * trial.size, (step + 1) * trial.size
    inverse = np.linalg.inv(finished[:, left:right]).T
    for row in own[(step - trial.rank) // trial.ranks + 1 :]:
        row[:, left:right] = (row[:, left:right] - row[:, :left] @ finished[:, :left].T) @ inverse


def _cholesky(trial: Trial, shared: Shared) -> Any:
    start = tile_rows(trial)
    rows, done = (
        shared.array("rows", start.shape),
        [shared.open("event", str(it)) for it in range(len(start))],
    )
    own = rows[trial.rank :: trial.ranks]
    own[:] = start[trial.rank :: trial.ranks]
    with trial.timed():
        for step in trial.each_step():
            if step % trial.ranks == trial.rank:
                factor_diagonal(rows[step], step)
                done[step].set()
            done[step].wait()
            factor_column(trial, own, rows[step], step)
    return rows


def _cholesky_mpi(trial: Trial, world: Any) -> Any:
    rows = tile_rows(trial)
    with trial.timed():
        for step in trial.each_step():
            if step % trial.ranks == trial.rank:
                factor_diagonal(rows[step], step)
            finished = rows[step, :, : (step + 1) * trial.size].copy()
            world.Bcast(finished, step % trial.ranks)
            factor_column(trial, rows[trial.rank :: trial.ranks], finished, step)
    for rank, own in enumerate(world.gather(rows[trial.rank :: trial.ranks]) or ()):
        rows[rank :: trial.ranks] = own
    return rows


def _cholesky_numpy(trial: Trial) -> Any:
    return np.linalg.cholesky(np.concatenate(tile_rows(trial)))


# -- strips: `stencil`, but divided by columns, so that the ranks share pages in every row -----------------


def _own_columns(trial: Trial) -> slice:
    """Return a rank's columns, with one more on each side."""
    inner = trial.part(trial.size - 2)
    return slice(inner.start, inner.stop + 2)


def _sweep_strip(trial: Trial, old: Any, new: Any) -> None:
    """Process as many points at a time as `stencil` does."""
    sweep(old, new, 1, trial.size - 1, rows=16 * trial.ranks)


def strips(trial: Trial, grids: Any) -> Any:
    (old, new), columns = grids, _own_columns(trial)
    filled = slice(columns.start + (trial.rank > 0), columns.stop - (trial.rank < trial.ranks - 1))
    old[:, filled] = new[:, filled] = grid_rows(0, trial.size, trial.size)[:, filled]
    with trial.timed():
        for _ in trial.each_step():
            _sweep_strip(trial, old[:, columns], new[:, columns])
            trial.barrier()
            old, new = new, old
    return old[:, 1:-1]


def _strips(trial: Trial, shared: Shared) -> Any:
    return strips(trial, shared.array("grids", (2, trial.size, trial.size)))


def _strips_mpi(trial: Trial, world: Any) -> Any:
    old, new = (grid_rows(0, trial.size, trial.size)[:, _own_columns(trial)].copy() for _ in range(2))
    sides = [it for it in ((trial.rank - 1, 1, 0), (trial.rank + 1, -2, -1)) if 0 <= it[0] < trial.ranks]
    border = np.empty(trial.size)
    with trial.timed():
        for _ in trial.each_step():
            _sweep_strip(trial, old, new)
            for other, inner, outer in sides:
                world.Sendrecv(new[:, inner].copy(), other, 0, border, other)
                new[:, outer] = border
            old, new = new, old
    parts = world.gather(old[:, 1:-1])
    return parts and np.hstack(parts)


def _strips_numpy(trial: Trial) -> Any:
    return final_grid(trial)[:, 1:-1]


CHANGING = {
    "drift": Kernel(drift, _drift_mpi, _drift_numpy, 800, 200),
    "radix": Kernel(_radix, _radix_mpi, _radix_numpy, 2_000_000, 3),
    "quicksort": Kernel(_quicksort, _quicksort_mpi, _quicksort_numpy, 12_000_000, 1),
    "search": Kernel(_search, _search_mpi, _search_numpy, 100, 1500),
    "cholesky": Kernel(_cholesky, _cholesky_mpi, _cholesky_numpy, 200, 15),
    "strips": Kernel(_strips, _strips_mpi, _strips_numpy, 1000, 40),
}
