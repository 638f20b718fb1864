"""Products: each is described by labels, as in `numpy.einsum`.  And the factors of tall matrices."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.lib.array_utils import normalize_axis_tuple

import dsm
from dsm.numpy import blocks, division, elements, job, memory, reductions
from dsm.numpy.blocks import BLOCK, Call, Cut, Labels
from dsm.numpy.division import divide
from dsm.numpy.job import Array, require

#: A block has at least this many rows, because BLAS copies the other matrix for each.
_ROWS = 1024
#: A matrix is tall if it has this many times more rows than columns.
_TALL = 8
#: With a larger condition number, rounding decides the signs and directions of the factors.
_WELL_POSED = 1e6


def _contract(
    function: Any,
    operands: Sequence[Any],
    labels: Sequence[Labels],
    result: Labels,
    *first: Any,
    **options: Any,
) -> Any:
    require(
        all(type(it) is np.ndarray and it.dtype.kind in "biufc" and it.dtype != np.float16 for it in operands)
    )
    cuts = [Cut(*it) for it in zip(operands, labels, strict=True)]
    largest = max(operands, key=np.size)
    block = max(4 * BLOCK, _ROWS * largest.size // largest.shape[memory.spread_axis(largest)])
    return divide(Call(function, *first, *cuts, **options), result, combine=np.add, block=block)


def _matching(a: Array, axes: Sequence[int], b: Array, others: Sequence[int]) -> None:
    """Decline unless paired axes have the same lengths.  Labels would broadcast them instead."""
    require([a.shape[it] for it in axes] == [b.shape[it] for it in others])


def matmul(function: Any, a: Array, b: Array, **options: Any) -> Any:
    """``a @ b``."""
    require(options.keys() <= {"dtype"})
    _matching(a, [-1], b, [max(-2, -b.ndim)])
    left, right = ("i",) * (a.ndim > 1), ("j",) * (b.ndim > 1)
    stacks = [tuple(range(2 - it.ndim, 0)) for it in (a, b)]
    labels = (*stacks[0], *left, "k"), (*stacks[1], "k", *right)
    return _contract(function, (a, b), labels, max(stacks, key=len) + left + right, **options)


def _paired(function: Any, a: Array, axes: Any, b: Array, others: Any, /, **options: Any) -> Any:
    """Divide a function that sums over pairs of axes, and keeps the other axes of both arrays."""
    axes, others = normalize_axis_tuple(axes, a.ndim), normalize_axis_tuple(others, b.ndim)
    _matching(a, axes, b, others)
    require(any(a.shape[it] > 1 for it in axes))  # numpy would take a block of one item for a number
    left = tuple(range(a.ndim))
    right = tuple(axes[others.index(it)] if it in others else a.ndim + it for it in range(b.ndim))
    return _contract(
        function, (a, b), (left, right), tuple(it for it in left + right if it not in axes), **options
    )


def dot(function: Any, a: Array, b: Array) -> Any:
    """`numpy.dot`."""
    return _paired(function, a, -1, b, max(-2, -b.ndim))


def inner(function: Any, a: Array, b: Array) -> Any:
    """`numpy.inner`."""
    return _paired(function, a, -1, b, -1)


def vdot(function: Any, a: Array, b: Array) -> Any:
    """`numpy.vdot`."""
    return _paired(function, a, range(a.ndim), b, range(b.ndim))


def tensordot(function: Any, a: Array, b: Array, axes: Any = 2) -> Any:
    """`numpy.tensordot`."""
    first, second = axes if np.iterable(axes) else (range(-axes, 0), range(axes))
    return np.asarray(_paired(function, a, first, b, second, axes=axes))


def outer(function: Any, a: Any, b: Any) -> Any:
    """`numpy.outer`."""
    require(np.size(a) * np.size(b) >= memory.threshold)
    return elements.call_outer(np.multiply, np.ravel(a), np.ravel(b))


def einsum(function: Any, operands: tuple[Any, ...], optimize: Any = False, kwargs: Any = None) -> Any:
    """`numpy.einsum`, with subscripts in a string."""
    subscripts, *arrays = operands
    inputs, arrow, output = subscripts.replace(" ", "").partition("->")
    labels = [
        _labels(it, array.ndim - len(it.replace("...", "")))
        for it, array in zip(inputs.split(","), arrays, strict=True)
    ]
    if not arrow:
        output = "..." + "".join(sorted(it for it in inputs if it.isalpha() and inputs.count(it) == 1))
    result = _labels(output, max(sum(type(label) is int for label in it) for it in labels))
    require(len(arrays) > 1 or not set(labels[0]) <= set(result))  # that would be a view
    require(not kwargs or kwargs.keys() <= {"dtype"})
    if optimize is not False:  # the order of the products must not depend on the block
        optimize = np.einsum_path(subscripts, *arrays, optimize=optimize)[0]
    return _contract(function, arrays, labels, result, subscripts, optimize=optimize, **kwargs or {})


def _labels(letters: str, dots: int) -> Labels:
    before, ellipsis, after = letters.partition("...")
    return (*before, *range(-dots if ellipsis else 0, 0), *after)


def _centred_product(block: Array, mean: Array) -> Any:
    centred = block - mean
    return centred @ centred.T


def cov(function: Any, m: Array, rowvar: bool = True, bias: bool = False, ddof: int | None = None) -> Any:
    """`numpy.cov` of many observations."""
    m = m if rowvar else m.T
    require(m.ndim == 2 and m.dtype.kind in "biuf" and 1 < len(m) < m.shape[1] and memory.spread_axis(m) == 1)
    count = m.shape[1] - (int(not bias) if ddof is None else ddof)
    require(type(count) is int and count > 0 and m.dtype.itemsize <= 8)
    mean = reductions.call_reduce(np.add, m, 1, True, dtype=np.float64) / m.shape[1]
    call = Call(_centred_product, Cut(m, (None, 0)), mean)
    return divide(call, (None, None), combine=np.add, block=_ROWS * len(m)) * (1 / count)


# -- tall matrices ---------------------------------------------------------------------------------------


def _tall_blocks(a: Array) -> tuple[list[int], int]:
    """Return the ranks' parts and the rows of a block."""
    require(type(a) is np.ndarray and a.ndim == 2 and a.dtype == np.float64 and memory.spread_axis(a) == 0)
    require(len(a) >= _TALL * a.shape[1] * job.node().size)
    return memory.even_bounds(len(a)), max(4 * BLOCK // a.shape[1], 4 * _TALL * a.shape[1])


def _factor(
    node: dsm.Node, columns: list[Array], q: Array | None, bounds: list[int], rows: int
) -> list[Array]:
    """Return the triangular factor of each block, and store the other factor in `q`."""
    factors = []
    for block in blocks.blocks(node, bounds, rows):
        matrix = np.column_stack([it[block] for it in columns])
        if q is None:
            factors.append(np.linalg.qr(matrix, "r"))
        else:
            left, right = np.linalg.qr(matrix)
            q[block, : len(right)] = left
            factors.append(right)
    return factors


def _multiply(node: dsm.Node, q: Array, factors: list[list[Array]], bounds: list[int], rows: int) -> None:
    for block, factor in zip(blocks.blocks(node, bounds, rows), factors[node.rank], strict=True):
        q[block] = q[block, : len(factor)] @ factor


def _lapack_signs(top: Array) -> Array:
    """Return the signs with which Householder reflections give the columns of Q, from its first rows."""
    top, signs = top.copy(), np.ones(len(top))
    for at in range(len(top)):
        require(1 / _WELL_POSED < abs(top[at, at]) < 1 - 1 / _WELL_POSED)  # LAPACK treats these apart
        signs[at] = -np.sign(top[at, at])
        top[at + 1 :, at + 1 :] -= np.outer(top[at + 1 :, at] / (top[at, at] - signs[at]), top[at, at + 1 :])
    return signs


def _triangle(a: Array, q: Array | None) -> tuple[Array, Any]:
    """Return R of ``a = QR``, and a function that stores the product of Q and a small matrix in `q`."""
    (bounds, rows), a = _tall_blocks(a), division.shared(a)
    factors = job.run(_factor, [a], q, bounds, rows)
    joint, r = np.linalg.qr(np.vstack([it for own in factors for it in own]))
    require(np.isfinite(r).all() and np.linalg.cond(r) < _WELL_POSED)
    signs = _lapack_signs(np.linalg.solve(r.T, a[: len(r)].T).T)

    def finish(right: Array) -> None:
        ends = np.cumsum([len(it) for own in factors for it in own])[:-1]
        pieces = iter(np.split(joint * signs @ right, ends))
        job.run(_multiply, q, [[next(pieces) for _ in own] for own in factors], bounds, rows)

    return np.triu(signs[:, None] * r), finish


def qr(function: Any, a: Array, mode: str = "reduced") -> Any:
    """`numpy.linalg.qr` of a tall matrix: the ranks factor their blocks, and rank 0 the blocks' factors."""
    require(mode in ("reduced", "r") and _tall_blocks(a))
    q = None if mode == "r" else memory.allocate(a.shape, a.dtype)[0]
    r, finish = _triangle(a, q)
    if q is None:
        return r
    finish(np.eye(len(r)))
    return type(function(r))(q, r)


def svd(function: Any, a: Array, full_matrices: bool = True, compute_uv: bool = True) -> Any:
    """`numpy.linalg.svd` of a tall matrix.  Like LAPACK, it decomposes R of ``a = QR``."""
    require(not (compute_uv and full_matrices) and _tall_blocks(a))
    u = memory.allocate(a.shape, a.dtype)[0] if compute_uv else None
    r, finish = _triangle(a, u)
    result = function(r, compute_uv=compute_uv)
    if u is None:
        return result
    finish(result.U)
    return result._replace(U=u)


def lstsq(function: Any, a: Array, b: Array, rcond: Any = None) -> Any:
    """`numpy.linalg.lstsq` of a tall matrix.  R of ``[a b]`` poses the same problem with fewer rows."""
    bounds, rows = _tall_blocks(a)
    require(type(b) is np.ndarray and b.dtype == np.float64 and b.ndim in (1, 2) and len(b) == len(a))
    require(0 < b.size <= a.size)
    factors = job.run(_factor, [division.shared(a), division.shared(b)], None, bounds, rows)
    r, n = np.linalg.qr(np.vstack([it for own in factors for it in own]), "r"), a.shape[1]
    require(np.isfinite(r).all())
    rcond = np.finfo(float).eps * len(a) if rcond is None else rcond
    return function(r[:, :n], r[:, n:] if b.ndim == 2 else r[:, n], rcond)
