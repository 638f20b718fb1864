"""The kernels, rewritten with collective operations, rows by index and array options.

They compute with the same functions as the plain versions, and none is longer than its MPI version.
"""

from collections.abc import Callable
from typing import Any

import numpy as np

from dsm.bench.kernels import changing
from dsm.bench.kernels.steady import (
    BANDWIDTH,
    OUTPUTS,
    WIDTH,
    conjugate_gradients,
    consume,
    dominant_matrix,
    draw_batches,
    draw_layers,
    eliminate,
    grid_rows,
    learner,
    noise,
    produce,
    solver,
    sort_into_buckets,
    sweep,
    through_layers,
    vertices,
)
from dsm.bench.kernels.trial import Shared, Trial


def _stencil(trial: Trial, shared: Shared, node: Any) -> Any:
    (old, new), rows = shared.array("grids", (2, trial.size, trial.size)), node.part(trial.size)
    old[rows] = new[rows] = grid_rows(rows.start, rows.stop, trial.size)
    with trial.timed():
        for _ in trial.each_step():
            sweep(old, new, max(rows.start, 1), min(rows.stop, trial.size - 1))
            node.barrier()
            old, new = new, old
    return old[1:-1]


def _cg(trial: Trial, shared: Shared, node: Any) -> Any:
    direction = shared.array("direction", trial.size + 2 * BANDWIDTH)
    rows = node.part(direction[BANDWIDTH:-BANDWIDTH])
    padded = direction[rows.start : rows.stop + 2 * BANDWIDTH]
    return conjugate_gradients(trial, rows, padded, node.barrier, node.allreduce)


def _pagerank(trial: Trial, shared: Shared, node: Any) -> Any:
    rescore, scores = vertices(trial.size, node.part(trial.size)), np.ones(trial.size)
    with trial.timed():
        for _ in trial.each_step():
            np.concatenate(node.allgather(rescore(scores)), out=scores)
    return scores


def _gradient(trial: Trial, shared: Shared, node: Any) -> Any:
    model, learn = np.zeros((trial.size, OUTPUTS)), learner(trial.size, node.rank)
    with trial.timed():
        for _ in trial.each_step():
            model += node.allreduce(learn(model))
    return model


def _pipeline(trial: Trial, shared: Shared, node: Any) -> Any:
    frames, scene, results = shared.array("frames", (2, trial.size), align="rows"), noise(4, trial.size), []
    with trial.timed():
        for step in trial.each_step():
            if node.rank == node.size - 1:
                frames[step % 2] = produce(scene, step)
            node.barrier()
            if node.rank == 0:
                results.append(consume(frames[step % 2]))
    return results


def _transpose(trial: Trial, shared: Shared, node: Any) -> Any:
    rows = noise(5, trial.size, trial.size)[node.part(trial.size)]
    tiles, sums = shared.copy(np.hsplit(rows, node.size), page_size="1M"), np.full(rows.shape, 0.0)
    with trial.timed():
        for _ in trial.each_step():
            sums += np.concatenate([each[node.rank] for each in node.allgather(tiles)]).T
            node.barrier()
            tiles += 1.0
    return np.concatenate(node.allgather(sums))


def _buckets(trial: Trial, shared: Shared, node: Any) -> Any:
    keys = shared.copy(noise(20 + node.rank, trial.size), page_size="1M")
    with trial.timed():
        for _ in trial.each_step():
            pieces = node.allgather(np.split(keys, sort_into_buckets(keys, node.size).cumsum()[:-1]))
            bucket = np.concatenate([each[node.rank] for each in pieces])
            bucket.sort()
            node.barrier()
    return np.concatenate(node.allgather(bucket))


def _tasks(trial: Trial, shared: Shared, node: Any) -> Any:
    table, solve = shared.array("table", (trial.steps, trial.size)), solver(trial.size)
    with trial.timed():
        for task in node.tasks(trial.steps):
            table[task] = solve(task)
    return table


def _embedding(trial: Trial, shared: Shared, node: Any) -> Any:
    table, batches, layers = shared.array("table", (trial.size, WIDTH)), draw_batches(trial), draw_layers()
    table[node.part(table)] = 1
    with trial.timed():
        for step in trial.each_step():
            rows = batches[step, node.rank]
            node.add_at(table, rows, through_layers(node.take(table, rows), layers))
            node.barrier()
    return table[:, -1]


def _lu(trial: Trial, shared: Shared, node: Any) -> Any:
    matrix = shared.array("matrix", (trial.size, trial.size), align="rows")
    own = dominant_matrix(trial.size)[node.rank :: node.size].copy()
    with trial.timed():
        for step in trial.each_step():
            row, owner = divmod(step, node.size)
            pivot = node.broadcast(own[row, step:] if owner == node.rank else None, owner)
            eliminate(own, pivot, step, node.rank, node.size)
    matrix[node.rank :: node.size] = own
    node.barrier()
    return matrix


def _drift(trial: Trial, shared: Shared, node: Any) -> Any:
    """No operation would help."""
    return changing.drift(trial, shared)


def _radix(trial: Trial, shared: Shared, node: Any) -> Any:
    keys = changing.draw_keys(trial.size, node.rank)
    with trial.timed():
        for step in trial.each_step():
            ordered, own = changing.by_digit(keys, step)
            cuts = changing.cuts_between_ranks(trial, np.transpose(node.allgather(own)))
            keys = changing.by_digit(np.concatenate(node.alltoall(np.split(ordered, cuts[1:-1]))), step)[0]
    return np.concatenate(node.allgather(keys))


def _partition_at(keys: Any, borders: Any) -> None:
    """Like ``keys.partition(borders)``, which is several times slower with more than one border."""
    if len(borders):
        lower, (middle, *upper) = np.array_split(borders, [len(borders) // 2])
        keys.partition(middle)
        _partition_at(keys[:middle], lower)
        _partition_at(keys[middle:], np.array(upper) - middle)


def _quicksort(trial: Trial, shared: Shared, node: Any) -> Any:
    table, borders = noise(60, trial.steps, trial.size), np.arange(1, node.size) * trial.size // node.size
    parts = []
    with trial.timed():
        for step in trial.each_step():
            if node.rank == 0:
                _partition_at(table[step], borders)
            parts.append(node.scatter(np.split(table[step], borders) if node.rank == 0 else None))
            changing.sort_alone(parts[-1], trial.size)
    return np.hstack(node.allgather(np.array(parts)))


def _search(trial: Trial, shared: Shared, node: Any) -> Any:
    solve = solver(trial.size)
    with trial.timed():
        values = [solve(task).sum() for task in node.tasks(trial.steps)]
        counts, bests = zip(*node.allgather((len(values), max(values, default=0))), strict=True)
    return [sum(counts), max(bests)]


def _cholesky(trial: Trial, shared: Shared, node: Any) -> Any:
    rows = changing.tile_rows(trial)
    with trial.timed():
        for step in trial.each_step():
            if step % node.size == node.rank:
                changing.factor_diagonal(rows[step], step)
            finished = node.broadcast(rows[step, :, : (step + 1) * trial.size], step % node.size)
            changing.factor_column(trial, rows[node.rank :: node.size], finished, step)
    for rank, own in enumerate(node.allgather(rows[node.rank :: node.size])):
        rows[rank :: node.size] = own
    return rows


def _strips(trial: Trial, shared: Shared, node: Any) -> Any:
    """The grids are in Fortran order, so each strip has its own pages."""
    return changing.strips(trial, shared.array("grids", (2, trial.size, trial.size)).swapaxes(1, 2))


#: Each is called with the run, its shared objects and the caller's node.
REWRITTEN: dict[str, Callable[[Trial, Shared, Any], Any]] = {
    "stencil": _stencil,
    "cg": _cg,
    "pagerank": _pagerank,
    "gradient": _gradient,
    "pipeline": _pipeline,
    "transpose": _transpose,
    "buckets": _buckets,
    "tasks": _tasks,
    "embedding": _embedding,
    "lu": _lu,
    "drift": _drift,
    "radix": _radix,
    "quicksort": _quicksort,
    "search": _search,
    "cholesky": _cholesky,
    "strips": _strips,
}
