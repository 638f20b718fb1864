"""What workers run in the property tests of collective operations.  They need not import hypothesis."""

import numpy as np


def operand(shape, dtype, layout, seed):
    """Return small integers, whose sums and products are exact in any order and dtype."""
    values = np.random.default_rng(seed).integers(0, 3, (*shape, 2)).astype(dtype)[..., 0]
    return values[()] if layout == "strided" else values.copy(layout)


def call(node, method, by_rank, *arguments):
    return getattr(node, method)(by_rank[node.rank], *arguments)


def call_with_arrays(node, method, by_rank, *arguments):
    return getattr(node, method)(operand(*by_rank[node.rank]), *arguments)


def sum_noise(node, items):
    return node.allreduce(np.random.default_rng(node.rank).lognormal(0, 9, items))


def draw_tasks(node, count):
    return list(map(int, node.tasks(count)))


def divide(node, shape, dtype, index, axis):
    """Return this rank's part of a view, and the parts that it computes for all ranks."""
    view = node.array("divided", shape, dtype)[index]
    return node.part(view, axis), [node.part(view, axis, rank=rank) for rank in range(node.size)]
