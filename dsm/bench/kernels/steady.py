"""The kernels in which the ranks share their data in the same way in every step."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import numpy as np

from dsm.bench.kernels.trial import Kernel, Shared, Trial


def noise(seed: int, *shape: int) -> Any:
    return np.random.default_rng(seed).random(shape)


def gather(world: Any, part: Any) -> Any:
    parts = world.gather(part)
    return parts and np.concatenate(parts)


def _swap_borders(world: Any, block: Any, width: int) -> None:
    """Fill the first and the last `width` items of `block` from the neighbouring ranks."""
    below, above = world.rank - 1, world.rank + 1
    if below >= 0:
        world.Sendrecv(block[width : 2 * width], below, 0, block[:width], below)
    if above < world.size:
        world.Sendrecv(block[-2 * width : -width], above, 0, block[-width:], above)


# -- stencil: Jacobi's method on `size` x `size` points; a rank reads one border row of each neighbour -----


def grid_rows(first: int, last: int, size: int) -> Any:
    """Return the initial values of some rows of the grid."""
    return (np.arange(first, last)[:, None] * 7919 + np.arange(size) * 104729) % 101.0


def inner_rows(size: int, rank: int, ranks: int) -> tuple[int, int]:
    """Return the (start, stop) range of a rank's rows, excluding the fixed border of the grid."""
    return 1 + (size - 2) * rank // ranks, 1 + (size - 2) * (rank + 1) // ranks


def sweep(old: Any, new: Any, first: int, last: int, rows: int = 16) -> None:
    """Average the four neighbours of each point.  Process `rows` rows at a time to stay in the cache."""
    for low in range(first, last, rows):
        high = min(low + rows, last)
        mean = new[low:high, 1:-1]
        np.add(old[low - 1 : high - 1, 1:-1], old[low + 1 : high + 1, 1:-1], out=mean)
        mean += old[low:high, :-2]
        mean += old[low:high, 2:]
        mean *= 0.25


def _stencil(trial: Trial, shared: Shared) -> Any:
    size = trial.size
    old, new = shared.array("even", (size, size)), shared.array("odd", (size, size))
    first, last = inner_rows(size, trial.rank, trial.ranks)
    low, high = first - (first == 1), last + (last == size - 1)
    old[low:high] = new[low:high] = grid_rows(low, high, size)
    with trial.timed():
        for _ in trial.each_step():
            sweep(old, new, first, last)
            trial.barrier()
            old, new = new, old
    return old[1:-1]


def _stencil_mpi(trial: Trial, world: Any) -> Any:
    first, last = inner_rows(trial.size, trial.rank, trial.ranks)
    old, new = (grid_rows(first - 1, last + 1, trial.size) for _ in range(2))
    with trial.timed():
        for _ in trial.each_step():
            sweep(old, new, 1, len(old) - 1)
            _swap_borders(world, new, 1)
            old, new = new, old
    return gather(world, old[1:-1])


def final_grid(trial: Trial) -> Any:
    """Return the whole grid after all steps."""
    old, new = (grid_rows(0, trial.size, trial.size) for _ in range(2))
    for _ in trial.each_step():
        sweep(old, new, 1, trial.size - 1)
        old, new = new, old
    return old


def _stencil_numpy(trial: Trial) -> Any:
    return final_grid(trial)[1:-1]


# -- cg: conjugate gradients with `size` unknowns; a step has a border exchange and two global sums --------

BANDWIDTH = 500


def conjugate_gradients(
    trial: Trial, rows: slice, padded: Any, exchange: Callable[[], object], add_up: Callable[[float], float]
) -> float:
    """Return the solution's squared length.  `padded` has the search direction and a border on each side."""

    def shifted(by: int) -> Any:
        return padded[BANDWIDTH + by : len(padded) - BANDWIDTH + by]

    residual = noise(1, trial.size)[rows].copy()
    solution, direction = np.zeros(len(residual)), shifted(0)
    direction[:] = residual
    with trial.timed():
        error = add_up(residual @ residual)
        for _ in trial.each_step():
            exchange()
            image = 4.01 * direction - shifted(-1) - shifted(1) - shifted(-BANDWIDTH) - shifted(BANDWIDTH)
            length = error / add_up(direction @ image)
            solution += length * direction
            residual -= length * image
            last_error, error = error, add_up(residual @ residual)
            direction[:] = residual + error / last_error * direction
    return add_up(float(solution @ solution))


def _cg(trial: Trial, shared: Shared) -> Any:
    direction, terms = (
        shared.array("direction", trial.size + 2 * BANDWIDTH),
        shared.array("terms", trial.ranks),
    )

    def add_up(term: float) -> float:
        terms[trial.rank] = term
        trial.barrier()
        total = float(terms.sum())
        trial.barrier()
        return total

    rows = trial.part(trial.size)
    padded = direction[rows.start : rows.stop + 2 * BANDWIDTH]
    return conjugate_gradients(trial, rows, padded, trial.barrier, add_up)


def _cg_mpi(trial: Trial, world: Any) -> Any:
    rows = trial.part(trial.size)
    padded = np.zeros(rows.stop - rows.start + 2 * BANDWIDTH)
    return conjugate_gradients(
        trial, rows, padded, lambda: _swap_borders(world, padded, BANDWIDTH), world.allreduce
    )


def _cg_numpy(trial: Trial) -> Any:
    return conjugate_gradients(trial, slice(None), np.zeros(trial.size + 2 * BANDWIDTH), lambda: None, float)


# -- pagerank: a rank reads `size` scores at random, and rewrites its block of them ------------------------


def vertices(size: int, block: slice) -> Callable[[Any], Any]:
    """Return the function that computes the next scores of a block of vertices from all current scores."""
    return _vertices(size, block.start, block.stop)


@functools.lru_cache(1)
def _vertices(size: int, first: int, last: int) -> Callable[[Any], Any]:
    sources = np.random.default_rng(2).integers(size, size=(8, size))[:, first:last].copy()
    bias = noise(3, size)[first:last]
    return lambda scores: bias + 0.85 * scores[sources].mean(axis=0)


def _pagerank(trial: Trial, shared: Shared) -> Any:
    old, new = shared.array("even", trial.size), shared.array("odd", trial.size)
    block = trial.part(trial.size)
    rescore = vertices(trial.size, block)
    old[block] = new[block] = 1.0
    with trial.timed():
        for _ in trial.each_step():
            new[block] = rescore(old)
            trial.barrier()
            old, new = new, old
    return old


def _pagerank_mpi(trial: Trial, world: Any) -> Any:
    rescore, scores = vertices(trial.size, trial.part(trial.size)), np.ones(trial.size)
    with trial.timed():
        for _ in trial.each_step():
            world.Allgather(rescore(scores), scores)
    return scores


def _pagerank_numpy(trial: Trial) -> Any:
    rescore, scores = vertices(trial.size, slice(None)), np.ones(trial.size)
    for _ in trial.each_step():
        scores = rescore(scores)
    return scores


# -- gradient: every rank reads a model with `size` inputs, then updates it under a lock -------------------

OUTPUTS, _SAMPLES = 100, 200


def learner(size: int, rank: int) -> Callable[[Any], Any]:
    """Return the function that computes a rank's update of the model."""
    inputs, targets = noise(10 + rank, _SAMPLES, size) - 0.5, noise(1000 + rank, _SAMPLES, OUTPUTS)
    return lambda model: inputs.T @ (targets - inputs @ model) * 1e-4


def _gradient(trial: Trial, shared: Shared) -> Any:
    model, lock = shared.array("model", (trial.size, OUTPUTS)), shared.open("lock", "model")
    learn = learner(trial.size, trial.rank)
    with trial.timed():
        for _ in trial.each_step():
            update = learn(model)
            trial.barrier()
            with lock:
                model += update
            trial.barrier()
    return model


def _gradient_mpi(trial: Trial, world: Any) -> Any:
    model, updates = np.zeros((2, trial.size, OUTPUTS))
    learn = learner(trial.size, trial.rank)
    with trial.timed():
        for _ in trial.each_step():
            world.Allreduce(learn(model), updates)
            model += updates
    return model


def _gradient_numpy(trial: Trial) -> Any:
    model = np.zeros((trial.size, OUTPUTS))
    learners = [learner(trial.size, rank) for rank in range(trial.ranks)]
    for _ in trial.each_step():
        model += sum(learn(model) for learn in learners)
    return model


# -- pipeline: the last rank passes frames of `size` values to rank 0, through a ring with two semaphores --

_BUFFERS = 4


def produce(scene: Any, step: int) -> Any:
    return np.sin(scene + step)


def consume(frame: Any) -> float:
    return float(np.cos(frame).sum())


def _pipeline(trial: Trial, shared: Shared) -> Any:
    ring, scene, results = shared.array("ring", (_BUFFERS, trial.size)), noise(4, trial.size), []
    empty, filled = shared.open("semaphore", "empty", _BUFFERS), shared.open("semaphore", "filled", 0)
    with trial.timed():
        for step in trial.each_step():
            if trial.rank == trial.ranks - 1:
                empty.acquire()
                ring[step % _BUFFERS] = produce(scene, step)
                filled.release()
            if trial.rank == 0:
                filled.acquire()
                results.append(consume(ring[step % _BUFFERS]))
                empty.release()
    return results


def _pipeline_mpi(trial: Trial, world: Any) -> Any:
    frame, scene, results = np.empty(trial.size), noise(4, trial.size), []
    with trial.timed():
        for step in trial.each_step():
            if trial.rank == trial.ranks - 1:
                world.Send(produce(scene, step), 0)
            elif trial.rank == 0:
                world.Recv(frame, trial.ranks - 1)
                results.append(consume(frame))
    return results


def _pipeline_numpy(trial: Trial) -> Any:
    scene = noise(4, trial.size)
    return [consume(produce(scene, step)) for step in trial.each_step()]


# -- transpose: a rank rewrites its rows of a `size` x `size` matrix, and reads its columns ----------------


def _transpose(trial: Trial, shared: Shared) -> Any:
    shape, block = (trial.size, trial.size), trial.part(trial.size)
    source, sums = shared.array("source", shape), shared.array("sums", shape)
    source[block], sums[block] = noise(5, *shape)[block], 0.0
    with trial.timed():
        for _ in trial.each_step():
            sums[block] += source[:, block].T
            trial.barrier()
            source[block] += 1.0
            trial.barrier()
    return sums


def _transpose_mpi(trial: Trial, world: Any) -> Any:
    rows = noise(5, trial.size, trial.size)[trial.part(trial.size)].copy()
    sums, columns = np.full(rows.shape, 0.0), np.full(rows.shape[::-1], 0.0)
    with trial.timed():
        for _ in trial.each_step():
            world.Alltoall(np.stack(np.hsplit(rows, trial.ranks)), columns)
            sums += columns.T
            rows += 1.0
    return gather(world, sums)


def _transpose_numpy(trial: Trial) -> Any:
    return trial.steps * (noise(5, trial.size, trial.size).T + (trial.steps - 1) / 2)


# -- buckets: a bucket sort of `size` keys from each rank; each step sorts them into new memory ------------


def sort_into_buckets(keys: Any, ranks: int) -> Any:
    """Sort the keys in place; return how many belong to each rank."""
    keys.sort()
    return np.diff(keys.searchsorted(np.linspace(0, 1, ranks + 1)))


def _buckets(trial: Trial, shared: Shared) -> Any:
    rank, ranks, keys = trial.rank, trial.ranks, noise(20 + trial.rank, trial.size)
    outputs = [shared.array(f"sorted {step}", trial.size * ranks) for step in range(trial.steps)]
    counts = shared.array("counts", (ranks, ranks), "i8")  # by bucket, then by sender
    with trial.timed():
        for step in trial.each_step():
            counts[:, rank] = own = sort_into_buckets(keys, ranks)
            trial.barrier()
            starts = np.concatenate(([0], counts.cumsum()))
            for bucket, piece in enumerate(np.split(keys, own.cumsum()[:-1])):
                start = starts[bucket * ranks + rank]
                outputs[step][start : start + len(piece)] = piece
            trial.barrier()
            outputs[step][starts[rank * ranks] : starts[(rank + 1) * ranks]].sort()
    return outputs[-1]


def _buckets_mpi(trial: Trial, world: Any) -> Any:
    keys = noise(20 + trial.rank, trial.size)
    with trial.timed():
        for _ in trial.each_step():
            sent = sort_into_buckets(keys, trial.ranks)
            received = np.empty_like(sent)
            world.Alltoall(sent, received)
            bucket = np.empty(received.sum())
            world.Alltoallv((keys, sent), (bucket, received))
            bucket.sort()
    return gather(world, bucket)


def _buckets_numpy(trial: Trial) -> Any:
    return np.sort([noise(20 + rank, trial.size) for rank in range(trial.ranks)], axis=None)


# -- tasks: a shared counter hands out the steps, and each writes a row of `size` values -------------------


def solver(size: int) -> Callable[[int], Any]:
    """Return the function that computes the row of a task."""
    angles = np.linspace(0, 1, 200 * size).reshape(200, size)
    return lambda task: np.sin(task * angles).sum(axis=0)


def _tasks(trial: Trial, shared: Shared) -> Any:
    table, tickets = shared.array("table", (trial.steps, trial.size)), shared.open("atomic", "tickets")
    solve = solver(trial.size)
    with trial.timed():
        while (task := tickets.fetch_add(1)) < trial.steps:
            if trial.on_step is not None:
                trial.on_step(task)
            table[task] = solve(task)
    return table


def _tasks_mpi(trial: Trial, world: Any) -> Any:
    """The tasks have a fixed schedule, so this version is a lower bound for any dynamic one."""
    table, solve = np.empty((trial.steps, trial.size)), solver(trial.size)
    with trial.timed():
        parts = world.gather(np.array([solve(task) for task in range(trial.rank, trial.steps, trial.ranks)]))
    for rank, part in enumerate(parts or ()):
        table[rank :: trial.ranks] = part
    return table


def _tasks_numpy(trial: Trial) -> Any:
    return list(map(solver(trial.size), trial.each_step()))


# -- embedding: in each step, every rank updates its own random rows of a table with `size` rows -----------

WIDTH = 64


def draw_batches(trial: Trial) -> Any:
    """Return the ascending rows of each step and rank."""
    random, shape = np.random.default_rng(30), (trial.ranks, trial.size // 250)
    return np.sort([random.choice(trial.size, shape, replace=False) for _ in range(trial.steps)])


def through_layers(rows: Any, layers: Any) -> Any:
    for weights in layers:
        rows = np.tanh(rows @ weights + 1)
    return rows


def draw_layers() -> Any:
    return (noise(31, 4, WIDTH, WIDTH) - 0.5) / 8


def _embedding(trial: Trial, shared: Shared) -> Any:
    table, batches, layers = shared.array("table", (trial.size, WIDTH)), draw_batches(trial), draw_layers()
    table[trial.part(trial.size)] = 1
    with trial.timed():
        for step in trial.each_step():
            rows = batches[step, trial.rank]
            table[rows] += through_layers(table[rows], layers)
            trial.barrier()
    return table[:, -1]


def _embedding_mpi(trial: Trial, world: Any) -> Any:
    part, batches, layers = trial.part(trial.size), draw_batches(trial), draw_layers()
    table, borders = np.ones((part.stop - part.start, WIDTH)), world.allgather(part.start)[1:]
    with trial.timed():
        for step in trial.each_step():
            rows = batches[step, trial.rank]
            cuts = rows.searchsorted(borders)
            wanted = [each - part.start for each in world.alltoall(np.split(rows, cuts))]
            values = np.concatenate(world.alltoall([table[each] for each in wanted]))
            changes = world.alltoall(np.split(through_layers(values, layers), cuts))
            for each, change in zip(wanted, changes, strict=True):
                table[each] += change
    return gather(world, table[:, -1])


def _embedding_numpy(trial: Trial) -> Any:
    table, layers = np.ones((trial.size, WIDTH)), draw_layers()
    for rows in draw_batches(trial):
        table[rows] += through_layers(table[rows], layers)
    return table[:, -1]


# -- lu: Gaussian elimination of a `size` x `size` matrix whose rows are assigned round-robin --------------


def dominant_matrix(size: int) -> Any:
    return noise(0, size, size) + size * np.eye(size)


def eliminate(own: Any, pivot: Any, step: int, rank: int, ranks: int) -> None:
    """Subtract the pivot row from those of a rank's rows that lie below it."""
    rows = own[(step - rank) // ranks + 1 :, step:]
    rows -= np.outer(rows[:, 0] / pivot[0], pivot)


def _lu(trial: Trial, shared: Shared) -> Any:
    matrix = shared.array("matrix", (trial.size, trial.size))
    own = matrix[trial.rank :: trial.ranks]
    own[:] = dominant_matrix(trial.size)[trial.rank :: trial.ranks]
    with trial.timed():
        for step in trial.each_step():
            eliminate(own, matrix[step, step:], step, trial.rank, trial.ranks)
            trial.barrier()
    return matrix


def _lu_mpi(trial: Trial, world: Any) -> Any:
    matrix = dominant_matrix(trial.size)
    own = matrix[trial.rank :: trial.ranks].copy()
    with trial.timed():
        for step in trial.each_step():
            row, owner = divmod(step, trial.ranks)
            pivot = own[row, step:].copy() if owner == trial.rank else np.empty(trial.size - step)
            world.Bcast(pivot, owner)
            eliminate(own, pivot, step, trial.rank, trial.ranks)
    for rank, rows in enumerate(world.gather(own) or ()):
        matrix[rank :: trial.ranks] = rows
    return matrix


def _lu_numpy(trial: Trial) -> Any:
    matrix = dominant_matrix(trial.size)
    for step in trial.each_step():
        eliminate(matrix, matrix[step, step:], step, 0, 1)
    return matrix


STEADY = {
    "stencil": Kernel(_stencil, _stencil_mpi, _stencil_numpy, 1000, 200),
    "cg": Kernel(_cg, _cg_mpi, _cg_numpy, 400_000, 200),
    "pagerank": Kernel(_pagerank, _pagerank_mpi, _pagerank_numpy, 500_000, 30, needs_equal_blocks=True),
    "gradient": Kernel(_gradient, _gradient_mpi, _gradient_numpy, 1000, 200),
    "pipeline": Kernel(_pipeline, _pipeline_mpi, _pipeline_numpy, 120_000, 400),
    "transpose": Kernel(_transpose, _transpose_mpi, _transpose_numpy, 2000, 20, needs_equal_blocks=True),
    "buckets": Kernel(_buckets, _buckets_mpi, _buckets_numpy, 8_000_000, 1),
    "tasks": Kernel(_tasks, _tasks_mpi, _tasks_numpy, 100, 3000),
    "embedding": Kernel(_embedding, _embedding_mpi, _embedding_numpy, 500_000, 40),
    "lu": Kernel(_lu, _lu_mpi, _lu_numpy, 900, 899),
}
