"""Partial results: each rank reduces its rows, and rank 0 combines the results in the order of the ranks.

If the pages are spread along an axis that the result keeps, numpy's own function computes each block.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.lib.array_utils import normalize_axis_index, normalize_axis_tuple

import dsm
from dsm.numpy import blocks, division, job, memory
from dsm.numpy.blocks import BLOCK, Call, Cut, Labels, Rows, along
from dsm.numpy.division import bind, divide
from dsm.numpy.elements import LONG_BLOCK
from dsm.numpy.job import Array, require

#: For these, the order of the operands changes at most the rounding of sums.
_IDEMPOTENT = {
    np.maximum, np.minimum, np.fmax, np.fmin, np.logical_and, np.logical_or, np.bitwise_and, np.bitwise_or,
}  # fmt: skip
_REORDERABLE = _IDEMPOTENT | {np.add, np.multiply, np.logical_xor, np.bitwise_xor}


def may_reorder(ufunc: np.ufunc, *dtypes: Any) -> bool:
    """Return whether partial results may be combined.

    Partial products of floats can overflow where the whole does not, and float16 rounds too early.
    """
    kinds = "biu" if ufunc is np.multiply else "biufcmM"
    return ufunc in _REORDERABLE and all(
        np.dtype(it).kind in kinds and np.dtype(it) != np.float16 for it in dtypes if it is not None
    )


def axes_of(a: Array, axis: Any) -> tuple[int, ...]:
    """Return the axes that an argument `axis` names."""
    require(type(a) is np.ndarray)
    return normalize_axis_tuple(range(a.ndim) if axis is None else axis, a.ndim)


def kept_labels(a: Array, axis: Any, keepdims: Any) -> Labels:
    """Return the labels of a reduction's result."""
    axes = axes_of(a, axis)
    return tuple(None if it in axes else it - a.ndim for it in range(a.ndim) if keepdims or it not in axes)


def is_local(a: Array, axis: Any) -> bool:
    """Return whether each rank has whole lanes of the reduced axes."""
    return memory.spread_axis(a) not in axes_of(a, axis)


def _reduce(
    function: Any, a: Array, axis: Any, keepdims: Any, combine: Any, *more: Any, **options: Any
) -> Any:
    call = Call(function, Cut(a), *more, axis=axis, keepdims=keepdims, **options)
    return divide(call, kept_labels(a, axis, keepdims), combine=combine)


def call_reduce(ufunc: np.ufunc, a: Array, axis: Any = 0, keepdims: Any = False, **options: Any) -> Any:
    """``ufunc.reduce(a, ...)``."""
    require("out" not in options)
    if (where := options.pop("where", True)) is not True:
        options["where"] = Cut(np.broadcast_to(where, a.shape))
    is_once = "initial" in options and ufunc not in _IDEMPOTENT
    is_cut = may_reorder(ufunc, a.dtype, options.get("dtype")) and not is_once
    call = Call(ufunc.reduce, Cut(a), axis=axis, keepdims=keepdims, **options)
    return divide(call, kept_labels(a, axis, keepdims), combine=ufunc if is_cut else None, block=LONG_BLOCK)


def folded(ufunc: np.ufunc) -> Callable[..., Any]:
    """Return the pattern of a function whose results for two blocks a ufunc combines."""

    def pattern(function: Any, a: Array, axis: Any = None, keepdims: Any = False, **options: Any) -> Any:
        require(options.keys() <= {"dtype"})
        is_cut = may_reorder(ufunc, a.dtype, options.get("dtype"))
        return _reduce(function, a, axis, keepdims, ufunc if is_cut else None, **options)

    return pattern


def nan_extreme(function: Any, a: Array, axis: Any = None, keepdims: Any = False) -> Any:
    """`numpy.nanmin` and `numpy.nanmax`."""
    require(a.dtype.kind in "biuf")
    result = call_reduce(np.fmin if function is np.nanmin else np.fmax, a, axis, keepdims)
    if np.isnan(result).any():
        job.warn("All-NaN slice encountered")
    return result


# -- moments ---------------------------------------------------------------------------------------------


def _add_pairs(one: tuple[Any, Any], other: tuple[Any, Any]) -> tuple[Any, Any]:
    return one[0] + other[0], one[1] + other[1]


def _sum_and_count(block: Array, **options: Any) -> tuple[Any, Any]:
    missing = np.isnan(block)
    total = np.where(missing, 0, block).sum(**options)
    return total, np.count_nonzero(~missing, options["axis"], keepdims=True)


def _squares(block: Array, mean: Array, skips_nan: bool, **options: Any) -> Any:
    deviations = block - mean
    if skips_nan:
        deviations[np.isnan(block)] = 0
    return np.multiply(deviations, deviations, out=deviations).sum(**options)


def _sums(a: Array, axis: Any, dtype: Any, skips_nan: bool) -> tuple[Array, Any]:
    """Return the sums and the numbers of items, with the reduced axes."""
    require(a.dtype.kind in "biuf" and a.dtype != np.float16)
    require(dtype is None or np.dtype(dtype) in (np.float32, np.float64))
    dtype = np.float64 if dtype is None and a.dtype.kind != "f" else dtype
    if not skips_nan:
        count = np.intp(math.prod(a.shape[it] for it in axes_of(a, axis)))
        return call_reduce(np.add, a, axis, True, dtype=dtype), count
    labels = kept_labels(a, axis, True)
    call = Call(_sum_and_count, Cut(a), axis=axis, keepdims=True, dtype=dtype)
    return divide(call, labels, labels, combine=_add_pairs)  # type: ignore[no-any-return]


def _quotient(total: Array, count: Any, a: Array, axis: Any, keepdims: Any) -> Any:
    with np.errstate(invalid="ignore", divide="ignore"):
        np.divide(total, count, out=total, casting="unsafe")
    return total if keepdims else total.squeeze(axes_of(a, axis))[()]


def nan_mean(function: Any, a: Array, axis: Any = None, dtype: Any = None, keepdims: Any = False) -> Any:
    """`numpy.nanmean`."""
    if is_local(a, axis):
        return _reduce(function, a, axis, keepdims, None, dtype=dtype)
    total, count = _sums(a, axis, dtype, skips_nan=True)
    if not count.all():
        job.warn("Mean of empty slice")
    return _quotient(total, count, a, axis, keepdims)


def variance(
    function: Any, a: Array, axis: Any = None, dtype: Any = None, ddof: Any = 0, keepdims: Any = False
) -> Any:
    """`numpy.var`, `numpy.std` and their forms that skip NaN: two passes, without a temporary array."""
    if is_local(a, axis):
        return _reduce(function, a, axis, keepdims, None, dtype=dtype, ddof=ddof)
    skips_nan = function in (np.nanvar, np.nanstd) and a.dtype.kind == "f"
    require(dtype is None or not skips_nan or np.dtype(dtype) == a.dtype)
    total, count = _sums(a, axis, dtype, skips_nan)
    is_empty = count - ddof <= 0
    require(skips_nan or not is_empty)
    mean = _quotient(total, count, a, axis, True)
    squares = _reduce(_squares, a, axis, True, np.add, Cut(mean), skips_nan, dtype=total.dtype)
    if is_empty.any():
        job.warn("Degrees of freedom <= 0 for slice.")
        squares[is_empty] = np.nan
    result = _quotient(squares, count - ddof, a, axis, keepdims)
    return np.sqrt(result) if function in (np.std, np.nanstd) else result


def _sum_of_squares(block: Array, **options: Any) -> Any:
    return (block.conj() * block).real.sum(**options)


def norm(function: Any, x: Array, ord: Any = None, axis: Any = None, keepdims: Any = False) -> Any:
    """`numpy.linalg.norm`."""
    if is_local(x, axis):
        return _reduce(function, x, axis, keepdims, None, ord=ord)
    count = len(axes_of(x, axis))
    require(x.dtype.char in "fdFD")
    require((ord, count) in ((2, 1), ("fro", 2), (None, 1), (None, 2)) or ord is axis is None)
    return np.sqrt(_reduce(_sum_of_squares, x, axis, keepdims, np.add))


# -- positions -------------------------------------------------------------------------------------------


def _best(
    block: Array, rows: slice, find: Any, skipped: Any, step: int, axis: int | None, keepdims: bool
) -> Any:
    """Return a block's extreme values, and their positions in the whole array."""
    block = block if skipped is None else np.where(np.isnan(block), skipped, block)
    at = find(block, axis, keepdims=keepdims)
    values = block.flat[at] if axis is None else np.take_along_axis(block, at, axis)
    return values, at + rows.start * step


def _better(find: Any, one: Any, other: Any) -> Any:
    is_later = find([one[0], other[0]], 0).astype(bool)
    return tuple(np.where(is_later, *pair) for pair in zip(other, one, strict=True))


def position(function: Any, a: Array, axis: Any = None, keepdims: Any = False) -> Any:
    """`numpy.argmin`, `numpy.argmax` and their forms that skip NaN."""
    if axis is not None:
        axis = normalize_axis_index(axis, a.ndim)
    if is_local(a, axis):
        return _reduce(function, a, axis, keepdims, None)
    find, sign = (np.argmin, 1) if function in (np.argmin, np.nanargmin) else (np.argmax, -1)
    require(a.dtype.kind in "biuf" and (axis is not None or memory.spread_axis(a) == 0))
    skipped = sign * np.inf if function is not find and a.dtype.kind == "f" else None
    step, labels = a.size // len(a) if axis is None else 1, kept_labels(a, axis, True)
    call = Call(_best, Cut(a), Rows, find, skipped, step, axis, True)
    values, at = divide(call, labels, labels, combine=Call(_better, find))
    require(skipped is None or not (values == skipped).any())  # a lane may have only NaN
    return np.ascontiguousarray(at) if keepdims else at.squeeze(axes_of(a, axis)).copy()[()]


# -- running results -------------------------------------------------------------------------------------


def _accumulate(node: dsm.Node, ufunc: np.ufunc, a: Array, out: Array, axis: int, bounds: list[int]) -> None:
    """Continue each block from the last row of the one before, and then each part from the earlier parts."""
    rows, last = max(1, BLOCK * a.shape[axis] // a.size), None
    for block in blocks.blocks(node, bounds, rows):
        own = along(out, axis, block)
        own[...] = along(a, axis, block)
        if last is not None:
            ufunc(last, first := along(own, axis, slice(1)), out=first)
        last = along(ufunc.accumulate(own, axis, out.dtype, own), axis, slice(-1, None)).copy()
    if earlier := [it for it in node.allgather(last)[: node.rank] if it is not None]:
        start = functools.reduce(ufunc, earlier)
        for block in blocks.blocks(node, bounds, rows):
            ufunc(start, own := along(out, axis, block), out=own)


def call_accumulate(ufunc: np.ufunc, a: Array, axis: Any = 0, dtype: Any = None) -> Any:
    """``ufunc.accumulate(a, ...)``, on which `numpy.cumsum` builds."""
    axis = normalize_axis_index(axis, a.ndim)
    if is_local(a, axis) or not may_reorder(ufunc, a.dtype, dtype):
        labels = division.labels_besides(a, [axis])
        return divide(Call(ufunc.accumulate, Cut(a, labels), axis, dtype), labels)
    with job.noting_warnings():
        sample = ufunc.accumulate(memory.zeros_for(a), axis, dtype)
    out, _ = memory.allocate(a.shape, sample.dtype, memory.axes_by_stride(sample), axis)
    job.run(_accumulate, ufunc, division.shared(a), out, axis, memory.even_bounds(a.shape[axis]))
    return out


# -- counts ----------------------------------------------------------------------------------------------


def _add_counts(one: Array, other: Array) -> Array:
    longer, shorter = (one, other) if len(one) >= len(other) else (other, one)
    longer[: len(shorter)] += shorter
    return longer


def _weighted(a: Array, weights: Any) -> tuple[Cut, Cut | None]:
    require(type(a) is np.ndarray)
    require(weights is None or (type(weights) is np.ndarray and weights.shape == a.shape))
    return Cut(a), None if weights is None else Cut(weights)


def bincount(function: Any, x: Array, weights: Any = None, minlength: Any = 0) -> Any:
    """`numpy.bincount`."""
    call = Call(function, *_weighted(x, weights), minlength)
    return divide(call, (None,), combine=_add_counts, block=LONG_BLOCK)


def _extremes(a: Array) -> Array:
    """Return two items from which numpy derives the same bins as from all."""
    return np.array([call_reduce(it, a, None) for it in (np.minimum, np.maximum)], a.dtype)


def _counts(function: Any, *args: Any, **options: Any) -> Any:
    return function(*args, **options)[0]


def histogram(
    function: Any, a: Array, bins: Any = 10, range: Any = None, density: Any = None, weights: Any = None
) -> Any:
    """`numpy.histogram`."""
    require(not isinstance(bins, str) and a.dtype.kind in "iuf")
    cut, weights = _weighted(a, weights)
    if range is None and np.ndim(bins) == 0:
        range = tuple(_extremes(a))
    edges = function(np.zeros(0, a.dtype), bins, range)[1]
    call = Call(_counts, function, cut, bins, range, weights=weights)
    counts = divide(call, (None,), combine=np.add, block=4 * BLOCK)
    return (counts / np.array(np.diff(edges), float) / counts.sum() if density else counts), edges


def histogram2d(
    function: Any, x: Array, y: Array, bins: Any = 10, range: Any = None, weights: Any = None
) -> Any:
    """`numpy.histogram2d`."""
    require(x.ndim == 1)
    (first, second), (_, weights) = _weighted(x, y), _weighted(x, weights)
    _, *edges = function(_extremes(x), _extremes(y), bins, range)
    call = Call(_counts, function, first, second, edges, weights=weights)
    return divide(call, (None, None), combine=np.add, block=4 * BLOCK), *edges


def by_lanes(function: Any, a: Array, axis: Any = None, keepdims: Any = False, **options: Any) -> Any:
    """Divide a reduction that needs whole lanes, such as a median.  An array `q` adds leading axes."""
    require(options.keys() <= {"q", "method"})
    labels = (None,) * np.ndim(options.get("q", 0)) + kept_labels(a, axis, keepdims)
    return divide(bind(function, {"a": Cut(a), "axis": axis, "keepdims": keepdims, **options}), labels)
